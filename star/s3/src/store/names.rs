//! The keys of objects, and of the gateway's records.

use std::net::Ipv4Addr;

use star_core::object::SYSTEM_PREFIX;

use crate::error::{Result, S3Error, ensure};

const KEY_BYTES_MAX: usize = 1024;

/// Checks a bucket's name by the rules of Amazon S3, except that it may be shorter than three characters.
pub fn check_bucket_name(name: &str) -> Result<(), S3Error> {
    let is_label = |label: &str| {
        let has_valid_ends = !label.is_empty() && !label.starts_with('-') && !label.ends_with('-');
        has_valid_ends && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    let is_valid = name.len() <= 63 && name.split('.').all(is_label) && name.parse::<Ipv4Addr>().is_err();
    ensure!(
        is_valid,
        InvalidBucketName,
        "{name:?} is not a bucket name: use up to 63 lower-case letters and digits, with dots or hyphens between them"
    );
    Ok(())
}

/// The kinds of a bucket's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Records {
    Aliases,
    Bucket,
    Expiry,
    FirstSeen,
    Histories,
    Index,
    Parts,
    Removals,
    Restrictions,
    Uploads,
    Usage,
    Versions,
}

/// What the key of a record says.
#[derive(Debug)]
pub(crate) struct RecordKey<'a> {
    pub(crate) kind: Records,
    pub(crate) bucket: &'a str,
    /// The object that it belongs to.
    pub(crate) name: Option<Name>,
}

impl Records {
    /// Backups read keys in ascending order. They rely on histories coming before the index, and that before the contents.
    const NAMES: [(Self, &'static str); 12] = [
        (Self::Aliases, "alias/"),
        (Self::Bucket, "bucket"),
        (Self::Expiry, "expiry"),
        (Self::FirstSeen, "first-seen/"),
        (Self::Histories, "history/"),
        (Self::Index, "index/"),
        (Self::Parts, "part/"),
        (Self::Removals, "removed/"),
        (Self::Restrictions, "restrictions"),
        (Self::Uploads, "upload/"),
        (Self::Usage, "usage"),
        (Self::Versions, "version/"),
    ];

    /// Returns what the keys of all records of a bucket begin with.
    pub(super) fn root(bucket: &str) -> String {
        [SYSTEM_PREFIX, bucket, "/#"].concat()
    }

    /// Returns the key of such a record, or a prefix of such keys.
    pub(crate) fn key(self, bucket: &str, rest: &str) -> String {
        [SYSTEM_PREFIX, bucket, "/#", Self::NAMES[self as usize].1, rest].concat()
    }

    pub(crate) fn parse(key: &str) -> Option<RecordKey<'_>> {
        let (bucket, rest) = key.strip_prefix(SYSTEM_PREFIX)?.split_once("/#")?;
        let (kind, rest) = Self::NAMES.iter().find_map(|(kind, name)| Some((*kind, rest.strip_prefix(name)?)))?;
        let object = match kind {
            Self::Bucket | Self::Restrictions | Self::Usage if !rest.is_empty() => return None,
            Self::Bucket | Self::Expiry | Self::Parts | Self::Restrictions | Self::Usage => None,
            Self::FirstSeen | Self::Histories | Self::Removals => Some(rest),
            Self::Aliases | Self::Index | Self::Uploads => Some(rest.rsplit_once('\0')?.0),
            Self::Versions => Some(rest.rsplit_once('/')?.0),
        };
        check_bucket_name(bucket).ok()?;
        Some(RecordKey { kind, bucket, name: object.map(|object| Name::listed(bucket, object)) })
    }
}

/// An object's name: `bucket/key`, which is also its key in Star.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name {
    full: String,
    slash: usize,
}

impl Name {
    pub(crate) fn new(bucket: &str, key: &str) -> Result<Self> {
        check_bucket_name(bucket)?;
        ensure!(!key.is_empty(), InvalidArgument, "the key is empty");
        ensure!(
            key.len() <= KEY_BYTES_MAX,
            KeyTooLongError,
            "the key has {} bytes; the limit is {KEY_BYTES_MAX}",
            key.len()
        );
        Ok(Self::listed(bucket, key))
    }

    /// Returns the name of an existing object. A native client may have chosen one that S3 does not allow.
    pub(crate) fn listed(bucket: &str, key: &str) -> Self {
        Self { full: [bucket, "/", key].concat(), slash: bucket.len() }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.full
    }

    pub(crate) fn bucket(&self) -> &str {
        &self.full[..self.slash]
    }

    pub(crate) fn key(&self) -> &str {
        &self.full[self.slash + 1..]
    }

    pub(super) fn history(&self) -> String {
        Records::Histories.key(self.bucket(), self.key())
    }

    pub(super) fn index(&self, sort_key: &str) -> String {
        Records::Index.key(self.bucket(), &[self.key(), "\0", sort_key].concat())
    }

    pub(super) fn alias(&self, hash: &str) -> String {
        Records::Aliases.key(self.bucket(), &[self.key(), "\0", hash].concat())
    }

    pub(super) fn first_seen(&self) -> String {
        Records::FirstSeen.key(self.bucket(), self.key())
    }

    pub(super) fn removals(&self) -> String {
        Records::Removals.key(self.bucket(), self.key())
    }

    /// Returns the key of a version's content.
    pub(crate) fn content(&self, id: &str) -> String {
        Records::Versions.key(self.bucket(), &[self.key(), "/", id].concat())
    }

    /// The separator sorts a key's uploads before those of longer keys.
    pub(super) fn upload(&self, id: &str) -> String {
        Records::Uploads.key(self.bucket(), &[self.key(), "\0", id].concat())
    }

    pub(super) fn parts(&self, upload_id: &str) -> String {
        Records::Parts.key(self.bucket(), upload_id) + "/"
    }
}
