//! The conditions of a statement.

use std::borrow::Cow;

use hyper::Method;
use star_core::security::Pattern;

use super::{
    Action, Attempt, Effect,
    json::Json,
    parse::{malformed, pattern},
};
use crate::{
    error::{Result, S3Error},
    http::text::decode,
};

/// A longer value counts as absent. It is no valid key or ACL, and a client could omit the other headers anyway.
const VALUE_BYTES_MAX: usize = 2048;
const ANONYMOUS: &str = "Anonymous";
const SIGNED: &str = "User";

/// What a condition compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Key {
    /// A parameter of a listing.
    Parameter(&'static str),
    Header(&'static str),
    CopySource,
    SecureTransport,
    /// Only compared with [`ANONYMOUS`], because Star has no accounts or roles.
    PrincipalType,
}

impl Key {
    const NAMES: [(&str, Self); 10] = [
        ("aws:PrincipalType", Self::PrincipalType),
        ("aws:Referer", Self::Header("referer")),
        ("aws:SecureTransport", Self::SecureTransport),
        ("aws:UserAgent", Self::Header("user-agent")),
        ("s3:delimiter", Self::Parameter("delimiter")),
        ("s3:prefix", Self::Parameter("prefix")),
        ("s3:x-amz-acl", Self::Header("x-amz-acl")),
        ("s3:x-amz-copy-source", Self::CopySource),
        ("s3:x-amz-metadata-directive", Self::Header("x-amz-metadata-directive")),
        ("s3:x-amz-storage-class", Self::Header("x-amz-storage-class")),
    ];

    fn parse(name: &str) -> Result<Self> {
        let found = Self::NAMES.into_iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, key)| key).ok_or_else(|| S3Error::unsupported(format_args!("the condition key {name:?}")))
    }

    fn value(self, Attempt { key_id, action, request, .. }: Attempt<'_>) -> Option<Cow<'_, str>> {
        match self {
            Self::PrincipalType => Some(if key_id.is_some() { SIGNED } else { ANONYMOUS }.into()),
            Self::Parameter(_) if !action.is_listing() => None,
            // A listing without a prefix equals one with the empty prefix.
            Self::Parameter("prefix") => Some(request.parameter("prefix").unwrap_or_default().into()),
            Self::Parameter(name) => request.parameter(name).map(Into::into),
            Self::Header(name) => request.header(name).map(Into::into),
            Self::CopySource => {
                let text = request.header("x-amz-copy-source").filter(|_| request.method == Method::PUT)?;
                let source = decode(text.rsplit_once("?versionId=").map_or(text, |(path, _)| path)).ok()?;
                Some(source.strip_prefix('/').unwrap_or(&source).to_owned().into())
            }
            Self::SecureTransport => Some(if request.is_secure { "true" } else { "false" }.into()),
        }
    }
}

#[derive(Clone, Debug)]
enum Test {
    Equals(Vec<String>),
    EqualsIgnoringCase(Vec<String>),
    Like(Vec<Pattern>),
    /// Whether the key must be absent.
    IsAbsent(bool),
}

#[derive(Clone, Debug)]
pub(super) struct Condition {
    key: Key,
    test: Test,
    is_negated: bool,
    /// Whether it holds if the request lacks the key.
    is_optional: bool,
}

impl Condition {
    /// Parses the value of a statement's `Condition`. All of the results must hold.
    pub(super) fn parse_all(block: Json) -> Result<Vec<Self>> {
        let Json::Object(operators) = block else { return Err(malformed("Condition must be an object")) };
        let mut conditions = Vec::new();
        for (operator, keys) in operators {
            let keys = match keys {
                Json::Object(keys) if !keys.is_empty() => keys,
                _ => return Err(malformed(format_args!("the condition {operator:?} must be an object with keys"))),
            };
            for (key, values) in keys {
                let values = values.into_texts().ok_or_else(|| malformed(format_args!("{key:?} needs strings")))?;
                conditions.push(Self::parse(&operator, Key::parse(&key)?, values)?);
            }
        }
        Ok(conditions)
    }

    fn parse(operator: &str, key: Key, values: Vec<String>) -> Result<Self> {
        if key == Key::PrincipalType && values != [ANONYMOUS] {
            return Err(S3Error::unsupported(format_args!("other values of aws:PrincipalType than {ANONYMOUS}")));
        }
        let (name, is_optional) = operator.strip_suffix("IfExists").map_or((operator, false), |name| (name, true));
        let boolean = || match &values[..] {
            [only] if let Ok(value) = only.to_ascii_lowercase().parse::<bool>() => Ok(value),
            _ => Err(malformed(format_args!("{operator} needs true or false"))),
        };
        let literal = |values: Vec<String>| match values.iter().find(|value| value.contains("${")) {
            Some(value) => Err(S3Error::unsupported(format_args!("the policy variable in {value:?}"))),
            None => Ok(values),
        };
        let test = match name {
            "StringEquals" | "StringNotEquals" => Test::Equals(literal(values)?),
            "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" => Test::EqualsIgnoringCase(literal(values)?),
            "StringLike" | "StringNotLike" => {
                Test::Like(values.iter().map(|value| pattern(value)).collect::<Result<_>>()?)
            }
            "Bool" => Test::EqualsIgnoringCase(vec![boolean()?.to_string()]),
            "Null" if !is_optional => Test::IsAbsent(boolean()?),
            _ => return Err(S3Error::unsupported(format_args!("the condition operator {operator:?}"))),
        };
        Ok(Self { key, test, is_negated: name.starts_with("StringNot"), is_optional })
    }

    pub(super) fn patterns(&self) -> &[Pattern] {
        if let Test::Like(patterns) = &self.test { patterns } else { &[] }
    }

    /// Evaluates it in a statement with this effect.
    pub(super) fn holds(&self, attempt: Attempt<'_>, effect: Effect) -> bool {
        // Only the start of a multipart upload has these headers, and that was checked.
        let is_of_start = matches!(self.key, Key::Header("x-amz-acl" | "x-amz-storage-class"));
        if is_of_start && attempt.action == Action::PutObject && attempt.request.parameter("uploadId").is_some() {
            return effect == Effect::Allow;
        }
        self.holds_for(self.key.value(attempt).as_deref().filter(|value| value.len() <= VALUE_BYTES_MAX))
    }

    /// Returns whether it may hold for a request of the native protocol, which has TLS and no headers.
    pub(super) fn may_hold_natively(&self) -> bool {
        match self.key {
            Key::Parameter(_) => true,
            Key::Header(_) | Key::CopySource => self.holds_for(None),
            Key::SecureTransport => self.holds_for(Some("true")),
            Key::PrincipalType => self.holds_for(Some(SIGNED)),
        }
    }

    fn holds_for(&self, value: Option<&str>) -> bool {
        let is_match = match (&self.test, value) {
            (Test::IsAbsent(expected), _) => return value.is_none() == *expected,
            (_, None) => return self.is_optional || self.is_negated,
            (Test::Equals(values), Some(value)) => values.iter().any(|one| one == value),
            (Test::EqualsIgnoringCase(values), Some(value)) => {
                values.iter().any(|one| one.to_lowercase() == value.to_lowercase())
            }
            (Test::Like(patterns), Some(value)) => patterns.iter().any(|pattern| pattern.matches(value)),
        };
        is_match != self.is_negated
    }
}
