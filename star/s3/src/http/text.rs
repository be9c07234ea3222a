//! Percent-encoding, hexadecimal digits and times.

use std::{
    borrow::Cow,
    time::{Duration, UNIX_EPOCH},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use chrono::{DateTime, SecondsFormat};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode, utf8_percent_encode};
use star_client::Expiry;
pub(crate) use star_core::hex::hex;
use star_core::session::random_number;

use crate::error::{Code, Result, S3Error};

pub(crate) const DAY_MS: u64 = 86_400_000;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');

pub(crate) fn encode(text: &str) -> Cow<'_, str> {
    utf8_percent_encode(text, RESERVED).into()
}

pub(crate) fn encode_bytes(bytes: &[u8]) -> String {
    percent_encode(bytes, RESERVED).collect()
}

/// Percent-encodes a path. Segments such as `..` and empty ones stay, because they belong to the key.
pub(crate) fn encode_path(text: &str) -> Cow<'_, str> {
    utf8_percent_encode(text, RESERVED_IN_PATH).into()
}

pub(crate) fn decode(text: &str) -> Result<Cow<'_, str>> {
    percent_decode_str(text).decode_utf8().map_err(|_| not_utf8())
}

fn not_utf8() -> S3Error {
    Code::InvalidURI.because("the URL is not percent-encoded UTF-8")
}

/// A decoded name or value of a query parameter, which need not be UTF-8.
pub(crate) type Field<'a> = Cow<'a, [u8]>;

/// Decodes `name=value&name` to bytes. A `%` without two hexadecimal digits stays as it is.
pub(crate) fn query_pairs(text: &str) -> impl Iterator<Item = (Field<'_>, Field<'_>)> {
    let pairs = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(name, value)| (decode_field(name), decode_field(value)))
}

fn decode_field(text: &str) -> Field<'_> {
    if text.contains('+') {
        Cow::Owned(percent_decode_str(&text.replace('+', " ")).collect())
    } else {
        percent_decode_str(text).into()
    }
}

pub(super) fn into_text(field: Field<'_>) -> Result<String> {
    String::from_utf8(field.into_owned()).map_err(|_| not_utf8())
}

/// Decodes `name=value&name` to text.
pub(crate) fn parse_query(text: &str) -> Result<Vec<(String, String)>> {
    query_pairs(text).map(|(name, value)| Ok((into_text(name)?, into_text(value)?))).collect()
}

/// Encodes a header's value as in RFC 2047.
pub(crate) fn encoded_word(text: &str) -> String {
    format!("=?UTF-8?B?{}?=", STANDARD.encode(text))
}

/// Returns 32 random hexadecimal digits.
pub(crate) fn random_id() -> String {
    format!("{:016x}{:016x}", random_number(), random_number())
}

/// Formats milliseconds since 1970 for XML.
pub(crate) fn iso_time(ms: u64) -> String {
    DateTime::from_timestamp_millis(ms as i64).unwrap_or_default().to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Formats milliseconds since 1970 for a header.
pub(crate) fn http_time(ms: u64) -> String {
    httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(ms.min(Expiry::TIME_MS_MAX)))
}

pub(crate) fn parse_iso_time(text: &str) -> Option<u64> {
    let time = DateTime::parse_from_rfc3339(text.trim()).ok().filter(|_| text.contains('T'))?;
    time.timestamp_millis().try_into().ok()
}

/// Ignores the day of the week, as Amazon does.
pub(crate) fn parse_http_time(text: &str) -> Option<u64> {
    let date =
        text.split_once(',').filter(|(weekday, _)| weekday.len() == 3).map_or(text, |(_, date)| date.trim_start());
    DateTime::parse_from_rfc2822(&date.replace("UTC", "GMT")).ok()?.timestamp_millis().try_into().ok()
}
