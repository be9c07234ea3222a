//! Finds the keys of versioned buckets whose current version is not the backup's after all versions are merged.

use std::collections::{BTreeMap, BTreeSet};

use star_core::planted::is_planted;

use crate::{
    error::S3Error,
    store::{Entry, Name, Newest, Position, SavedObject, SavedVersion, hash},
};

/// The most keys that one restore remembers for the check of their current versions.
const DIFFERING_MAX: usize = 500_000;

/// A key whose current version was not the backup's.
#[derive(Clone, Debug)]
pub struct CurrentOutcome {
    /// Its `bucket/key`.
    pub object: String,
    /// What has become of it.
    pub status: Result<CurrentStatus, S3Error>,
}

/// Whether the backup's version of a key was made current.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CurrentStatus {
    /// Another version stays current.
    NotCurrent {
        /// The id of that version or delete marker.
        version_id: Option<String>,
        /// Whether the key has no object in the cluster.
        is_deleted: bool,
        /// Whether the key has no object in the backup.
        is_deleted_in_backup: bool,
    },
    /// A copy of the backup's version was added.
    MadeCurrent {
        /// Whether that is a delete marker.
        is_deleted: bool,
    },
}

/// What the passes of a restore have seen of the keys of versioned buckets.
#[derive(Debug, Default)]
pub(super) struct Differences {
    /// The hashes of the keys that have an object in the backup. A collision can only hide that a key is deleted there.
    objects: BTreeMap<u64, SavedObject>,
    /// The hashes of the keys that changed during the backup, each with the highest position that is merged so far.
    changed: BTreeMap<u64, Position>,
    /// The keys that may have another current version, with the backup's; `None` if they are deleted there.
    pub(super) keys: BTreeMap<Name, Option<SavedVersion>>,
    /// The number of such keys beyond [`DIFFERING_MAX`].
    pub(super) unchecked: u64,
    /// The number of keys whose saved version has become current by the merge.
    pub(super) returned: u64,
    /// The key of the last merged records. Its records in the next batch are older ones.
    pub(super) last_merged: Option<Name>,
    /// The buckets that had no versioning while their objects were restored, so that `objects` lacks those.
    pub(super) late_buckets: BTreeSet<String>,
}

impl Differences {
    pub(super) fn add_object(&mut self, name: &Name, object: SavedObject) {
        self.objects.insert(hash(name.as_str()) as u64, object);
    }

    pub(super) fn object(&self, name: &Name) -> SavedObject {
        let unknown =
            if self.late_buckets.contains(name.bucket()) { SavedObject::Ordinary } else { SavedObject::Absent };
        self.objects.get(&(hash(name.as_str()) as u64)).copied().unwrap_or(unknown)
    }

    pub(super) fn add_changed(&mut self, name: &Name) {
        self.changed.entry(hash(name.as_str()) as u64).or_insert(Position::MIN);
    }

    /// Returns whether the key may have got its object after the backup had looked for that.
    pub(super) fn may_be_missed(&self, name: &Name) -> bool {
        let hash = hash(name.as_str()) as u64;
        self.changed.contains_key(&hash) && !self.objects.contains_key(&hash) && !is_planted("restore-deletes-new-keys")
    }

    /// Returns whether no earlier batch had a newer entry of the key. The intent in a head can be newer than the listed index.
    pub(super) fn advance(&mut self, name: &Name, position: Position) -> bool {
        let is_highest = self.changed.get_mut(&(hash(name.as_str()) as u64)).is_none_or(|highest| {
            *highest = position.max(*highest);
            *highest == position
        });
        is_highest && self.last_merged.as_ref() != Some(name)
    }

    pub(super) fn saved_version(&self, name: &Name) -> Option<&SavedVersion> {
        self.keys.get(name)?.as_ref()
    }

    /// Returns whether the key's entries, the newest first, show a later state than its object does.
    pub(super) fn is_outdated_by(&self, name: &Name, entries: &[Entry]) -> bool {
        self.may_be_missed(name) || self.saved_version(name).is_some_and(|saved| saved.is_outdated_by(entries))
    }

    pub(super) fn add(&mut self, name: Name, saved: Option<SavedVersion>) {
        if self.keys.len() < DIFFERING_MAX {
            self.keys.insert(name, saved);
        } else {
            self.unchecked += 1;
        }
    }

    /// Records which version is the newest after the merge of a key's records.
    ///
    /// Unless the backup `has_start_time`, a key without an object may have got its newest version during the run.
    pub(super) fn record_newest(&mut self, name: &Name, newest: &Newest, may_be_lost: bool, has_start_time: bool) {
        if self.object(name) != SavedObject::Absent {
            if let (Some(saved), Newest::Saved { content_id, is_added }) = (self.saved_version(name), newest)
                && saved.is_recorded
                && (*is_added || content_id.as_ref() != Some(&saved.content_id))
            {
                self.returned += u64::from(*is_added);
                self.keys.remove(name);
            }
        } else if !may_be_lost {
            match newest {
                Newest::Other { has_object: true } => self.add(name.clone(), None),
                Newest::Saved { content_id: Some(_), is_added } if *is_added || has_start_time => {
                    self.add(name.clone(), None);
                }
                _ => drop(self.keys.remove(name)),
            }
        }
    }
}
