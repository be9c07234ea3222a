//! Writes the objects of a backup, or of another [`Source`], to a running cluster.
//!
//! A restore deletes nothing. It merges the versions of S3 objects with those in the cluster.

mod checked_file;
mod object;
mod repository_run;
mod restorer;
mod scheduler;
mod sharing;

use std::time::Duration;

use bytes::Bytes;
use star_core::{
    Version,
    object::{CHUNK_BYTES, is_system},
    planted::is_planted,
};
use star_s3::{
    S3Error,
    restore::{Role, classify, is_match, is_selected},
};

pub use self::{checked_file::CheckedFile, repository_run::RunSource, restorer::Restorer};
use crate::{Error, cluster_state, file::FileValue};

/// The settings of a restore.
#[derive(Clone, Debug)]
pub struct Options {
    /// Selects the keys with this prefix, and their S3 records.
    pub prefix: String,
    /// Selects only the key that equals `prefix`.
    pub is_one_key: bool,
    /// Replaces `prefix` in every key. Only current objects are restored then.
    pub new_name: Option<String>,
    /// Makes the objects as they are in the backup, with or without versioning. It changes no setting of an existing bucket.
    pub revert: bool,
    /// Replaces objects and the settings of buckets. In a bucket with versions, the replaced object stays as a version.
    pub overwrite: bool,
    /// Replaces the settings of buckets, also those that widen access, lift a limit or expire objects.
    pub all_settings: bool,
    /// In buckets with versions, makes each key's version in the backup current, by adding a copy of it or a delete marker.
    pub make_current: bool,
    /// Restores only objects whose values are damaged in the cluster.
    pub only_damaged: bool,
    /// Reports what would change, and writes nothing.
    pub dry_run: bool,
    /// How long to wait for a server that reports the cluster's state.
    pub timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            is_one_key: false,
            new_name: None,
            revert: false,
            overwrite: false,
            all_settings: false,
            make_current: false,
            only_damaged: false,
            dry_run: false,
            timeout: cluster_state::DEFAULT_TIMEOUT,
        }
    }
}

/// A part of a restore. Each is finished before the next begins, so that no record names a content that is still to come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    /// Buckets, the contents of versions, and uploads.
    Contents,
    Objects,
    Versions,
}

impl Pass {
    const ALL: [Self; 3] = [Self::Contents, Self::Objects, Self::Versions];
}

impl Options {
    /// Returns the pass that restores a key; `None` if the key is not restored.
    fn pass_of(&self, key: &str) -> Option<Pass> {
        if !is_selected(key, &self.prefix) {
            return None;
        }
        let info = classify(key);
        let is_of_key = match info.role {
            Role::Bucket => info.bucket.is_some_and(|bucket| self.prefix.starts_with(&(bucket + "/"))),
            _ => info.object.as_deref().unwrap_or(key) == self.prefix,
        };
        match info.role {
            _ if self.is_one_key && !is_of_key => None,
            Role::Object => Some(Pass::Objects),
            role if self.new_name.is_some() && role != Role::Bucket => None,
            Role::Versions => Some(Pass::Versions),
            Role::Transient => (self.only_damaged || replaces_history()).then_some(Pass::Versions),
            _ => Some(Pass::Contents),
        }
    }

    /// Returns whether a key shows that the selection is no typing error.
    pub fn is_match(&self, key: &str) -> bool {
        let needs_key = self.is_one_key || self.new_name.is_some();
        is_match(key, &self.prefix) && (!needs_key || self.pass_of(key).is_some_and(|pass| pass != Pass::Contents))
    }
}

/// A planted bug: version records are written like objects.
fn replaces_history() -> bool {
    is_planted("restore-replaces-history")
}

/// The objects to restore.
pub trait Source {
    /// Calls [`Restorer::add`] for each object that the restorer [wants](Restorer::wants), in the order of keys.
    ///
    /// A restore calls this several times, and wants other objects each time.
    fn supply(&mut self, restorer: &mut Restorer<'_>) -> impl Future<Output = Result<(), Error>>;
}

/// The value of an object to restore. It may be read several times.
pub trait Value {
    /// Returns at least one byte from `offset` on, unless the value ends there.
    fn read_at(&self, offset: u64) -> Result<Bytes, Error>;

    /// Like [`Self::read_at`], for a source that must not block the runtime while it waits.
    fn fetch_at(&self, offset: u64) -> impl Future<Output = Result<Bytes, Error>>
    where
        Self: Sized,
    {
        std::future::ready(self.read_at(offset))
    }

