//! Translates the policies of `MinIO`, and compares policies.
//!
//! `MinIO` applies a bucket's policy only to anonymous requests. Star applies it to all, as Amazon does.

use serde_json::{Value, json};
use star_core::security::Pattern;

use super::document::canonical_json;
use crate::iam::statement::items;

const GET: &str = "s3:GetObject";
const GET_VERSION: &str = "s3:GetObjectVersion";
/// Actions on versions, each with the action that `MinIO` checks in its place.
const CHECKED_INSTEAD: [(&str, &str); 5] = [
    (GET_VERSION, GET),
    ("s3:DeleteObjectVersion", "s3:DeleteObject"),
    ("s3:DeleteObjectVersionTagging", "s3:DeleteObjectTagging"),
    ("s3:GetObjectVersionTagging", "s3:GetObjectTagging"),
    ("s3:PutObjectVersionTagging", "s3:PutObjectTagging"),
];

/// A policy of `MinIO`, as Star must store it to give the same access.
#[derive(Debug, Default)]
pub(super) struct Translation {
    /// `None` if the policy has no effect.
    pub(super) text: Option<String>,
    /// The users of the statements that `MinIO` ignores.
    pub(super) allowed_users: Vec<String>,
    pub(super) denied_users: Vec<String>,
    /// The allowed actions that have an effect only in Star.
    pub(super) ignored_actions: Vec<String>,
}

fn texts(value: &Value) -> impl Iterator<Item = &str> {
    items(value).iter().filter_map(Value::as_str)
}

fn is_allow(statement: &Value) -> bool {
    statement["Effect"] == "Allow"
}

/// Returns `false` only if no request can have an action of both statements.
fn may_share_an_action(first: &Value, second: &Value) -> bool {
    // An action may include that on versions.
    let starts = |statement: &Value| -> Vec<String> {
        let start =
            |name: &str| name.split(['*', '?']).next().unwrap_or_default().to_lowercase().replace("version", "");
        if statement["Action"].is_null() {
            vec![String::new()]
        } else {
            texts(&statement["Action"]).map(start).collect()
        }
    };
    let (first, second) = (starts(first), starts(second));
    first.iter().any(|one| second.iter().any(|other| one.starts_with(other) || other.starts_with(one)))
}

/// Returns whether a statement applies to an action in `MinIO`, where the name `s3:GetObjectVersion` includes `s3:GetObject`.
fn applies_to(statement: &Value, action: &str) -> bool {
    texts(&statement["Action"]).any(|name| Pattern::new(name).matches(action) || name == GET_VERSION && action == GET)
}

/// Makes the actions of the statements mean in Star what they mean in `MinIO`. Returns the allowed ones that it has removed.
fn translate_actions(statements: &mut Vec<Value>) -> Vec<String> {
    let allows: Vec<_> = statements.iter().filter(|statement| is_allow(statement)).cloned().collect();
    let mut removed = Vec::new();
    statements.retain_mut(|statement| {
        let mut names: Vec<_> = texts(&statement["Action"]).map(str::to_owned).collect();
        if is_allow(statement) {
            let has_same_scope = |other: &&Value| {
                ["Resource", "NotResource", "Condition"]
                    .iter()
                    .all(|field| canonical_json(&other[field]) == canonical_json(&statement[field]))
            };
            let is_allowed = |action| allows.iter().filter(has_same_scope).any(|allow| applies_to(allow, action));
            removed.extend(names.extract_if(.., |name| {
                CHECKED_INSTEAD
                    .iter()
                    .any(|(action, checked)| Pattern::new(name).matches(action) && !is_allowed(checked))
            }));
        }
        if names.iter().any(|name| name == GET_VERSION) && !names.iter().any(|name| Pattern::new(name).matches(GET)) {
            names.push(GET.to_owned());
        }
        if texts(&statement["Action"]).eq(&names) {
            return true;
        }
        statement["Action"] = json!(names);
        !names.is_empty()
    });
    removed
}

fn restrict_to_anonymous(statement: &mut Value) -> Option<()> {
    let condition = statement.as_object_mut()?.entry("Condition").or_insert_with(|| json!({}));
    let equals = condition.as_object_mut()?.entry("StringEquals").or_insert_with(|| json!({}));
    // A value of its own stays, because Star refuses any but this one.
    equals.as_object_mut()?.entry("aws:PrincipalType").or_insert_with(|| json!("Anonymous"));
    Some(())
}

/// `MinIO` negates the result of a set operator, where Star negates each comparison. So its "any" is Star's "all", and the reverse.
fn translate_set_operators(statement: &mut Value) {
    let Some(Value::Object(operators)) = statement.get_mut("Condition") else { return };
    let swapped = |operator: String| match operator.split_once(":StringNot") {
        Some(("ForAnyValue", rest)) => format!("ForAllValues:StringNot{rest}"),
        Some(("ForAllValues", rest)) => format!("ForAnyValue:StringNot{rest}"),
        _ => operator,
    };
    *operators = std::mem::take(operators).into_iter().map(|(operator, keys)| (swapped(operator), keys)).collect();
}

/// Parses a policy, unless it has too many values.
pub(crate) fn parse_json(text: &str) -> serde_json::Result<Value> {
    star_core::bounded::json::parse(text.as_bytes(), star_core::bounded::json::DOCUMENT_VALUES_MAX)
}

