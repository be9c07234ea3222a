//! Simulates a server's disk and the journal (write-ahead log and snapshots) on it, byte by byte, with crashes and corruption.
//!
//! Written data becomes durable with a sync, which takes time. A power failure keeps what was synced, and an arbitrary subset of the
//! blocks that were written later.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use star_core::{ids::StarId, store::Snapshot};
use star_journal::{Chain, read};

use super::settings::DiskBug;
use crate::random::Random;

/// The size of a block in bytes. A block is written atomically.
const BLOCK: usize = 64;

/// The maximum number of acknowledged batches that wait for the next sync.
const UNSYNCED_MAX: u32 = 5;

/// A simulated disk with one server's journal.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    bytes: Vec<u8>,
    /// The number of bytes that are certain to survive a power failure.
    synced: usize,
    chain: Chain,
    /// The records that are queued but not yet written, and the number of their last turn.
    queued: Vec<u8>,
    queued_turn: Option<u64>,
    last_turn: u64,
    /// The last turn in the batch that is written and not synced.
    in_flight: Option<u64>,
    is_syncing: bool,
    /// The number of batches acknowledged since the last sync, with `sync = "soon"`.
    unsynced: u32,
    /// Whether the tail of the log may be missing after a power failure. Cleared once the server's decision about that is synced.
    lacks_end: bool,
    /// Whether the server's decision about the missing tail is in the queued records, and whether it is in the written ones.
    tail_resolved: (bool, bool),
    /// Whether the disk has stopped completing writes.
    hangs: bool,
    files: Files,
    /// The snapshots that are being written, each with the batch of its turn; and those whose turns are not written yet.
    snapshots_in_flight: Vec<(Snapshot, usize)>,
    queued_snapshots: Vec<Snapshot>,
    /// The stars whose requested snapshots have reached the disk, until [`Self::take_finished`].
    finished: Vec<StarId>,
    /// The last turn that is synced, and its batch.
    last_synced: Option<(u64, usize)>,
    /// A checkpoint whose turn is not synced yet.
    checkpoint: Option<(u64, Vec<u8>)>,
}

/// A part of each snapshot on a disk that is unreadable.
#[derive(Clone, Copy, Debug)]
pub struct Hole {
    /// The index of the first lost object, modulo the number of objects.
    pub first: usize,
    /// The number of lost objects.
    pub objects: usize,
    /// Whether the state is lost too.
    pub covers_state: bool,
    /// Whether the snapshot marks the objects that its scan has copied.
    pub has_marks: bool,
}

/// A snapshot with a hole.
#[derive(Clone, Debug)]
pub struct DamagedSnapshot {
    /// The snapshot as it was written.
    pub snapshot: Snapshot,
    /// What is unreadable.
    pub hole: Hole,
    /// Whether the log has no gaps.
    pub is_in_log: bool,
}

/// A disk's state apart from the bytes of its log. Batches are numbered from 0.
#[derive(Clone, Debug, Default)]
struct Files {
    /// The latest snapshot of each star, and the batch in which its turn is.
    snapshots: BTreeMap<StarId, (Snapshot, usize)>,
    /// The batches before this one are deleted.
    freed: usize,
    /// The first batch of the latest incarnation.
    incarnation_start: usize,
    /// The latest checkpoint, and the batch that it follows.
    checkpoint: Option<(usize, Vec<u8>)>,
    /// Batches that are permanently unreadable.
    lost: BTreeSet<usize>,
    /// Batches and snapshots that are unreadable until the operator puts them back.
    hidden: BTreeSet<usize>,
    hidden_snapshots: BTreeSet<StarId>,
    /// If this is set, the rest of each hidden snapshot is readable.
    hole: Option<Hole>,
}

impl Disk {
    /// Returns whether nothing was ever written.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns whether a restart is certain to find everything that was acknowledged.
    pub(crate) fn is_intact(&self) -> bool {
        !self.lacks_end && self.files.lost.is_empty() && !self.hides_any()
    }

    /// Returns whether the last writes may be missing.
    pub(crate) fn lacks_end(&self) -> bool {
        self.lacks_end
    }

