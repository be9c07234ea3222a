//! Splits a stored policy into its statements, so that two policies can be compared and combined.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::position::hash;

/// One statement of a policy, as JSON.
#[derive(Clone, Debug)]
pub(super) struct Statement {
    pub(super) is_deny: bool,
    /// Equal for statements that differ only in `Sid`, white space, order, or brackets around one item. Bucket records store it.
    pub(super) fingerprint: u128,
    json: Value,
}

impl PartialEq for Statement {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl Statement {
    fn new(json: Value) -> Self {
        let mut compared = json.clone();
        if let Value::Object(fields) = &mut compared {
            fields.remove("Sid");
        }
        Self { is_deny: json["Effect"] == "Deny", fingerprint: hash(&canonical(&compared)), json }
    }
}

fn canonical(value: &Value) -> String {
    match value {
        Value::Array(items) => {
            let mut items: Vec<_> = items.iter().map(canonical).collect();
            items.sort();
            items.dedup();
            if items.len() == 1 { items.remove(0) } else { format!("[{}]", items.join(",")) }
        }
        Value::Object(fields) => {
            let sorted: BTreeMap<_, _> = fields.iter().collect();
            let fields = sorted.into_iter().map(|(name, value)| format!("{}:{}", json!(name), canonical(value)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
        }
        _ => value.to_string(),
    }
}

/// Returns the statements of a policy that a gateway has accepted.
pub(super) fn split(policy: Option<&str>) -> Vec<Statement> {
    let document = policy.and_then(|text| serde_json::from_str::<Value>(text).ok());
    match document.and_then(|mut document| document.get_mut("Statement").map(Value::take)) {
        Some(Value::Array(items)) => items.into_iter().map(Statement::new).collect(),
        only => only.into_iter().map(Statement::new).collect(),
    }
}

/// Returns a policy of these statements, unless there are none.
pub(super) fn join(statements: &[Statement]) -> Option<String> {
    let items: Vec<_> = statements.iter().map(|statement| &statement.json).collect();
    (!items.is_empty()).then(|| json!({"Version": "2012-10-17", "Statement": items}).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_are_equal_unless_their_meaning_may_differ() {
        let of = |statement: &str| split(Some(&format!(r#"{{"Statement": {statement}}}"#)));
        let deny = of(r#"{"Effect": "Deny", "Action": ["a", "b"], "Resource": "r"}"#);
        assert!(deny[0].is_deny);
        assert_eq!(deny, of(r#"[{"Sid": "1", "Resource": ["r"], "Action": ["b", "a"], "Effect": "Deny"}]"#));
        assert_eq!(deny, split(join(&deny).as_deref()));
        for other in [
            r#"{"Effect": "Allow", "Action": ["a", "b"], "Resource": "r"}"#,
            r#"{"Effect": "Deny", "Action": "a,b", "Resource": "r"}"#,
            r#"{"Effect": "Deny", "Action": ["a", "b"], "NotResource": "r"}"#,
            r#"{"Effect": "Deny", "Action": ["a", "b"], "Resource": "r", "Condition": {"Null": {"k": true}}}"#,
        ] {
            assert_ne!(deny, of(other), "{other}");
        }
    }
}