/// Returns `None` if the text is no policy that `MinIO` could have.
pub(super) fn translate(text: &str) -> Option<Translation> {
    let mut policy: Value = parse_json(text).ok()?;
    let original = items(policy.get("Statement")?).to_vec();
    let mut translation = Translation::default();
    let mut kept = Vec::new();
    for statement in &original {
        let principal = statement.get("Principal")?;
        let users: Vec<_> = texts(if principal.is_object() { principal.get("AWS")? } else { principal }).collect();
        // MinIO matches each pattern against the empty name.
        let is_everybody =
            |user: &&str| *user == "*" || !is_allow(statement) && user.trim_matches(['*', '?']).is_empty();
        if users.iter().any(is_everybody) {
            let mut statement = statement.clone();
            if users != ["*"] {
                statement["Principal"] = json!("*");
            }
            translate_set_operators(&mut statement);
            kept.push(statement);
        } else {
            let named =
                if is_allow(statement) { &mut translation.allowed_users } else { &mut translation.denied_users };
            named.extend(users.into_iter().map(str::to_owned));
        }
    }
    translation.ignored_actions = translate_actions(&mut kept);
    let allows: Vec<_> = kept.iter().filter(|statement| is_allow(statement)).cloned().collect();
    kept.retain(|statement| is_allow(statement) || allows.iter().any(|allow| may_share_an_action(allow, statement)));
    // The allows need the condition too. Otherwise any key could do what the deny refuses to anonymous callers.
    if kept.len() > allows.len() || text.to_lowercase().contains("aws:principaltype") {
        kept.iter_mut().try_for_each(restrict_to_anonymous)?;
    }
    translation.text = if kept.is_empty() {
        None
    } else if kept == original {
        Some(text.to_owned())
    } else {
        policy["Statement"] = kept.into();
        Some(policy.to_string())
    };
    Some(translation)
}

/// The statements of a policy, in a form that can be compared.
#[derive(Default)]
pub(super) struct Statements {
    pub(super) allows: Vec<String>,
    pub(super) denies: Vec<String>,
}

impl Statements {
    pub(super) fn parse(text: &str) -> Self {
        let policy: Value = parse_json(text).unwrap_or_default();
        let mut statements = Self::default();
        for statement in items(&policy["Statement"]) {
            let list = if is_allow(statement) { &mut statements.allows } else { &mut statements.denies };
            let mut fields = statement.as_object().cloned().unwrap_or_default();
            fields.remove("Sid");
            list.push(canonical_json(&fields.into()));
        }
        statements
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statement(effect: &str, user: &str, action: &str) -> Value {
        json!({"Effect": effect, "Principal": {"AWS": [user]}, "Action": [action], "Resource": ["arn:aws:s3:::b/*"]})
    }

    fn translated(statements: &[&Value]) -> (Vec<Value>, Translation) {
        let translation = translate(&json!({"Statement": statements}).to_string()).unwrap();
        let policy: Value = translation.text.as_ref().map_or(Value::Null, |text| text.parse().unwrap());
        (items(&policy["Statement"]).to_vec(), translation)
    }

    #[test]
    fn statements_without_effect_are_left_out() {
        let (read, no_writes) = (statement("Allow", "*", "s3:GetObject"), statement("Deny", "*", "s3:PutObject"));
        let (ann, bob) = (statement("Allow", "ann", "s3:*"), statement("Deny", "bob", "s3:*"));
        assert!(translated(&[&no_writes, &ann]).1.text.is_none());
        let (kept, translation) = translated(&[&ann, &read, &no_writes, &bob]);
        assert_eq!(kept, [read]);
        assert!(translation.allowed_users == ["ann"] && translation.denied_users == ["bob"]);
    }

    #[test]
    fn an_allow_to_read_versions_includes_the_current_one() {
        let (kept, _) = translated(&[&statement("Allow", "*", GET_VERSION)]);
        assert_eq!(kept[0]["Action"], json!([GET_VERSION, GET]));
    }

    #[test]
    fn a_negated_set_operator_keeps_its_meaning() {
        let with_operator = |operator: &str| {
            let mut allow = statement("Allow", "*", "s3:PutObject");
            allow["Condition"] = json!({operator: {"s3:RequestObjectTagKeys": ["a"]}});
            allow
        };
        for (in_minio, in_star) in [
            ("ForAnyValue:StringNotEquals", "ForAllValues:StringNotEquals"),
            ("ForAllValues:StringNotLike", "ForAnyValue:StringNotLike"),
            ("ForAllValues:StringLike", "ForAllValues:StringLike"),
        ] {
            assert_eq!(translated(&[&with_operator(in_minio)]).0, [with_operator(in_star)]);
        }
    }

    #[test]
    fn a_deny_that_limits_an_allow_makes_both_anonymous() {
        for (allowed, denied) in
            [("s3:GetObject", "s3:*"), ("s3:Get*", "S3:getobject"), ("s3:GetObjectVersion", "s3:GetObject")]
        {
            let (kept, _) = translated(&[&statement("Allow", "*", allowed), &statement("Deny", "*", denied)]);
            let conditions: Vec<_> =
                kept.iter().map(|it| &it["Condition"]["StringEquals"]["aws:PrincipalType"]).collect();
            assert_eq!(conditions, ["Anonymous", "Anonymous"]);
        }
    }
}
