//! The settings of a bucket, and the tables that map their fields in the file to S3's XML.

use std::collections::BTreeMap;

use chrono::{DateTime, SecondsFormat};
use serde_json::Value;

use crate::Setting;

/// The end of the year 9999. Later times have no form in the file, and count as this one.
pub(super) const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// A setting of a bucket. Changes are listed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    Region,
    Versioning,
    ObjectLock,
    Retention,
    Quota,
    Tags,
    Cors,
    Lifecycle,
    Ownership,
    Acl,
    Block,
    Policy,
}

/// The settings that a bucket has, each in the normal form of its value in the file. A policy is its JSON.
pub(super) type Settings = BTreeMap<Field, Value>;

pub(super) const SUSPENDED: &str = "suspended";

impl Field {
    pub(super) const ALL: [Self; 12] = [
        Self::Region,
        Self::Versioning,
        Self::ObjectLock,
        Self::Retention,
        Self::Quota,
        Self::Tags,
        Self::Cors,
        Self::Lifecycle,
        Self::Ownership,
        Self::Acl,
        Self::Block,
        Self::Policy,
    ];

    pub(super) fn name(self) -> &'static str {
        self.row().0
    }

    /// Returns the S3 setting that contains it. Only the creation of a bucket sets the region.
    pub(super) fn setting(self) -> Option<Setting> {
        self.row().1
    }

    /// Returns whether pruning leaves it: a bucket can never lose it, or it protects the objects.
    pub(super) fn outlasts_pruning(self) -> bool {
        matches!(self, Self::Region | Self::Versioning | Self::ObjectLock | Self::Retention | Self::Block)
    }

    fn row(self) -> (&'static str, Option<Setting>) {
        match self {
            Self::Region => ("region", None),
            Self::Versioning => ("versioning", Some(Setting::Versioning)),
            Self::ObjectLock => ("object_lock", Some(Setting::ObjectLock)),
            Self::Retention => ("retention", Some(Setting::ObjectLock)),
            Self::Quota => ("quota", Some(Setting::Quota)),
            Self::Tags => ("tags", Some(Setting::Tags)),
            Self::Cors => ("cors", Some(Setting::Cors)),
            Self::Lifecycle => ("lifecycle", Some(Setting::Lifecycle)),
            Self::Ownership => ("ownership", Some(Setting::Ownership)),
            Self::Acl => ("acl", Some(Setting::Acl)),
            Self::Block => ("public_access_block", Some(Setting::PublicAccessBlock)),
            Self::Policy => ("policy", Some(Setting::Policy)),
        }
    }
}

/// The type of a [`Column`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Text,
    Texts,
    /// The normal form omits `false`.
    Flag,
    /// A rule's `Status`. The normal form omits `true`.
    Enabled,
    /// A retention's mode.
    Mode,
    Count,
    Size,
    Date,
    Tags,
}

/// A field of a table in the file: its name, its type, and the path of its XML element.
pub(super) type Column = (&'static str, Kind, &'static [&'static str]);

pub(super) const LIFECYCLE_RULE: &[Column] = &[
    ("id", Kind::Text, &["ID"]),
    ("enabled", Kind::Enabled, &["Status"]),
    ("prefix", Kind::Text, &["Filter", "Prefix"]),
    ("tags", Kind::Tags, &["Filter", "Tag"]),
    ("larger_than", Kind::Size, &["Filter", "ObjectSizeGreaterThan"]),
    ("smaller_than", Kind::Size, &["Filter", "ObjectSizeLessThan"]),
    ("expire_days", Kind::Count, &["Expiration", "Days"]),
    ("expire_date", Kind::Date, &["Expiration", "Date"]),
    ("expire_delete_markers", Kind::Flag, &["Expiration", "ExpiredObjectDeleteMarker"]),
    ("noncurrent_days", Kind::Count, &["NoncurrentVersionExpiration", "NoncurrentDays"]),
    ("keep_noncurrent", Kind::Count, &["NoncurrentVersionExpiration", "NewerNoncurrentVersions"]),
    ("abort_uploads_days", Kind::Count, &["AbortIncompleteMultipartUpload", "DaysAfterInitiation"]),
];

pub(super) const CORS_RULE: &[Column] = &[
    ("id", Kind::Text, &["ID"]),
    ("origins", Kind::Texts, &["AllowedOrigin"]),
    ("methods", Kind::Texts, &["AllowedMethod"]),
    ("headers", Kind::Texts, &["AllowedHeader"]),
    ("expose_headers", Kind::Texts, &["ExposeHeader"]),
    ("max_age_seconds", Kind::Count, &["MaxAgeSeconds"]),
];

pub(super) const RETENTION: &[Column] = &[
    ("mode", Kind::Mode, &["Rule", "DefaultRetention", "Mode"]),
    ("days", Kind::Count, &["Rule", "DefaultRetention", "Days"]),
    ("years", Kind::Count, &["Rule", "DefaultRetention", "Years"]),
];

pub(super) const QUOTA: &[Column] = &[("bytes", Kind::Size, &["Bytes"]), ("objects", Kind::Count, &["Objects"])];

pub(super) const BLOCK: &[Column] = &[
    ("block_public_acls", Kind::Flag, &["BlockPublicAcls"]),
    ("ignore_public_acls", Kind::Flag, &["IgnorePublicAcls"]),
    ("block_public_policy", Kind::Flag, &["BlockPublicPolicy"]),
    ("restrict_public_buckets", Kind::Flag, &["RestrictPublicBuckets"]),
];

pub(super) const OWNERSHIPS: [&str; 3] = ["BucketOwnerEnforced", "BucketOwnerPreferred", "ObjectWriter"];
pub(super) const ACLS: [&str; 4] = [crate::acl::PRIVATE, "authenticated-read", "public-read", "public-read-write"];

/// Returns the normal form of a size: exact, in the largest unit that allows that.
pub(super) fn size_value(bytes: u64) -> Value {
    let units = [("TiB", 1 << 40), ("TB", 1_000_000_000_000), ("GiB", 1 << 30), ("GB", 1_000_000_000)];
    let mut units = units.into_iter().chain([("MiB", 1 << 20), ("MB", 1_000_000), ("KiB", 1 << 10)]);
    let unit = units.find(|(_, size): &(_, u64)| bytes > 0 && bytes.is_multiple_of(*size));
    unit.map_or_else(|| bytes.into(), |(name, size)| format!("{} {name}", bytes / size).into())
}

/// Returns the normal form of a time.
pub(super) fn time_text(unix_ms: u64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms.min(TIME_MS_MAX) as i64).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::AutoSi, true)
}
