//! The statements of a policy, as `MinIO` reads them.
//!
//! Policy variables such as `${aws:username}` are replaced, because they are constant for one key.

use std::collections::BTreeMap;

use serde_json::Value;
use star_core::security::Pattern;

use super::resources;

/// Bounds the time of one key's translation. Star would refuse the result of a longer policy anyway.
const POLICY_BYTES_MAX: usize = 256 << 10;
const FIELDS: [&str; 7] = ["Sid", "Effect", "Action", "NotAction", "Resource", "NotResource", "Condition"];

/// The value of a field such as `Action`, or of its opposite `NotAction`.
#[derive(Debug)]
pub(super) struct Names {
    pub(super) items: Vec<String>,
    pub(super) is_inverted: bool,
}

/// One operator with one key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Clause {
    pub(super) operator: String,
    pub(super) key: String,
    pub(super) values: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Statement {
    /// Where the operator finds it, such as `statement 2 of the policy "shop"`.
    pub(super) origin: String,
    pub(super) is_deny: bool,
    actions: Names,
    action_patterns: Vec<Pattern>,
    pub(super) resources: Names,
    pub(super) clauses: Vec<Clause>,
}

impl Statement {
    /// Returns `None` if the policy has anything unknown, because that could be a restriction.
    pub(super) fn parse_all(policy: &Value, title: &str) -> Option<Vec<Self>> {
        let is_known = |name: &String| matches!(name.as_str(), "ID" | "Id" | "Version" | "Statement");
        if !policy.as_object()?.keys().all(is_known) || policy.to_string().len() > POLICY_BYTES_MAX {
            return None;
        }
        let numbered = items(&policy["Statement"]).iter().zip(1_usize..);
        numbered.map(|(fields, number)| Self::parse(fields, format!("statement {number} of {title}"))).collect()
    }

    fn parse(fields: &Value, origin: String) -> Option<Self> {
        if !fields.as_object()?.keys().all(|name| FIELDS.contains(&name.as_str())) {
            return None;
        }
        let is_deny = match fields["Effect"].as_str()? {
            "Allow" => false,
            "Deny" => true,
            _ => return None,
        };
        let mut clauses = Vec::new();
        if !fields["Condition"].is_null() {
            for (operator, keys) in fields["Condition"].as_object()? {
                for (key, values) in keys.as_object()? {
                    clauses.push(Clause { operator: operator.clone(), key: key.clone(), values: texts(values)? });
                }
            }
        }
        clauses.sort();
        let actions = either(fields, "Action").filter(|actions| !actions.items.is_empty())?;
        let action_patterns = actions.items.iter().map(|name| Pattern::new(name)).collect();
        Some(Self { origin, is_deny, actions, action_patterns, resources: either(fields, "Resource")?, clauses })
    }

    /// Returns whether `MinIO` applies it when it checks an action such as `GetObject`.
    pub(super) fn names(&self, action: &str) -> bool {
        let name = format!("s3:{action}");
        let is_listed = self.action_patterns.iter().any(|pattern| pattern.matches(&name))
            || action == "GetObject" && self.lists("s3:GetObjectVersion");
        is_listed != self.actions.is_inverted
    }

    /// Returns whether it also applies to actions that its author did not know.
    pub(super) fn is_open_ended(&self) -> bool {
        self.names("AnyOtherAction")
    }

    pub(super) fn allows_administration(&self) -> bool {
        let is_administrative = |name: &String| name.starts_with("admin:") || name.starts_with("kms:");
        !self.is_deny && !self.actions.is_inverted && self.actions.items.iter().any(is_administrative)
    }

    fn lists(&self, name: &str) -> bool {
        self.actions.items.iter().any(|item| item == name)
    }
}

/// Returns whether a policy allows everything, as `consoleAdmin` does. Its holder could give itself any other right.
pub(super) fn is_unlimited(policy: &[&Statement]) -> bool {
    let unconditional = || policy.iter().filter(|it| it.clauses.is_empty() && !it.actions.is_inverted);
    let has_all_resources = |names: &Names| {
        !names.is_inverted && names.items.iter().any(|name| resources::without_prefix(name) == Some("*"))
    };
    policy.iter().all(|statement| !statement.is_deny)
        && unconditional().any(|statement| statement.lists("admin:*"))
        && unconditional().any(|statement| statement.lists("s3:*") && has_all_resources(&statement.resources))
}

/// Returns the items of a policy's field, which may be a list, a single value or absent.
pub(crate) fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        Value::Null => &[],
        _ => std::slice::from_ref(value),
    }
}

/// Sorts the items, because each export has them in another order.
fn texts(value: &Value) -> Option<Vec<String>> {
    let text = |item: &Value| match item {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(item.to_string()),
        _ => None,
    };
    let mut texts: Vec<_> = items(value).iter().map(text).collect::<Option<_>>()?;
    texts.sort();
    Some(texts)
}

fn either(fields: &Value, name: &str) -> Option<Names> {
    let listed = texts(&fields[name])?;
    let excluded = texts(&fields[format!("Not{name}")])?;
    let is_inverted = !excluded.is_empty();
    if is_inverted && !listed.is_empty() {
        return None;
    }
    Some(Names { items: if is_inverted { excluded } else { listed }, is_inverted })
}

/// The reason why a pattern with `?` has no exact translation.
pub(super) const ONE_BYTE: &str =
    "Star leaves out a pattern with `?`, because its own `?` also matches a character of several bytes";
pub(super) const WILDCARD_IN_NAME: &str = "MinIO treats `*` and `?` in the user's name as wildcards";

/// A part of a text with variables.
#[derive(Clone, Copy, Debug)]
pub(super) enum Piece<'a> {
    Text(&'a str),
    Value(&'a str),
    /// The name of a variable whose value is not in the export.
    Unknown(&'a str),
}

/// The values of one account, by the name after the colon.
#[derive(Debug)]
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn new(user: &str, principal_type: &str, claims: Option<&BTreeMap<String, Value>>) -> Self {
        let own = [("username", user), ("userid", user), ("principaltype", principal_type)];
        let mut values = BTreeMap::from(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
        // As in MinIO, a claim of the identity provider replaces these.
        for (name, value) in claims.into_iter().flatten() {
            if let Some(value) = value.as_str().filter(|value| !value.is_empty()) {
                values.insert(name.strip_prefix("ldap").unwrap_or(name).to_lowercase(), value.to_owned());
            }
        }
        Self(values)
    }

    /// Returns the value of a variable or of a condition's key, if it is constant and known.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        match name.split_once(':')? {
            ("aws", name @ ("username" | "userid" | "principaltype"))
            | ("ldap", name @ ("user" | "username"))
            | ("jwt", name @ ("sub" | "iss" | "upn" | "name" | "preferred_username" | "email")) => {
                self.0.get(name).map(String::as_str)
            }
            _ => None,
        }
    }

    pub(super) fn split<'a>(&'a self, mut text: &'a str) -> Vec<Piece<'a>> {
        let mut pieces = Vec::new();
        while let Some((before, rest)) = text.split_once("${")
            && let Some((name, after)) = rest.split_once('}')
        {
            pieces.extend([Piece::Text(before), self.get(name).map_or(Piece::Unknown(name), Piece::Value)]);
            text = after;
        }
        pieces.push(Piece::Text(text));
        pieces
    }
}

pub(super) fn unknown_variable(name: &str) -> String {
    format!("the variable ${{{name}}} has no known value")
}
