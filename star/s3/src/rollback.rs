//! Returns the keys of a versioned bucket to their state at an earlier time. [`Service::roll_back`](crate::embedded::Service::roll_back)
//! does that in pages.

use chrono::DateTime;
use serde::Serialize;
use star_core::config::units::parse_duration;

use crate::http::text::iso_time;

/// What to roll back.
#[derive(Clone, Debug)]
pub struct Rollback {
    /// The bucket's name.
    pub bucket: String,
    /// What the keys begin with.
    pub prefix: String,
    /// The time to return to, in milliseconds since 1970. The changes of this millisecond stay in effect.
    pub to_ms: u64,
    /// A time just before the first page. A rollback to it undoes this one.
    pub began_ms: u64,
    /// Whether to report only what would change.
    pub dry_run: bool,
    /// Whether to bring back only the keys that were deleted since, as they were before their deletes.
    pub only_deletes: bool,
}

impl Rollback {
    /// Describes a rollback that begins at the cluster's time `now_ms`.
    pub fn new(bucket: String, prefix: String, to_ms: u64, now_ms: u64, dry_run: bool) -> Self {
        Self { bucket, prefix, to_ms, began_ms: now_ms.saturating_sub(1), dry_run, only_deletes: false }
    }
}

/// What has become of a key, or would in a dry run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum KeyStatus {
    /// A copy of its old version was added.
    Restored,
    /// It had no object then, so a delete marker was added.
    Deleted,
    /// Its old version no longer exists. It is unchanged.
    Lost,
    /// Its old state cannot be known. It is unchanged.
    Unknown,
    /// The change was refused, or has failed.
    Failed,
}

/// A key that differs from its old state, or may differ.
#[derive(Clone, Debug, Serialize)]
pub struct KeyOutcome {
    /// What has become of it.
    pub status: KeyStatus,
    /// The key, without its bucket.
    pub key: String,
    /// The id of the version that was copied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version_id: Option<String>,
    /// Why it is unchanged, or what its change assumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The result for some consecutive keys.
#[derive(Clone, Debug, Serialize)]
pub struct Page {
    /// The number of keys, including those that need no change.
    pub checked: u64,
    /// The keys that differ, in ascending order.
    pub keys: Vec<KeyOutcome>,
    /// The key behind which the next page begins; `None` after the last page.
    pub next: Option<String>,
    /// What the user should know about the chosen time. All pages have the same.
    pub warning: Option<String>,
    /// The failure of the cluster that has ended the rollback early.
    pub stopped: Option<String>,
}

/// Formats milliseconds since 1970 as S3's listings do. [`parse_time`] accepts the result.
pub fn format_time(time_ms: u64) -> String {
    iso_time(time_ms)
}

/// Parses a date, a date with a time, or a duration before `now_ms`. A time without a zone is in UTC.
pub fn parse_time(text: &str, now_ms: u64) -> Option<u64> {
    let text = text.trim();
    let upper = text.to_ascii_uppercase();
    let absolute = upper.strip_suffix("UTC").unwrap_or(&upper).trim_end().replacen(' ', "T", 1);
    for missing in ["", "Z", "T00:00Z"] {
        for format in ["%Y-%m-%dT%H:%M:%S%.f%#z", "%Y-%m-%dT%H:%M%#z"] {
            if let Ok(time) = DateTime::parse_from_str(&[absolute.as_str(), missing].concat(), format) {
                return time.timestamp_millis().try_into().ok();
            }
        }
    }
    let age = parse_duration(text.strip_suffix("ago").unwrap_or(text)).ok()?;
    now_ms.checked_sub(age.as_millis().try_into().ok()?)
}