    /// Returns the snapshots and the log that a starting server finds; `None` stands for lost batches.
    pub(crate) fn open(&mut self, bug: Option<DiskBug>, stars: u16) -> (Vec<Snapshot>, Vec<Option<Vec<u8>>>) {
        let found = read(&self.bytes, BLOCK, Chain::default())
            .or_else(|torn| read(&self.bytes[..torn.at], BLOCK, Chain::default()))
            .expect("the batches before the first torn one");
        let files = &mut self.files;
        let is_readable = |star: &StarId| !files.hidden_snapshots.contains(star);
        let readable: Vec<_> =
            files.snapshots.iter().filter(|(star, _)| is_readable(star)).map(|(_, one)| one).collect();
        if readable.len() == usize::from(stars) {
            files.freed = readable.iter().map(|(_, batch)| *batch).min().unwrap_or_default();
        }
        let snapshots = readable.iter().map(|(snapshot, _)| snapshot.clone()).collect();
        let freed = files.freed;
        files.lost.retain(|batch| *batch >= freed);
        files.hidden.retain(|batch| *batch >= freed);
        files.incarnation_start = found.records.len();
        let mut log = Vec::from_iter((freed > 0).then_some(None));
        for (number, records) in found.records.iter().enumerate().skip(freed) {
            if !files.lost.contains(&number) && !files.hidden.contains(&number) {
                log.push(Some(records.to_vec()));
            } else if bug == Some(DiskBug::DamageIgnored) {
                // Drop the snapshots too: those taken after the damaged batch would reveal the damage.
                let mut bytes = Vec::new();
                let mut chain = Chain::default();
                found.records[..number].iter().for_each(|records| chain.append(records, BLOCK, &mut bytes));
                *self = Self { bytes, ..Self::default() };
                return self.open(None, stars);
            } else {
                log.push(None);
                log.extend(
                    files.checkpoint.iter().filter(|(batch, _)| *batch == number).map(|(_, one)| Some(one.clone())),
                );
            }
        }
        let end = found.end;
        let chain = found.chain;
        self.bytes.resize(end, 0);
        let bytes = std::mem::take(&mut self.bytes);
        let files = std::mem::take(&mut self.files);
        let lacks_end = self.lacks_end && bug != Some(DiskBug::MissingEndIgnored);
        *self = Self { bytes, synced: end, chain, files, lacks_end, ..Self::default() };
        (snapshots, log)
    }

    /// Queues a checkpoint. It takes effect once its turn is on disk as the last turn of a batch.
    pub(crate) fn checkpoint(&mut self, turn: u64, records: Vec<u8>) {
        self.checkpoint = Some((turn, records));
        self.store_checkpoint();
    }

    fn store_checkpoint(&mut self) {
        if let Some((turn, batch)) = self.last_synced
            && let Some((_, records)) = self.checkpoint.take_if(|(of, _)| *of == turn)
        {
            self.files.checkpoint = Some((batch, records));
        }
    }

    /// Returns and clears the stars whose requested snapshots have reached the disk.
    pub(crate) fn take_finished(&mut self) -> Vec<StarId> {
        std::mem::take(&mut self.finished)
    }

    /// Queues the records of numbered turns, and the snapshots that were taken in the last of them.
    pub(crate) fn write(&mut self, turns: Vec<(u64, Vec<u8>)>, snapshots: Vec<Snapshot>) {
        self.queued_snapshots.extend(snapshots);
        for (number, records) in turns {
            self.queued.extend(records);
            self.queued_turn = Some(number);
            self.last_turn = number;
        }
    }

    /// Records that the records queued last contain the server's decision about a missing log tail.
    pub(crate) fn resolve_missing_tail(&mut self) {
        self.tail_resolved.0 = true;
        self.queued_turn.get_or_insert(self.last_turn);
    }

