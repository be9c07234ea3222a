//! Writes the state of a cluster as a file.

use std::fmt::Write;

use serde_json::{Map, Value};

use super::{SINGLE_KEY, State, documents, plan_keys};

const HEADER: &str = "# The buckets and keys of a Star cluster, for `star apply`. Secrets are omitted.\n\
    # On another cluster, a key gets a new secret unless you add secret_file or secret_env.";

impl State {
    /// Returns the buckets and keys as JSON, with the fields of the file. Policies are objects, and secrets are omitted.
    pub fn to_json(&self) -> Value {
        let buckets = self.buckets.iter().map(|(name, settings)| {
            (name.clone(), settings.iter().map(|(field, value)| (field.name(), value.clone())).collect::<Value>())
        });
        let mut keys: Vec<_> = self.keys.iter().filter(|key| key.name != SINGLE_KEY).collect();
        keys.sort_by(|one, other| one.name.cmp(&other.name));
        let keys = keys.into_iter().map(|key| (key.name.clone(), plan_keys::describe(key)));
        [("buckets", buckets.collect::<Value>()), ("keys", keys.collect())].into_iter().collect()
    }

    /// Returns a file that has no difference to this state, without a final line break.
    pub fn print(&self) -> String {
        let mut lines = vec![HEADER.to_owned()];
        let all = self.to_json();
        for (kind, tables) in fields(&all) {
            for (name, table) in fields(tables) {
                lines.push(format!("\n[{kind}.{}]", key(name)));
                lines.extend(fields(table).map(|(name, value)| format!("{name} = {}", setting(name, value))));
            }
        }
        lines.join("\n")
    }
}

fn fields(table: &Value) -> impl Iterator<Item = (&String, &Value)> {
    table.as_object().into_iter().flat_map(Map::iter)
}

fn setting(name: &str, value: &Value) -> String {
    let list = |format: fn(&Value) -> String| {
        format!("[\n  {},\n]", documents::items(value).iter().map(format).collect::<Vec<_>>().join(",\n  "))
    };
    match (name, value) {
        ("policy", Value::Array(_)) => list(policy),
        ("policy", _) => policy(value),
        ("cors" | "lifecycle", _) => list(inline),
        _ => inline(value),
    }
}

fn policy(value: &Value) -> String {
    let text = format!("{value:#}");
    let needs_escapes = text.contains("'''") || text.contains(|one: char| one.is_control() && one != '\n');
    if needs_escapes { quoted(&value.to_string()) } else { format!("'''\n{text}\n'''") }
}

/// Returns a value as TOML on one line.
pub(super) fn inline(value: &Value) -> String {
    match value {
        Value::String(text) => quoted(text),
        Value::Number(number) if !number.is_i64() => format!("\"{number}\""),
        Value::Array(items) => format!("[{}]", items.iter().map(inline).collect::<Vec<_>>().join(", ")),
        Value::Object(table) if !table.is_empty() => {
            let fields: Vec<_> =
                table.iter().map(|(name, value)| format!("{} = {}", key(name), inline(value))).collect();
            format!("{{ {} }}", fields.join(", "))
        }
        _ => value.to_string(),
    }
}

fn key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_bare { name.to_owned() } else { quoted(name) }
}

fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            _ if character.is_control() => {
                write!(quoted, "\\u{:04x}", u32::from(character)).expect("a string can be written");
            }
            _ => quoted.push(character),
        }
    }
    quoted + "\""
}
