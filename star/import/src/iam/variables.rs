//! Replaces policy variables such as `${aws:username}`, which are constant for one key.

use std::collections::BTreeMap;

use serde_json::Value;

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

pub(super) fn unknown(name: &str) -> String {
    format!("the variable ${{{name}}} has no known value")
}
