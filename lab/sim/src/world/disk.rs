//! A server's disk with its journal, byte by byte. What is written comes to rest with a sync, which takes time. A power failure
//! leaves what was synced, and of what was written after that any blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use star_core::{ids::StarId, store::Snapshot};
use star_objstore::journal::{Chain, read};

use super::settings::DiskBug;
use crate::random::Random;

/// So many bytes are on disk together or not at all.
const BLOCK: usize = 64;

/// So many batches may wait for the next sync.
const UNSYNCED_MAX: u32 = 5;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    bytes: Vec<u8>,
    /// What a power failure leaves for certain.
    synced: usize,
    chain: Chain,
    /// What was handed over and is not written yet, and the number of the last turn in it.
    waiting: Vec<u8>,
    waiting_for: Option<u64>,
    last_turn: u64,
    /// The last turn in the batch that is written and not synced.
    in_flight: Option<u64>,
    is_syncing: bool,
    /// So many batches were acknowledged since the last sync, where that may be.
    unsynced: u32,
    /// The machine has failed since, so the end may be missing, until the server has decided what comes of that: whether it has, in what
    /// waits, and in what is written.
    lacks_end: bool,
    settles: (bool, bool),
    /// It takes nothing any more.
    hangs: bool,
    files: Files,
    /// Snapshots that are being written, since their turns were synced; and those whose turns are not.
    coming: Vec<(Snapshot, usize)>,
    taken: Vec<Snapshot>,
    /// See [`Self::take_finished`].
    finished: Vec<StarId>,
    /// The last turn that is synced, and its batch.
    last_synced: Option<(u64, usize)>,
    /// A checkpoint whose turn is not synced yet.
    checkpoint: Option<(u64, Vec<u8>)>,
}

/// What a disk has beside the bytes of its log. Batches are counted from 0.
#[derive(Clone, Debug, Default)]
struct Files {
    /// The latest snapshot of each star, and the batch in which its turn is.
    snapshots: BTreeMap<StarId, (Snapshot, usize)>,
    /// The batches before this one are deleted.
    freed: usize,
    /// The first batch of the last run.
    run_begins: usize,
    /// The latest checkpoint, and the batch that it follows.
    checkpoint: Option<(usize, Vec<u8>)>,
    /// Batches that are permanently unreadable.
    lost: BTreeSet<usize>,
    /// Batches and snapshots that are unreadable until the operator puts them back.
    hidden: BTreeSet<usize>,
    hidden_snapshots: BTreeSet<StarId>,
}

impl Disk {
    /// Whether nothing was ever written.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Whether a start is certain to find everything that was acknowledged.
    pub(crate) fn is_sound(&self) -> bool {
        !self.lacks_end && self.files.lost.is_empty() && !self.hides_any()
    }

    /// Whether the last writes may be missing.
    pub(crate) fn lacks_end(&self) -> bool {
        self.lacks_end
    }

