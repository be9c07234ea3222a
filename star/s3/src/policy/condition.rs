//! The conditions of a statement.

use std::{
    borrow::Cow,
    cmp::Ordering::{self, Equal, Greater, Less},
    net::IpAddr,
};

use star_core::{planted::is_planted, security::Pattern};

use super::{
    Attempt, Effect, Fact,
    attempt::{ANONYMOUS, Key, Kind, Values},
    parse::{Json, malformed, pattern},
};
use crate::{
    Network,
    error::{Result, S3Error},
    http::text::parse_iso_time,
};

/// A longer value counts as absent. It is no valid key or ACL, and a client could omit the other headers anyway.
const VALUE_BYTES_MAX: usize = 2048;

#[derive(Clone, Debug)]
enum Test {
    Equals(Vec<String>),
    EqualsIgnoringCase(Vec<String>),
    Like(Vec<Pattern>),
    /// The request's number must have one of these orders to one of these numbers.
    Compares(&'static [Ordering], Vec<u64>),
    IsWithin(Vec<Network>),
    /// Whether the key must be absent.
    IsAbsent(bool),
}

impl Test {
    /// Parses an operator without its `Not`, its qualifier and its `IfExists`. Returns `None` if it cannot compare this kind of key.
    fn parse(operator: &str, kind: Kind, values: Vec<String>) -> Result<Option<Self>> {
        let boolean = || match &values[..] {
            [only] if let Ok(value) = only.to_ascii_lowercase().parse::<bool>() => Ok(value),
            _ => Err(malformed(format_args!("{operator} needs true or false"))),
        };
        let literal = |values: Vec<String>| match values.iter().find(|value| value.contains("${")) {
            Some(value) => Err(S3Error::unsupported(format_args!("the policy variable in {value:?}"))),
            None => Ok(values),
        };
        // An address or a time has several spellings, so a comparison of texts could miss a deny.
        let is_text = matches!(kind, Kind::Text | Kind::Number);
        Ok(Some(match operator {
            "StringEquals" if is_text => Self::Equals(literal(values)?),
            "StringEqualsIgnoreCase" if is_text => Self::EqualsIgnoringCase(literal(values)?),
            "StringLike" if is_text => Self::Like(values.iter().map(|value| pattern(value)).collect::<Result<_>>()?),
            "Bool" if kind == Kind::Text => Self::EqualsIgnoringCase(vec![boolean()?.to_string()]),
            "Null" => Self::IsAbsent(boolean()?),
            "IpAddress" if kind == Kind::Address => {
                Self::IsWithin(parse_each(&values, "an address or a range like 10.0.0.0/8", |text| text.parse().ok())?)
            }
            _ => match (orders(operator, "Numeric"), orders(operator, "Date"), kind) {
                (Some(orders), _, Kind::Number | Kind::Time) => {
                    Self::Compares(orders, parse_each(&values, "a whole number", |text| text.parse().ok())?)
                }
                (_, Some(orders), Kind::Time) => {
                    Self::Compares(orders, parse_each(&values, "a time like 2030-01-31T12:00:00Z", parse_seconds)?)
                }
                _ => return Ok(None),
            },
        }))
    }

    fn matches(&self, value: &str) -> bool {
        match self {
            Self::Equals(values) => values.iter().any(|one| one == value),
            Self::EqualsIgnoringCase(values) => values.iter().any(|one| one.to_lowercase() == value.to_lowercase()),
            Self::Like(patterns) => patterns.iter().any(|pattern| pattern.matches(value)),
            Self::Compares(orders, numbers) => {
                value.parse::<u64>().is_ok_and(|value| numbers.iter().any(|number| orders.contains(&value.cmp(number))))
            }
            Self::IsWithin(networks) => {
                value.parse::<IpAddr>().is_ok_and(|address| networks.iter().any(|network| network.contains(address)))
            }
            Self::IsAbsent(expected) => !expected,
        }
    }
}

/// Returns the orders that an operator such as `DateLessThan` accepts.
fn orders(operator: &str, prefix: &str) -> Option<&'static [Ordering]> {
    match operator.strip_prefix(prefix)? {
        "Equals" => Some(&[Equal]),
        "LessThan" => Some(&[Less]),
        "LessThanEquals" => Some(&[Less, Equal]),
        "GreaterThan" => Some(&[Greater]),
        "GreaterThanEquals" => Some(&[Greater, Equal]),
        _ => None,
    }
}