    /// Writes the queued records as one batch and starts to sync it. Returns false if there is nothing to sync, if a sync is already in
    /// flight, or if the disk hangs.
    pub(crate) fn begin_sync(&mut self, bug: Option<DiskBug>) -> bool {
        if self.is_syncing || (self.hangs && bug != Some(DiskBug::FailedSyncBelieved)) {
            return false;
        }
        if self.in_flight.is_none() {
            self.in_flight = self.queued_turn.take();
            let records = std::mem::take(&mut self.queued);
            // The pages of a failed sync are lost, even if later syncs report success.
            if self.in_flight.is_some() && !self.hangs {
                let batch = self.chain.number() as usize;
                self.snapshots_in_flight.extend(self.queued_snapshots.drain(..).map(|snapshot| (snapshot, batch)));
                self.chain.append(&records, BLOCK, &mut self.bytes);
                self.tail_resolved.1 |= std::mem::take(&mut self.tail_resolved.0);
            }
        }
        self.is_syncing = self.in_flight.is_some();
        self.is_syncing
    }

    /// Completes the sync in flight, or possibly only its write if `ack_before_sync`. Returns the last turn that may be acknowledged.
    pub(crate) fn end_sync(&mut self, bug: Option<DiskBug>, ack_before_sync: bool) -> Option<u64> {
        self.is_syncing = false;
        if self.hangs && bug != Some(DiskBug::FailedSyncBelieved) {
            return None;
        }
        let is_awaited = self.snapshots_in_flight.iter().any(|(snapshot, _)| snapshot.is_requested);
        self.unsynced =
            if ack_before_sync && !is_awaited && self.unsynced < UNSYNCED_MAX { self.unsynced + 1 } else { 0 };
        if !self.hangs && self.unsynced == 0 {
            self.lacks_end &= !std::mem::take(&mut self.tail_resolved.1);
            self.synced = self.bytes.len();
            let last = (self.chain.number() as usize).saturating_sub(1);
            self.last_synced = self.in_flight.map(|turn| (turn, last));
            self.store_checkpoint();
            // Snapshots are written concurrently and complete one at a time. A requested snapshot takes one more sync.
            if self.snapshots_in_flight.first().is_some_and(|(snapshot, batch)| !snapshot.is_requested || *batch < last)
            {
                let (snapshot, batch) = self.snapshots_in_flight.remove(0);
                self.finished.extend(snapshot.is_requested.then_some(snapshot.star));
                self.files.hidden_snapshots.remove(&snapshot.star);
                self.files.snapshots.insert(snapshot.star, (snapshot, batch));
            }
        }
        if is_awaited {
            self.queued_turn.get_or_insert(self.last_turn);
        }
        self.in_flight.take()
    }

    /// Makes the disk hang. Returns false if it already hangs.
    pub(crate) fn hang(&mut self) -> bool {
        !std::mem::replace(&mut self.hangs, true)
    }

    /// Ends a hang.
    pub(crate) fn recover(&mut self) {
        self.hangs = false;
        self.is_syncing = false;
    }

    /// Simulates a power failure. Each unsynced block may or may not survive.
    pub(crate) fn lose_power(&mut self, random: &mut Random, syncs_soon: bool) {
        if self.hangs || random.chance(300_000) {
            self.bytes.truncate(self.synced);
        } else if random.chance(500_000) {
            for block in self.bytes[self.synced..].chunks_mut(BLOCK) {
                if random.chance(500_000) {
                    block.fill(0);
                }
            }
        }
        let bytes = std::mem::take(&mut self.bytes);
        let lacks_end = syncs_soon && !bytes.is_empty();
        *self =
            Self { bytes, synced: self.synced, files: std::mem::take(&mut self.files), lacks_end, ..Self::default() };
    }

    /// Simulates a graceful shutdown, which syncs everything.
    pub(crate) fn close(&mut self) {
        self.recover();
        while self.begin_sync(None) {
            self.end_sync(None, false);
        }
    }

    /// Simulates a kill of the process: written data survives, queued data does not.
    pub(crate) fn close_abruptly(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        let files = std::mem::take(&mut self.files);
        *self = Self { synced: bytes.len(), bytes, files, lacks_end: self.lacks_end, ..Self::default() };
    }

