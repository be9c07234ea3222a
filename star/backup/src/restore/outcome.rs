//! What a restore did with each object, and the totals.

use star_core::Version;
use star_s3::S3Error;

/// What a restore did with one object, bucket or version. In a dry run, what it would do.
#[derive(Debug)]
pub struct Outcome {
    /// The key. [`describe`](crate::describe) names it for people.
    pub key: String,
    /// The id of an S3 version of that key.
    pub version_id: Option<String>,
    /// What happened.
    pub status: Status,
}

impl Outcome {
    pub(super) fn new(key: String, status: Status) -> Self {
        Self { key, version_id: None, status }
    }
}

/// The kinds of [`Outcome`].
#[derive(Debug)]
pub enum Status {
    /// It was missing or damaged, or had a lower version.
    Restored,
    /// It took the place of a different object.
    Replaced,
    /// The cluster has it already.
    Unchanged,
    /// Its expiry time has passed.
    Expired,
    /// The key holds a different object, which stays.
    Conflict {
        /// The version of that object.
        version: Version,
        /// Whether its value is unreadable.
        is_damaged: bool,
        /// Whether [`Options::overwrite`](super::Options::overwrite) would replace it.
        is_replaceable: bool,
    },
    /// The key's versions are merged, but the current one is not the backup's.
    /// [`Options::make_current`](super::Options::make_current) would change that. The outcome has the id of the current one.
    NotCurrent {
        /// Whether the key has no object in the cluster.
        is_deleted: bool,
        /// Whether the key has no object in the backup.
        is_deleted_in_backup: bool,
    },
    /// A copy of the backup's current version was added to the key.
    MadeCurrent {
        /// Whether that is a delete marker.
        is_deleted: bool,
    },
    /// A bucket keeps these settings, because those of the backup would widen access, lift a limit or expire objects.
    SettingsWithheld(Vec<&'static str>),
    /// Neither the source nor the cluster has the content of this version.
    ContentMissing,
    /// A backup without flaws lacks the content of this version, as it does if the version is deleted during the run.
    DeletedDuringBackup,
    /// It could not be merged with the cluster's S3 records.
    NotMerged(S3Error),
    /// The source lacks a bucket's settings. Its versions need versioning, so that was enabled. The totals do not count this.
    SettingsAssumed {
        /// Whether the bucket has object lock too. Versions with a retention or a legal hold need that.
        has_object_lock: bool,
    },
}

/// The number of outcomes of each kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Restored or replaced.
    pub restored: u64,
    /// Already in the cluster.
    pub unchanged: u64,
    /// Skipped, because their keys hold different objects.
    pub conflicts: u64,
    /// The conflicts that [`Options::overwrite`](super::Options::overwrite) would resolve.
    pub replaceable: u64,
    /// Keys whose current version is not the backup's. Their versions are also counted by their own outcomes.
    pub not_current: u64,
    /// Keys that may have another current version, and that were too many to check in one restore. They have no outcome.
    pub unchecked: u64,
    /// Buckets that keep some settings without [`Options::all_settings`](super::Options::all_settings).
    pub withheld: u64,
    /// Skipped, because their expiry time has passed.
    pub expired: u64,
    /// Versions that were skipped, because they were deleted during the backup.
    pub deleted: u64,
    /// Versions without content, and what could not be merged.
    pub failed: u64,
}

impl Totals {
    /// Returns the number of all outcomes.
    pub fn all(&self) -> u64 {
        let skipped = self.conflicts + self.not_current + self.withheld + self.expired + self.deleted;
        self.restored + self.unchanged + skipped + self.failed
    }

    pub(super) fn count(&mut self, status: &Status) {
        match status {
            Status::Restored | Status::Replaced | Status::MadeCurrent { .. } => self.restored += 1,
            Status::NotCurrent { .. } => self.not_current += 1,
            Status::SettingsWithheld(_) => self.withheld += 1,
            Status::Unchanged => self.unchanged += 1,
            Status::Expired => self.expired += 1,
            Status::DeletedDuringBackup => self.deleted += 1,
            Status::Conflict { is_replaceable, .. } => {
                self.conflicts += 1;
                self.replaceable += u64::from(*is_replaceable);
            }
            Status::ContentMissing | Status::NotMerged(_) => self.failed += 1,
            Status::SettingsAssumed { .. } => {}
        }
    }
}
