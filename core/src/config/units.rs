//! The parsers of sizes and durations, for settings and flags alike.

use std::{ops::RangeInclusive, time::Duration};

use serde::{Deserialize, Deserializer, de::Error};
use toml::Value;

use crate::size::SIZE;
pub use crate::size::parse_size;

const DURATION: &str = r#"a duration such as "600 ms", "0.6 s" or "10 min""#;

/// Parses a duration with units, such as `600 ms`, `0.6s` or `1h 30min`.
///
/// ```
/// use star_core::config::units::parse_duration;
/// assert_eq!(parse_duration("0.6s"), Ok(std::time::Duration::from_millis(600)));
/// ```
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let zero = if text.trim().starts_with('.') { "0" } else { "" };
    let typed = format!("{zero}{}", text.trim());
    let parsed = humantime::parse_duration(&typed);
    parsed.or_else(|error| humantime::parse_duration(&typed.to_lowercase()).map_err(|_| error)).map_err(|error| {
        match error {
            humantime::DurationError::UnknownUnit { unit, .. } if !unit.is_empty() => {
                format!("{text:?} has the unknown unit {unit}; use {DURATION}")
            }
            _ => format!("{text:?} is not {DURATION}"),
        }
    })
}

/// Returns the parser of a flag that counts seconds. It takes a bare number or a duration, within `range`.
pub fn seconds_in(range: RangeInclusive<f64>) -> impl Fn(&str) -> Result<f64, String> + Clone {
    move |text| {
        let seconds = text.parse::<f64>().or_else(|_| parse_duration(text).map(|duration| duration.as_secs_f64()))?;
        let wrong = || format!("expected {} to {} seconds", range.start(), range.end());
        range.contains(&seconds).then_some(seconds).ok_or_else(wrong)
    }
}

/// Returns the parser of a flag that counts whole seconds. It takes a bare number or a duration, within `range`.
pub fn whole_seconds_in(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    let parse = seconds_in(*range.start() as f64..=*range.end() as f64);
    move |text| match parse(text)? {
        seconds if seconds.fract() > 0.0 => Err("expected a whole number of seconds".to_owned()),
        seconds => Ok(seconds as u64),
    }
}

/// Deserializes a number of bytes, from a whole number or a text such as `"64 MiB"`.
pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    setting(&Value::deserialize(deserializer)?, SIZE, |text| parse_size(text).map(u128::from)).map_err(D::Error::custom)
}

/// Deserializes a number of milliseconds, from a whole number or a text such as `"600 ms"`.
pub(super) fn milliseconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let parse = |text: &str| match parse_duration(text)? {
        duration if duration.subsec_nanos().is_multiple_of(1_000_000) => Ok(duration.as_millis()),
        _ => Err(format!("{text:?} is not a whole number of milliseconds")),
    };
    setting(&Value::deserialize(deserializer)?, DURATION, parse).map_err(D::Error::custom)
}

fn setting(value: &Value, wanted: &str, parse: impl Fn(&str) -> Result<u128, String>) -> Result<u64, String> {
    let number = match value {
        Value::Integer(number) if *number >= 0 => *number,
        // `star config` writes the number as a TOML integer, which has a sign bit.
        Value::String(text) => i64::try_from(parse(text)?).map_err(|_| format!("{value} is too large"))?,
        _ => return Err(format!("{value} is not {wanted}")),
    };
    Ok(number as u64)
}
