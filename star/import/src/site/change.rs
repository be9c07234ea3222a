//! One entry of the difference between a file and a cluster.

use serde::Serialize;
use serde_json::Value;

use super::{documents, policy, print};

/// What happens to a bucket, a key or a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// It does not exist yet.
    Add,
    /// It gets another value.
    Change,
    /// It is deleted, revoked or removed.
    Remove,
}

/// A change of a bucket or a key, or of one of its settings. It never contains a secret.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Change {
    /// What happens.
    pub action: Action,
    /// `bucket`, `key` or `cluster`.
    pub kind: &'static str,
    /// The name of the bucket or the key.
    pub name: String,
    /// The setting; `None` for the bucket or the key itself.
    pub setting: Option<String>,
    /// The setting's present value, as in the file.
    pub before: Value,
    /// The setting's new value.
    pub after: Value,
    /// The consequences that an operator must know.
    pub warnings: Vec<String>,
}

impl Change {
    pub(super) fn new(action: Action, kind: &'static str, name: &str) -> Self {
        let name = name.to_owned();
        Self { action, kind, name, setting: None, before: Value::Null, after: Value::Null, warnings: Vec::new() }
    }

    /// Returns the change of a setting. A null value is an absent one, and a secret has two of them.
    pub(super) fn of_setting(kind: &'static str, name: &str, setting: &str, before: &Value, after: &Value) -> Self {
        let action = match (before.is_null(), after.is_null()) {
            (true, false) => Action::Add,
            (false, true) => Action::Remove,
            _ => Action::Change,
        };
        let setting = Some(setting.to_owned());
        Self { setting, before: before.clone(), after: after.clone(), ..Self::new(action, kind, name) }
    }

    /// Returns what it changes, such as `bucket photos: quota`.
    pub fn subject(&self) -> String {
        let owner = [self.kind, &self.name].join(" ");
        self.setting.as_ref().map_or_else(|| owner.clone(), |setting| format!("{}: {setting}", owner.trim_end()))
    }

    /// Returns its lines in the difference.
    pub fn lines(&self) -> Vec<String> {
        let sign = match self.action {
            Action::Add => '+',
            Action::Change => '~',
            Action::Remove => '-',
        };
        let head = format!("{sign} {}", self.subject());
        let mut lines = match (self.parts(&self.before), self.parts(&self.after), &self.before, &self.after) {
            (Some(before), Some(after), ..) => {
                let removed =
                    before.iter().filter(|part| !after.contains(part)).map(|part| format!("    - {}", part.1));
                let added = after.iter().filter(|part| !before.contains(part)).map(|part| format!("    + {}", part.1));
                [head].into_iter().chain(removed).chain(added).collect()
            }
            (.., Value::Null, Value::Null) => vec![head],
            (.., Value::Null, after) => vec![format!("{head} = {}", print::inline(after))],
            (.., before, Value::Null) => vec![format!("{head} (was {})", print::inline(before))],
            (.., before, after) => vec![format!("{head} = {} (was {})", print::inline(after), print::inline(before))],
        };
        lines.extend(self.warnings.iter().map(|warning| format!("    ! {warning}")));
        lines
    }

    /// Splits a value into its rules or statements, if the setting has such.
    fn parts(&self, value: &Value) -> Option<Vec<Part>> {
        Some(match self.setting.as_deref()? {
            "policy" => policy::statements(value).into_iter().map(|it| Part::new(it, it.to_string())).collect(),
            "cors" | "lifecycle" => documents::items(value).iter().map(|it| Part::new(it, print::inline(it))).collect(),
            _ => return None,
        })
    }
}

/// A rule or a statement: the text by which it is compared, and the one that is shown.
struct Part(String, String);

impl Part {
    fn new(value: &Value, shown: String) -> Self {
        Self(crate::settings::canonical_json(value), shown)
    }
}

impl PartialEq for Part {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}