    /// Returns the batches that a starting server would read.
    fn batches(&self) -> Range<usize> {
        self.files.freed
            ..read(&self.bytes[..self.synced], BLOCK, Chain::default()).map_or(0, |found| found.records.len())
    }

    /// Makes one batch permanently unreadable.
    pub(crate) fn corrupt(&mut self, random: &mut Random) {
        let batches = self.batches();
        if !batches.is_empty() {
            self.files.lost.insert(batches.start + random.below(batches.len() as u64) as usize);
        }
    }

    /// Makes one or more consecutive batches unreadable until [`Self::reveal`]. Returns false if there are none.
    pub(crate) fn hide_batches(&mut self, random: &mut Random) -> bool {
        let batches = self.batches();
        if batches.is_empty() {
            return false;
        }
        // Mostly a recent one, which no snapshot has replaced.
        let recent = batches.len().min(*random.pick(&[3, 30, 30, usize::MAX]));
        let first = batches.end - 1 - random.below(recent as u64) as usize;
        let count = *random.pick(&[1, 1, 1, 1, 3, batches.len()]);
        self.files.hidden.extend((first..batches.end).take(count));
        true
    }

    /// Makes a star's snapshot unreadable until [`Self::reveal`]. Returns false if it has no readable snapshot.
    pub(crate) fn hide_snapshot(&mut self, star: StarId) -> bool {
        self.files.snapshots.contains_key(&star) && self.files.hidden_snapshots.insert(star)
    }

    /// Frees the log that the snapshots have replaced, and makes a part of each unreadable until [`Self::reveal`]. Returns false if some
    /// star has no snapshot.
    pub(crate) fn punch_snapshots(&mut self, stars: u16, hole: Hole) -> bool {
        let files = &mut self.files;
        let has_all = files.snapshots.len() == usize::from(stars);
        if has_all {
            files.freed = files.snapshots.values().map(|(_, batch)| *batch).min().unwrap_or_default();
            files.hidden_snapshots.extend(files.snapshots.keys());
            files.hole = Some(hole);
        }
        has_all
    }

    /// Returns the snapshots that have a hole.
    pub(crate) fn damaged_snapshots(&self) -> Vec<DamagedSnapshot> {
        let Files { snapshots, hidden_snapshots, hole, lost, hidden, .. } = &self.files;
        let is_in_log = lost.is_empty() && hidden.is_empty();
        let damaged =
            |star| Some(DamagedSnapshot { snapshot: snapshots.get(star)?.0.clone(), hole: (*hole)?, is_in_log });
        hidden_snapshots.iter().filter_map(damaged).collect()
    }

    pub(crate) fn hides_any(&self) -> bool {
        !self.files.hidden.is_empty() || !self.files.hidden_snapshots.is_empty()
    }

    /// Makes the hidden batches and snapshots readable again.
    pub(crate) fn reveal(&mut self) {
        self.files.hidden.clear();
        self.files.hidden_snapshots.clear();
        self.files.hole = None;
    }

    /// Removes the last batches of the latest incarnation without a trace, as if the directory was replaced by an older copy. Returns
    /// false if no batch can be removed.
    pub(crate) fn truncate_tail(&mut self, random: &mut Random) -> bool {
        let Ok(found) = read(&self.bytes, BLOCK, Chain::default()) else { return false };
        let needed =
            self.files.snapshots.values().map(|(_, batch)| *batch).fold(self.files.incarnation_start, usize::max) + 1;
        let spare = found.records.len().saturating_sub(needed).min(*random.pick(&[3, 30, 300]));
        if spare == 0 {
            return false;
        }
        let kept = &found.records[..found.records.len() - 1 - random.below(spare as u64) as usize];
        let mut bytes = Vec::new();
        let mut chain = Chain::default();
        kept.iter().for_each(|records| chain.append(records, BLOCK, &mut bytes));
        self.synced = bytes.len();
        self.bytes = bytes;
        self.files.checkpoint = None;
        true
    }

    /// Returns a copy of the disk's contents.
    pub(crate) fn backup(&self) -> Self {
        Self { bytes: self.bytes.clone(), synced: self.synced, files: self.files.clone(), ..Self::default() }
    }
}