    /// The snapshots and the log that a start finds; `None` stands for lost batches.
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
        files.run_begins = found.records.len();
        let mut log = Vec::from_iter((freed > 0).then_some(None));
        for (number, records) in found.records.iter().enumerate().skip(freed) {
            if !files.lost.contains(&number) && !files.hidden.contains(&number) {
                log.push(Some(records.to_vec()));
            } else if bug == Some(DiskBug::DamageIgnored) {
                // Snapshots that belong behind the damage would show it.
                let (mut bytes, mut chain) = (Vec::new(), Chain::default());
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
        let (end, chain) = (found.end, found.chain);
        self.bytes.resize(end, 0);
        let (bytes, files) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.files));
        let lacks_end = self.lacks_end && bug != Some(DiskBug::MissingEndIgnored);
        *self = Self { bytes, synced: end, chain, files, lacks_end, ..Self::default() };
        (snapshots, log)
    }

    /// Takes a checkpoint. It counts once its turn is on disk as the last one of a batch.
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

    /// The stars whose requested snapshots have reached the disk.
    pub(crate) fn take_finished(&mut self) -> Vec<StarId> {
        std::mem::take(&mut self.finished)
    }

    /// Takes what turns have written, by their numbers, and snapshots that were taken in the last of them.
    pub(crate) fn write(&mut self, turns: Vec<(u64, Vec<u8>)>, snapshots: Vec<Snapshot>) {
        self.taken.extend(snapshots);
        for (number, records) in turns {
            self.waiting.extend(records);
            self.waiting_for = Some(number);
            self.last_turn = number;
        }
    }

    /// The server has decided what comes of a journal that lacked its end: that is in what was written last.
    pub(crate) fn settle(&mut self) {
        self.settles.0 = true;
        self.waiting_for.get_or_insert(self.last_turn);
    }

    /// Writes all that waits as one batch and begins to sync it, unless there is nothing, or a sync is under way.
    pub(crate) fn begin_sync(&mut self, bug: Option<DiskBug>) -> bool {
        if self.is_syncing || (self.hangs && bug != Some(DiskBug::FailedSyncBelieved)) {
            return false;
        }
        if self.in_flight.is_none() {
            self.in_flight = self.waiting_for.take();
            let records = std::mem::take(&mut self.waiting);
            // After a sync that failed its pages are gone, whatever later ones say.
            if self.in_flight.is_some() && !self.hangs {
                let batch = self.chain.number() as usize;
                self.coming.extend(self.taken.drain(..).map(|snapshot| (snapshot, batch)));
                self.chain.append(&records, BLOCK, &mut self.bytes);
                self.settles.1 |= std::mem::take(&mut self.settles.0);
            }
        }
        self.is_syncing = self.in_flight.is_some();
        self.is_syncing
    }

    /// The sync under way is done, or only the write if it may be `late`; up to which turn everything may be acknowledged.
    pub(crate) fn end_sync(&mut self, bug: Option<DiskBug>, late: bool) -> Option<u64> {
        self.is_syncing = false;
        if self.hangs && bug != Some(DiskBug::FailedSyncBelieved) {
            return None;
        }
        let is_awaited = self.coming.iter().any(|(snapshot, _)| snapshot.is_requested);
        self.unsynced = if late && !is_awaited && self.unsynced < UNSYNCED_MAX { self.unsynced + 1 } else { 0 };
        if !self.hangs && self.unsynced == 0 {
            self.lacks_end &= !std::mem::take(&mut self.settles.1);
            self.synced = self.bytes.len();
            let last = (self.chain.number() as usize).saturating_sub(1);
            self.last_synced = self.in_flight.map(|turn| (turn, last));
            self.store_checkpoint();
            // They were written at the same time; one by one they are whole. A requested one takes a sync more.
            if self.coming.first().is_some_and(|(snapshot, batch)| !snapshot.is_requested || *batch < last) {
                let (snapshot, batch) = self.coming.remove(0);
                self.finished.extend(snapshot.is_requested.then_some(snapshot.star));
                self.files.hidden_snapshots.remove(&snapshot.star);
                self.files.snapshots.insert(snapshot.star, (snapshot, batch));
            }
        }
        if is_awaited {
            self.waiting_for.get_or_insert(self.last_turn);
        }
        self.in_flight.take()
    }

    /// From now on it takes nothing. False if that is so already.
    pub(crate) fn hang(&mut self) -> bool {
        !std::mem::replace(&mut self.hangs, true)
    }

    /// It works again.
    pub(crate) fn recover(&mut self) {
        (self.hangs, self.is_syncing) = (false, false);
    }

    /// The power is gone. Of the batch that was being written each block may be there or not.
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

    /// The server ends in order: it waits for its disk.
    pub(crate) fn close(&mut self) {
        self.recover();
        while self.begin_sync(None) {
            self.end_sync(None, false);
        }
    }

    /// The server is killed. What it has written stays.
    pub(crate) fn close_abruptly(&mut self) {
        let (bytes, files) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.files));
        *self = Self { synced: bytes.len(), bytes, files, lacks_end: self.lacks_end, ..Self::default() };
    }

    /// The batches that a start would read.
    fn batches(&self) -> Range<usize> {
        self.files.freed
            ..read(&self.bytes[..self.synced], BLOCK, Chain::default()).map_or(0, |found| found.records.len())
    }

    /// One batch becomes permanently unreadable.
    pub(crate) fn corrupt(&mut self, random: &mut Random) {
        let batches = self.batches();
        if !batches.is_empty() {
            self.files.lost.insert(batches.start + random.below(batches.len() as u64) as usize);
        }
    }

    /// One batch, or all from some batch on, become unreadable until [`Self::reveal`]. False if there are none.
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

    /// A star's snapshot becomes unreadable until [`Self::reveal`]. False if there is none.
    pub(crate) fn hide_snapshot(&mut self, star: StarId) -> bool {
        self.files.snapshots.contains_key(&star) && self.files.hidden_snapshots.insert(star)
    }

    pub(crate) fn hides_any(&self) -> bool {
        !self.files.hidden.is_empty() || !self.files.hidden_snapshots.is_empty()
    }

    /// What was hidden can be read again.
    pub(crate) fn reveal(&mut self) {
        self.files.hidden.clear();
        self.files.hidden_snapshots.clear();
    }

    /// The last batches of the last run vanish without a trace, as if the directory was replaced by an older copy. False if none can.
    pub(crate) fn cut_short(&mut self, random: &mut Random) -> bool {
        let Ok(found) = read(&self.bytes, BLOCK, Chain::default()) else { return false };
        let needed = self.files.snapshots.values().map(|(_, batch)| *batch).fold(self.files.run_begins, usize::max) + 1;
        let spare = found.records.len().saturating_sub(needed).min(*random.pick(&[3, 30, 300]));
        if spare == 0 {
            return false;
        }
        let kept = &found.records[..found.records.len() - 1 - random.below(spare as u64) as usize];
        let (mut bytes, mut chain) = (Vec::new(), Chain::default());
        kept.iter().for_each(|records| chain.append(records, BLOCK, &mut bytes));
        (self.synced, self.bytes, self.files.checkpoint) = (bytes.len(), bytes, None);
        true
    }

    /// A copy of what is on it.
    pub(crate) fn backup(&self) -> Self {
        Self { bytes: self.bytes.clone(), synced: self.synced, files: self.files.clone(), ..Self::default() }
    }
}
