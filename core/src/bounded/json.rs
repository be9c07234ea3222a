//! Measures a JSON text without allocating, so that a parser gets only what fits.

use std::iter;

use serde::{Deserialize, de::Error};

/// The limit of values in a policy, or in another short document.
pub const DOCUMENT_VALUES_MAX: usize = 100_000;

/// Parses a text unless it has more than `values_max` values. `serde_json` limits the nesting of what it builds to 128 levels.
///
/// ```
/// use star_core::bounded::json::parse;
/// assert_eq!(parse::<Vec<u8>>(b"[1, 2]", 2).unwrap(), [1, 2]);
/// assert_eq!(parse::<Vec<u8>>(b"[1, 2, 3]", 2).unwrap_err().to_string(), "it has more than 2 values");
/// ```
pub fn parse<'a, T: Deserialize<'a>>(text: &'a [u8], values_max: usize) -> serde_json::Result<T> {
    if text.len() > values_max && depths(text).nth(values_max).is_some() {
        return Err(serde_json::Error::custom(format_args!("it has more than {values_max} values")));
    }
    serde_json::from_slice(text)
}

/// Returns the depth of each value inside the lists and objects of a text, from 1. An empty list or object counts as having one.
pub fn depths(text: &[u8]) -> impl Iterator<Item = usize> {
    let mut depth = 0_usize;
    tokens(text).filter_map(move |(_, token)| {
        match token[0] {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        matches!(token[0], b'[' | b'{' | b',').then_some(depth)
    })
}

/// Returns the strings, with their quotes, and the punctuation of a text, each with its offset. The text need not be valid.
pub(crate) fn tokens(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut end = 0;
    iter::from_fn(move || {
        let is_start = |byte: &u8| matches!(byte, b'"' | b'[' | b']' | b'{' | b'}' | b',' | b':');
        let start = end + text[end..].iter().position(is_start)?;
        end = if text[start] == b'"' { string_end(text, start + 1).unwrap_or(text.len()) } else { start + 1 };
        Some((start, &text[start..end]))
    })
}

fn string_end(text: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match text.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += memchr::memchr2(b'"', b'\\', &text[at..])?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn punctuation_in_strings_is_not_counted() {
        assert!(depths(br#"{"a,\"[": [1, "\\", {"b": 2}], "c": "{"}"#).eq([1, 2, 2, 2, 3, 1]));
        assert!(depths(br#"]]["\"#).eq([1]));
    }
}