    /// Returns all bytes of a value of this size.
    fn read_all(&self, size: u64) -> Result<Bytes, Error> {
        let first = self.read_at(0)?;
        if first.len() as u64 == size {
            return Ok(first);
        }
        let mut all = Vec::with_capacity(size as usize);
        all.extend_from_slice(&first);
        while (all.len() as u64) < size {
            let piece = self.read_at(all.len() as u64)?;
            if piece.is_empty() {
                return Err(Error::UnreadableValue);
            }
            all.extend_from_slice(&piece);
        }
        Ok(all.into())
    }
}

/// Like [`Value::read_all`], but a large value comes from [`Value::fetch_at`].
async fn fetch_all(value: &impl Value, size: u64) -> Result<Bytes, Error> {
    if size <= CHUNK_BYTES as u64 / 8 {
        return value.read_all(size);
    }
    let mut all = Vec::new();
    while (all.len() as u64) < size {
        let piece = value.fetch_at(all.len() as u64).await?;
        if piece.len() as u64 == size {
            return Ok(piece);
        }
        if piece.is_empty() {
            return Err(Error::UnreadableValue);
        }
        all.reserve_exact(size as usize - all.len());
        all.extend_from_slice(&piece);
    }
    Ok(all.into())
}

impl Value for Bytes {
    fn read_at(&self, offset: u64) -> Result<Bytes, Error> {
        Ok(self.slice(offset as usize..))
    }
}

impl Value for FileValue<'_> {
    fn read_at(&self, offset: u64) -> Result<Bytes, Error> {
        FileValue::read_at(self, offset)
    }
}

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
    fn new(key: String, status: Status) -> Self {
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
        /// Whether [`Options::overwrite`] would replace it.
        is_replaceable: bool,
    },
    /// The key's versions are merged, but the current one is not the backup's.
    /// [`Options::make_current`] would change that. The outcome has the id of the current one.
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
    /// The objects of users' keys that were written or made current.
    pub restored: u64,
    /// Those that the cluster had already.
    pub unchanged: u64,
    /// The keys that got a delete marker, because the backup has one.
    pub markers: u64,
    /// The buckets whose settings were written.
    pub buckets: u64,
    /// The added entries of versions, and the written contents. Most versions have both.
    entries: u64,
    contents: u64,
    /// Skipped, because their keys hold different objects.
    pub conflicts: u64,
    /// The conflicts that [`Options::overwrite`] would resolve, except those of settings.
    pub replaceable: u64,
    /// The conflicts of the settings of buckets.
    pub other_settings: u64,
    /// Keys whose current version is not the backup's. Their versions are also counted by their own outcomes.
    pub not_current: u64,
    /// Keys that may have another current version, and that were too many to check in one restore. They have no outcome.
    pub unchecked: u64,
    /// Buckets that keep some settings without [`Options::all_settings`].
    pub withheld: u64,
    /// Skipped, because their expiry time has passed.
    pub expired: u64,
    /// Versions that were skipped, because they were deleted during the backup.
    pub deleted: u64,
    /// Versions without content, and what could not be merged.
    pub failed: u64,
}

impl Totals {
    /// Returns the number of versions and delete markers that were added or repaired.
    pub fn versions(&self) -> u64 {
        self.entries.max(self.contents)
    }

    /// Corrects the totals for objects that had counted as unchanged, because the cluster had their versions.
    fn count_returned(&mut self, objects: u64) {
        self.restored += objects;
        self.unchanged = self.unchanged.saturating_sub(objects);
    }

    fn count(&mut self, Outcome { key, version_id, status }: &Outcome) {
        let role = || classify(key).role;
        match status {
            Status::Restored | Status::Replaced => match role() {
                _ if version_id.is_some() => self.entries += 1,
                Role::Object => self.restored += 1,
                Role::Bucket => self.buckets += 1,
                Role::Content => self.contents += 1,
                Role::Versions => self.entries += 1,
                _ => {}
            },
            Status::MadeCurrent { is_deleted: true } => self.markers += 1,
            Status::MadeCurrent { is_deleted: false } => self.count_returned(1),
            Status::NotCurrent { is_deleted_in_backup, .. } => {
                self.not_current += 1;
                self.unchanged = self.unchanged.saturating_sub(u64::from(!is_deleted_in_backup));
            }
            Status::SettingsWithheld(_) => self.withheld += 1,
            Status::Unchanged => self.unchanged += u64::from(version_id.is_none() && !is_system(key)),
            Status::Expired => self.expired += u64::from(!is_system(key)),
            Status::DeletedDuringBackup => self.deleted += 1,
            Status::Conflict { is_replaceable, .. } => {
                self.conflicts += 1;
                let count = if role() == Role::Bucket { &mut self.other_settings } else { &mut self.replaceable };
                *count += u64::from(*is_replaceable);
            }
            Status::ContentMissing | Status::NotMerged(_) => self.failed += 1,
            Status::SettingsAssumed { .. } => {}
        }
    }
}