fn parse_each<T>(values: &[String], expected: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Vec<T>> {
    values.iter().map(|text| parse(text).ok_or_else(|| malformed(format_args!("{text:?} is not {expected}")))).collect()
}

/// Parses a time or a day in ISO 8601, or seconds since 1970.
fn parse_seconds(text: &str) -> Option<u64> {
    let ms = parse_iso_time(text).or_else(|| parse_iso_time(&format!("{text}T00:00:00Z")));
    // Four digits could also be a year.
    ms.map(|ms| ms / 1000).or_else(|| text.parse().ok().filter(|_| text.len() != 4))
}

/// How the results for a key's values are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Qualifier {
    ForAllValues,
    ForAnyValue,
}

#[derive(Clone, Debug)]
pub(super) struct Condition {
    pub(super) key: Key,
    test: Test,
    qualifier: Qualifier,
    is_negated: bool,
    /// Whether it holds if the request lacks the key.
    holds_if_absent: bool,
    /// See [`Self::compare_literally`].
    is_literal: bool,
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
                conditions.push(Self::parse(&operator, &key, values)?);
            }
        }
        Ok(conditions)
    }

    fn parse(operator: &str, key_name: &str, values: Vec<String>) -> Result<Self> {
        let key = Key::parse(key_name)?;
        if key == Key::PrincipalType && values != [ANONYMOUS] {
            return Err(S3Error::unsupported(format_args!("other values of aws:PrincipalType than {ANONYMOUS}")));
        }
        let unsupported = || S3Error::unsupported(format_args!("the condition operator {operator:?} on {key_name:?}"));
        let (qualifier, name) = match operator.split_once(':') {
            Some(("ForAllValues", name)) => (Some(Qualifier::ForAllValues), name),
            Some(("ForAnyValue", name)) => (Some(Qualifier::ForAnyValue), name),
            _ => (None, operator),
        };
        let (name, is_optional) = name.strip_suffix("IfExists").map_or((name, false), |name| (name, true));
        let positive = match name {
            "StringNotEquals" => "StringEquals",
            "StringNotEqualsIgnoreCase" => "StringEqualsIgnoreCase",
            "StringNotLike" => "StringLike",
            "NumericNotEquals" => "NumericEquals",
            "DateNotEquals" => "DateEquals",
            "NotIpAddress" => "IpAddress",
            "Null" if operator != name => return Err(unsupported()),
            _ => name,
        };
        let is_negated = positive != name;
        let test = Test::parse(positive, key.kind(), values)?.ok_or_else(unsupported)?;
        // Without a qualifier, some value must match, or with `Not` none.
        let qualifier = qualifier.unwrap_or(if is_negated { Qualifier::ForAllValues } else { Qualifier::ForAnyValue });
        let holds_if_absent =
            is_optional || qualifier == Qualifier::ForAllValues || matches!(test, Test::IsAbsent(true));
        Ok(Self { key, test, qualifier, is_negated, holds_if_absent, is_literal: false })
    }

    /// Makes a request that only implies the value pass only if it also would without one. `MinIO` compares what a request has.
    pub(super) fn compare_literally(&mut self) {
        self.is_literal = true;
    }

    pub(super) fn patterns(&self) -> &[Pattern] {
        if let Test::Like(patterns) = &self.test { patterns } else { &[] }
    }

    /// Evaluates it in a statement with this effect.
    pub(super) fn holds(&self, attempt: Attempt<'_>, effect: Effect) -> bool {
        let holds = self.evaluate(self.key.values(attempt), effect);
        if !(self.is_literal && self.key.is_implied(attempt)) {
            return holds;
        }
        match effect {
            Effect::Allow => holds && self.holds_if_absent,
            Effect::Deny => holds || self.holds_if_absent,
        }
    }

    /// Returns whether it may hold for a request of the native protocol.
    pub(super) fn may_hold_natively(&self) -> bool {
        self.evaluate(self.key.native_values(), Effect::Deny)
    }

    /// Returns whether it holds only for requests without a signature.
    pub(super) fn is_only_for_anonymous(&self) -> bool {
        self.key == Key::PrincipalType && !self.may_hold_natively()
    }

    fn evaluate(&self, values: Values<'_>, effect: Effect) -> bool {
        let mut values = match values {
            Fact::Known(values) => values,
            Fact::Absent => return self.holds_if_absent,
            Fact::Unknown => return effect == Effect::Deny && !is_planted("unknown-avoids-deny"),
            Fact::Deferred => return effect == Effect::Allow,
        };
        values.retain(|value| value.len() <= VALUE_BYTES_MAX);
        let holds = |value: &Cow<'_, str>| self.test.matches(value) != self.is_negated;
        match self.qualifier {
            _ if values.is_empty() => self.holds_if_absent,
            Qualifier::ForAllValues => values.iter().all(holds),
            Qualifier::ForAnyValue => values.iter().any(holds),
        }
    }
}
