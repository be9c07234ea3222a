//! The policies of client keys: Amazon's identity policies, which have no `Principal`.

use serde_json::Value;

use crate::{
    S3Error,
    policy::{self, Policy, Subject},
};

const DESCRIPTION_CHARACTERS_MAX: usize = 100;

/// Validates a key's policy, and returns it as compact JSON with sorted fields.
///
/// ```
/// let text = r#"{"Statement": {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}}"#;
/// let policy = star_s3::key_policy::normalize(text)?;
/// assert_eq!(star_s3::key_policy::describe(&policy), "allow GetObject on photos/*");
/// # Ok::<(), star_s3::S3Error>(())
/// ```
pub fn normalize(text: &str) -> Result<String, S3Error> {
    let compact = policy::compact(text)?;
    Policy::parse(&compact, Subject::Key)?;
    Ok(compact)
}

/// Describes a policy in one short line. That ends in `…` if it omits a part.
pub fn describe(text: &str) -> String {
    let Ok(compact) = normalize(text) else { return "not valid, so it allows nothing".to_owned() };
    let policy: Value = serde_json::from_str(&compact).unwrap_or_default();
    let statements: Vec<_> = items(&policy["Statement"]).iter().map(describe_statement).collect();
    if statements.is_empty() {
        return "allow nothing".to_owned();
    }
    let line = statements.join("; ").replace(char::is_control, " ");
    match line.char_indices().nth(DESCRIPTION_CHARACTERS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

fn describe_statement(statement: &Value) -> String {
    let names = |field: &str, prefix: &str| {
        let (start, value) = match statement.get(field) {
            Some(value) => ("", value),
            None => ("all except ", statement.get(format!("Not{field}"))?),
        };
        let texts = items(value).iter().filter_map(Value::as_str);
        let names: Vec<_> = texts.map(|name| name.strip_prefix(prefix).unwrap_or(name)).collect();
        Some(format!("{start}{}", names.join(", ")))
    };
    let effect = if statement["Effect"] == "Allow" { "allow" } else { "deny" };
    let actions = names("Action", "s3:").unwrap_or_default();
    let resources = names("Resource", "arn:aws:s3:::").map_or_else(String::new, |names| format!(" on {names}"));
    let condition = if statement.get("Condition").is_some() { " with a condition" } else { "" };
    format!("{effect} {actions}{resources}{condition}")
}

/// Returns the items of a list, or the value itself.
fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        _ => std::slice::from_ref(value),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of_statement(statement: &Value) -> Result<String, S3Error> {
        normalize(&json!({"Statement": [statement]}).to_string())
    }

    #[test]
    fn the_layout_of_a_file_changes_nothing() {
        let compact = r#"{"Statement":[],"Version":"2012-10-17"}"#;
        for text in [compact, "\u{feff}{\r\n \"Version\": \"2012-10-17\",\r\n \"Statement\": []\r\n}\r\n"] {
            assert_eq!(normalize(&star_core::text::decode_exact(text.as_bytes()).unwrap()).unwrap(), compact);
        }
        assert_eq!(describe(compact), "allow nothing");
        assert!(normalize("{\"Statement\": [],\n\"Statement\": []}").unwrap_err().message().contains("line 2"));
    }

    #[test]
    fn another_service_has_no_effect_but_a_typing_error_is_refused() {
        let cases = [
            ("Allow", "admin:*", true),
            ("Allow", "glue:GetTable", true),
            ("Allow", "sts:AssumeRole", true),
            ("Allow", "s3:ListenNotification", true),
            ("Deny", "admin:CreateUser", true),
            ("Deny", "kms:*", true),
            ("Deny", "sts:AssumeRoleWithWebIdentity", true),
            ("Deny", "sts:AssumeRole", false),
            ("Deny", "sts:*", false),
            ("Deny", "s33:GetObject", false),
            ("Allow", "s3:GetObjcet", false),
            ("Allow", "GetObject", false),
        ];
        for (effect, action, is_valid) in cases {
            let mut statement = json!({"Effect": effect, "Action": action});
            assert_eq!(of_statement(&statement).is_ok(), is_valid, "{statement}");
            statement["Resource"] = json!("*");
            assert_eq!(of_statement(&statement).is_ok(), is_valid, "{statement}");
        }
        assert!(of_statement(&json!({"Effect": "Allow", "Action": ["admin:*", "s3:*"]})).is_err());
        assert!(
            of_statement(&json!({"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "*"})).is_err()
        );
    }

    #[test]
    fn a_merged_policy_may_exceed_the_limits_of_a_bucket() {
        let policy = |count: usize| {
            let resources: Vec<_> = (0..count).map(|index| format!("arn:aws:s3:::a-bucket-{index:04}/*.csv")).collect();
            of_statement(&json!({"Effect": "Allow", "Action": "s3:*", "Resource": resources}))
        };
        let line = describe(&policy(1000).unwrap());
        assert!(line.starts_with("allow * on a-bucket-0000/*.csv, ") && line.ends_with('…'), "{line}");
        assert!(policy(1100).is_err());
    }
}
