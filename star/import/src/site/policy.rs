//! The JSON of the policies in the file.

use serde_json::{Value, json};
use star_core::bounded::{self, json::DOCUMENT_VALUES_MAX};

use super::{FileError, Inputs, Result, reader::Node};
use crate::{iam::statement::items, settings::canonical_json};

/// Returns the JSON of `policy`, or of the file in `policy_file`, without white space.
///
/// It stays text, because the gateway must see a repeated name. Indentation must not count towards the limit on the size.
pub(super) fn read(node: Node<'_>, inputs: &dyn Inputs) -> Result<String> {
    let is_file = node.name == "policy_file";
    let text = if is_file {
        node.file(inputs)?
    } else {
        node.value.as_str().ok_or_else(|| node.expected("JSON in a string, such as '''{...}'''"))?.to_owned()
    };
    let Err(error) = bounded::json::parse::<Value>(text.as_bytes(), DOCUMENT_VALUES_MAX) else {
        return Ok(without_white_space(&text));
    };
    let message = error.to_string();
    if is_file {
        return Err(node.error(format!("{} is not valid JSON: {message}", node.text()?)));
    }
    // TOML drops a line break at the start of a string, so this counts from its end.
    let lines_behind = (text.matches('\n').count() + 1).saturating_sub(error.line());
    let line = node.last_line.saturating_sub(lines_behind).max(node.line);
    let why = message.split(" at line ").next().unwrap_or_default();
    Err(FileError::new(line, format!("the policy is not valid JSON: {why}")))
}

fn without_white_space(json: &str) -> String {
    let mut compact = json.to_owned();
    let mut is_in_string = false;
    let mut is_escaped = false;
    compact.retain(|character| {
        is_in_string ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_in_string || !character.is_ascii_whitespace()
    });
    compact
}

pub(super) fn to_value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| text.into())
}

/// Returns the statements of a policy, or of a list of policies.
pub(super) fn statements(policy: &Value) -> Vec<&Value> {
    match policy {
        Value::Array(policies) => policies.iter().flat_map(statements).collect(),
        _ => items(&policy["Statement"]).iter().collect(),
    }
}

/// Returns whether two policies or statements differ only in order.
pub(super) fn is_same(one: &Value, other: &Value) -> bool {
    canonical_json(one) == canonical_json(other)
}

/// Returns the denies of `policy` that `other` lacks.
pub(super) fn denies_missing_in(policy: &Value, other: &Value) -> Vec<Value> {
    let known: Vec<_> = statements(other).into_iter().map(canonical_json).collect();
    let denies = statements(policy).into_iter().filter(|statement| statement["Effect"] == "Deny");
    denies.filter(|deny| !known.contains(&canonical_json(deny))).cloned().collect()
}

/// Returns a policy without its allows. It is null if no statement remains.
pub(super) fn only_denies(policy: &Value) -> Value {
    let denies = denies_missing_in(policy, &Value::Null);
    if denies.is_empty() {
        return Value::Null;
    }
    let mut policy = policy.clone();
    if denies.len() < statements(&policy).len() {
        policy["Statement"] = denies.into();
    }
    policy
}

/// Returns a policy, which may be null, with further statements.
pub(super) fn with_statements(policy: &Value, more: Vec<Value>) -> Value {
    let all: Vec<_> = statements(policy).into_iter().cloned().chain(more).collect();
    let mut policy = if policy.is_object() { policy.clone() } else { json!({"Version": "2012-10-17"}) };
    policy["Statement"] = all.into();
    policy
}

/// Replaces what `present` allows everybody by the statements of `public`. Either may be null, and so is a result without statements.
pub(super) fn with_public(present: &Value, public: &Value) -> Value {
    let is_public = |statement: &Value| {
        let principal = &statement["Principal"];
        let ids = principal.get("AWS").unwrap_or(principal);
        statement["Effect"] == "Allow" && (ids == "*" || ids.as_array().is_some_and(|ids| ids.contains(&"*".into())))
    };
    let kept = statements(present).into_iter().filter(|statement| !is_public(statement));
    let all: Vec<_> = kept.chain(statements(public)).cloned().collect();
    if all.is_empty() {
        return Value::Null;
    }
    let mut policy = with_statements(present, Vec::new());
    policy["Statement"] = all.into();
    policy
}

/// Returns the statement that lets anybody read the objects under these prefixes. It does not allow listing them.
pub(super) fn public_read(bucket: &str, prefixes: &[String]) -> Value {
    let resource = |prefix: &String| {
        let literal = prefix.replace('$', "${$}").replace('*', "${*}").replace('?', "${?}");
        format!("arn:aws:s3:::{bucket}/{literal}*")
    };
    let resources: Vec<_> = prefixes.iter().map(resource).collect();
    json!({"Sid": "PublicRead", "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resources})
}
