//! Records every object that a client has made, and the history of the operations on objects.

use std::{borrow::Cow, ops::Range};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use star_core::{
    collections::Map,
    ids::Version,
    key::Key,
    object::{ChunkRange, ChunkRanges, Expiry, ObjectInfo, Run},
};

use super::clocks::{Clocks, true_ms};
use crate::{
    history::{Op, Record},
    invariants::FirstVersions,
};

/// The name in an object's metadata whose value is the number of its write.
pub(super) const WRITE_NUMBER: &str = "write";

/// The client that the history names for expiry.
const NOBODY: u32 = u32::MAX;

/// How often the clients of objects met each situation. Tests require them all, so that no check passes for lack of cases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectCounts {
    /// Uploads that were committed.
    pub uploads: u64,
    /// Uploads that their writers abandoned.
    pub abandoned: u64,
    /// Commits that were refused because chunks were gone.
    pub incomplete: u64,
    /// Reads that a server assembled from chunks.
    pub assembled: u64,
    /// Reads of chunks that were gone.
    pub replaced: u64,
    /// Objects whose deadlines were reached.
    pub due: u64,
    /// Writes that were refused for lack of space.
    pub no_space: u64,
    /// Increments that were acknowledged.
    pub increments: u64,
}

impl ObjectCounts {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.uploads += other.uploads;
        self.abandoned += other.abandoned;
        self.incomplete += other.incomplete;
        self.assembled += other.assembled;
        self.replaced += other.replaced;
        self.due += other.due;
        self.no_space += other.no_space;
        self.increments += other.increments;
    }
}

/// An object that a client has made. No two have the same content.
#[derive(Debug, Default)]
pub(super) struct Write {
    /// The index of its key.
    pub(super) key: usize,
    pub(super) content: String,
    /// Empty unless it is uploaded in chunks.
    pub(super) runs: Vec<Run>,
    /// Whether a plain SET writes it.
    pub(super) is_plain: bool,
    pub(super) expiry: Expiry,
    /// When its commit was first sent. `None` before that, and if it was certainly not applied.
    pub(super) called: Option<u64>,
    /// When its client learned of the commit.
    pub(super) acknowledged: Option<u64>,
    pub(super) version: Option<Version>,
    /// The deadline that a store or a response has shown.
    pub(super) deadline_ms: Option<u64>,
}

impl Write {
    /// Returns the parts of chunks that make up a range, with their bytes.
    pub(super) fn chunks(&self, range: Range<u64>) -> impl Iterator<Item = (ChunkRange, Bytes)> + use<> {
        let mut rest = Bytes::copy_from_slice(&self.content.as_bytes()[range.start as usize..]);
        ChunkRanges::new(self.runs.clone(), range).map(move |part| {
            let bytes = rest.split_to(part.range.len());
            (part, bytes)
        })
    }
}

pub(super) struct Ledger {
    pub(super) keys: Vec<Key>,
    pub(super) writes: Vec<Write>,
    pub(super) records: Vec<Record<'static>>,
    pub(super) counts: ObjectCounts,
    /// Whether a star may have lost acknowledged writes. Only the checks that need no history apply then.
    pub(super) has_lost: bool,
    /// Whether the run has feeds.
    pub(super) has_feeds: bool,
    pub(super) first_versions: FirstVersions,
    /// The time that was first seen of each version of a key, by the key's hash.
    times_ms: Map<(u64, Version), u64>,
}

impl Ledger {
    pub(super) fn new(keys: Vec<Key>) -> Self {
        let counts = ObjectCounts::default();
        Self {
            keys,
            writes: Vec::new(),
            records: Vec::new(),
            counts,
            has_lost: false,
            has_feeds: false,
            first_versions: FirstVersions::default(),
            times_ms: Map::default(),
        }
    }

    /// Checks that a version has a modification time, and the same in all stores and responses.
    pub(super) fn check_time(&mut self, key: &Key, version: Version, time_ms: Option<u64>) -> Result<(), String> {
        let time_ms = time_ms.ok_or_else(|| format!("replicas agree on times: version {version} of {key} has none"))?;
        let first_ms = *self.times_ms.entry((key.hash(), self.first_versions.get(key, version))).or_insert(time_ms);
        // After a loss, a version may be given again.
        if first_ms == time_ms || self.has_lost {
            return Ok(());
        }
        Err(format!("replicas agree on times: version {version} of {key} has {time_ms}, and had {first_ms}"))
    }

    /// Returns the record of an operation with an unknown outcome.
    pub(super) fn pending(&self, client: u32, op: Op, key: usize, call: u64) -> Record<'static> {
        let key = Cow::Owned(self.keys[key].as_str().to_owned());
        Record { client, op, key, value: None, version: None, if_version: None, call, ret: None, ok: false }
    }

    /// Checks an object's description against its write, and returns the number of that. `None` for a plain object.
    pub(super) fn identify(
        &mut self,
        key: &Key,
        info: &ObjectInfo,
        clocks: &Clocks,
        now: u64,
    ) -> Result<Option<usize>, String> {
        self.check_time(key, info.version, info.modified_ms)?;
        let Some(number) = info.attributes.metadata.get(WRITE_NUMBER) else { return Ok(None) };
        let number: usize = number.parse().map_err(|_| format!("{key} has metadata that no client wrote: {info:?}"))?;
        let write = &mut self.writes[number];
        if self.keys[write.key] != *key || write.content.len() as u64 != info.size {
            return Err(format!("{key} is described as {info:?}, but was written as {write:?}"));
        }
        let version = self.first_versions.get(key, info.version);
        let is_known = write.deadline_ms.is_some() && write.deadline_ms == info.expires_ms;
        if self.has_lost || (is_known && write.version == Some(version)) {
            return Ok(Some(number));
        }
        let call = write.called.ok_or_else(|| format!("{key} has write {number}, which was refused or never sent"))?;
        if *write.version.get_or_insert(version) != version {
            return Err(format!("exactly once: {key} has version {} of {write:?}", info.version));
        }
        let is_right = match (write.expiry, info.expires_ms) {
            (Expiry::AfterMs(ttl), Some(deadline)) => {
                let latest = clocks.tolerance_ms(call).map_or(u64::MAX, |tolerance| true_ms(now) + tolerance + ttl);
                (clocks.earliest_write_ms(call) + ttl..=latest).contains(&deadline)
            }
            (expiry, deadline) => expiry.deadline_ms(0) == deadline,
        };
        if !is_right || write.deadline_ms.is_some() {
            return Err(format!("a deadline follows from the lifetime: {key} has {:?} for {write:?}", info.expires_ms));
        }
        write.deadline_ms = info.expires_ms;
        Ok(Some(number))
    }

    /// Returns the history. Expiry is a delete of one version, which may take effect once a majority's clocks have reached the deadline.
    pub(super) fn take_history(&mut self, clocks: &Clocks) -> Vec<Record<'static>> {
        let mut records = std::mem::take(&mut self.records);
        for write in self.writes.iter().filter(|write| write.expiry != Expiry::Never) {
            // An object can expire within the turn of its commit, so that no check has seen its deadline or version.
            let due = |call| clocks.first_due(&self.keys[write.key], call, write.deadline_ms.unwrap_or(0));
            if let Some(call) = write.called.and_then(due) {
                records.push(Record { if_version: write.version, ..self.pending(NOBODY, Op::Delete, write.key, call) });
                self.counts.due += u64::from(write.deadline_ms.is_some());
            }
        }
        records
    }
}
