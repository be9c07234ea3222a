//! Conditional headers and ranges.

use std::ops::RangeInclusive;

use star_client::ByteRange;

use super::{Request, text::parse_http_time};
use crate::error::{Code, Result, ensure};

/// Returns whether a list of entity tags, or `*`, covers `etag`.
pub(crate) fn matches(list: &str, etag: &str) -> bool {
    list.split(',')
        .map(|item| item.trim().trim_start_matches("W/").trim_matches('"'))
        .any(|item| item == "*" || item == etag)
}

/// Evaluates the conditions of a read, whose headers begin with `prefix`. Returns whether the client's copy is outdated.
///
/// An object without a time counts as modified after any date.
pub(crate) fn is_modified(request: &Request, prefix: &str, etag: &str, modified_ms: Option<u64>) -> Result<bool> {
    let header = |name| request.header(request.header_names().find(|found| found.strip_prefix(prefix) == Some(name))?);
    let is_later =
        |name| header(name).and_then(parse_http_time).map(|date| modified_ms.is_none_or(|ms| ms / 1000 > date / 1000));
    let has_changed = header("if-match").map(|list| !matches(list, etag)).or_else(|| is_later("if-unmodified-since"));
    ensure!(has_changed != Some(true), PreconditionFailed, "the object does not meet the request's conditions");
    Ok(header("if-none-match").map(|list| !matches(list, etag)).or_else(|| is_later("if-modified-since"))
        != Some(false))
}

/// The conditions of a write.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Preconditions<'a> {
    pub(crate) if_match: Option<&'a str>,
    pub(crate) if_none_match: Option<&'a str>,
    /// Whether the caller may only add objects.
    pub(crate) is_add_only: bool,
}

impl<'a> Preconditions<'a> {
    pub(crate) fn of(request: &'a Request, is_add_only: bool) -> Self {
        Self { if_match: request.header("if-match"), if_none_match: request.header("if-none-match"), is_add_only }
    }

    pub(crate) fn is_empty(self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none() && !self.is_add_only
    }

    /// Checks them against the entity tag of the current object, if there is one.
    pub(crate) fn check(self, etag: Option<&str>) -> Result<()> {
        if let Some(list) = self.if_match {
            let etag = etag.ok_or_else(|| Code::NoSuchKey.because("If-Match needs an object, and the key has none"))?;
            ensure!(matches(list, etag), PreconditionFailed, "the object's ETag differs from If-Match");
        }
        let exists = self.if_none_match.zip(etag).is_some_and(|(list, etag)| matches(list, etag));
        ensure!(!exists, PreconditionFailed, "the key has an object that If-None-Match excludes");
        self.check_may_replace(etag.is_some())
    }

    pub(crate) fn check_may_replace(self, replaces: bool) -> Result<()> {
        ensure!(
            !(replaces && self.is_add_only),
            AccessDenied,
            "the object exists, and the key may only add new objects there"
        );
        Ok(())
    }
}

/// Parses a header with a single range. HTTP lets a server ignore any other.
pub(crate) fn parse_range(text: &str) -> Option<ByteRange> {
    match text.strip_prefix("bytes=")?.trim().split_once('-')? {
        ("", length) => Some(ByteRange::last(length.parse().ok()?)),
        (first, "") => Some((first.parse::<u64>().ok()?..).into()),
        _ => parse_closed_range(text).map(Into::into),
    }
}

/// Parses `bytes=FIRST-LAST`.
pub(crate) fn parse_closed_range(text: &str) -> Option<RangeInclusive<u64>> {
    let (first, last) = text.strip_prefix("bytes=")?.trim().split_once('-')?;
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}
