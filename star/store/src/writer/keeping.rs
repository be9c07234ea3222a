//! A store whose server keeps a journal: it restores the snapshots, and passes the server's records on.

use std::{collections::BTreeSet, sync::Arc, thread, time::Duration};

use compact_str::CompactString;
use star_core::{
    Clock, Key, Time, Version,
    store::{Encoding, JournalUsage, NoSpace, Store},
};
use tracing::warn;

use super::{
    MappedStore,
    snapshots::{TAKEN_PER_WRITTEN, Taking},
};
use crate::journal::{Body, Engine, Entry, Event, Journal, JournalError};
use crate::{checksum, index::Slot};

/// So many objects are put into the store together.
const AHEAD: usize = 16;

/// Space is reclaimed early when no more than this is free beside the journal's reserve.
const LOW_MARGIN_BYTES: u64 = 64 << 20;

/// How an object came in, and its version.
type Told = (Encoding, Version);

/// The journal of a store's server.
pub(super) struct Keeping {
    /// Makes the server end another turn soon, also if it is idle.
    pub(super) request_turn: Box<dyn Fn() + Send + Sync>,
    pub(super) threads: Engine,
    pub(super) last_turn: u64,
    /// Other servers keep no journal, so this one counts for nothing either: the store has the objects.
    pub(super) is_idle: bool,
    /// So many bytes of the snapshot are to be taken.
    pub(super) owed_bytes: u64,
    pub(super) taking: Option<Taking>,
    /// The files with the values that the last snapshot names, which may still be written.
    pub(super) named: BTreeSet<u32>,
}

impl Keeping {
    pub(super) fn trouble(&self) -> Option<Time> {
        if self.is_idle { None } else { self.threads.trouble() }
    }

    pub(super) fn has_room(&self) -> bool {
        self.is_idle || self.threads.has_room()
    }
}

impl MappedStore {
    /// Puts the objects of a journal's snapshots into this store, which is empty.
    pub fn restore(&mut self, journal: &Journal) -> Result<(), JournalError> {
        self.have_values(journal.values(), journal.options());
        self.index.make_ready_for(&*self.memory, journal.count());
        let mut files = vec![BTreeSet::new(); self.keys.len()];
        let mut keys = vec![BTreeSet::new(); self.keys.len()];
        thread::scope(|scope| {
            let mut sorting = Vec::new();
            for (star, entries) in journal.objects() {
                // More stars than the cluster has are refused with the log.
                let Some(files) = files.get_mut(usize::from(star.0)) else { break };
                let names = self.restore_star(journal, entries, files)?;
                self.objects += names.len() as u64;
                // Made at once from names that are nearly in order, which takes much less time than one by one.
                sorting.push((star, scope.spawn(|| BTreeSet::from_iter(names))));
            }
            for (star, names) in sorting {
                keys[usize::from(star.0)] = names.join().expect("sorting does not fail");
            }
            Ok(())
        })?;
        (self.named, self.keys) = (files, keys);
        let values = self.cold.faults.damaged_count();
        if values > 0 {
            warn!(values, "value files are missing or too short. Their values are fetched from other servers");
        }
        Ok(())
    }

    /// Puts in the objects of one star. Returns their names, and notes the files that have values of them.
    fn restore_star<'j>(
        &mut self,
        journal: &Journal,
        mut entries: impl Iterator<Item = Result<Entry<'j>, JournalError>>,
        files: &mut BTreeSet<u32>,
    ) -> Result<Vec<CompactString>, JournalError> {
        let (mut names, lengths) = (Vec::new(), journal.values().lengths());
        loop {
            let some = entries.by_ref().take(AHEAD).collect::<Result<Vec<_>, _>>()?;
            if some.is_empty() {
                return Ok(names);
            }
            // To come to the buckets takes longer than all else that is done for a small object.
            some.iter().for_each(|entry| self.index.table.prefetch(&self.memory, entry.key.hash()));
            for Entry { key, encoding, version, body } in some {
                names.push(CompactString::new(key.as_str()));
                let restored = match body {
                    Body::Here(value) => self.insert_whole(&key, (encoding, version), value),
                    Body::Stored(stored) => {
                        files.insert(stored.spot.file);
                        let is_missing = lengths.get(&stored.spot.file).is_none_or(|end| stored.end(key.len()) > *end);
                        self.insert_away(&key, (encoding, version), stored, is_missing)
                    }
                };
                restored.map_err(|_| journal.no_room(self.usage().capacity_bytes))?;
            }
        }
    }

    /// Adds an object under a key that has none; its name is still to be noted.
    fn insert_whole(&mut self, key: &Key, (encoding, version): Told, value: &[u8]) -> Result<(), NoSpace> {
        if !self.has_entry_for(key) {
            return Err(self.no_space(value.len()));
        }
        let block = self.new_block(key, encoding, value.len())?;
        self.memory.write(block.value_at(), value);
        block.seal(&self.memory, version, key.hash(), checksum::of_value(value));
        self.insert(key, Slot::new(key.hash(), block.at, true, false));
        self.cold.published(block);
        Ok(())
    }

    /// From now on what the server writes down goes to this journal. `tell` hears of what happens there, on another thread.
    pub fn keep_journal(
        &mut self,
        journal: Journal,
        tell: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<(), JournalError> {
        self.end_rebuild();
        let (options, tell) = (journal.options().clone(), Arc::new(tell));
        let told = Arc::clone(&tell);
        let threads = journal.start(self.geometry.stars, std::mem::take(&mut self.named), move |event| told(event))?;
        self.suspended.iter().for_each(|star| threads.suspend_snapshots(*star));
        self.requested.iter().for_each(|star| threads.request_snapshot(*star));
        self.start_background_io(threads.io_pool(), &options);
        let request_turn = Box::new(move || tell(Event::Kept));
        let is_idle = threads.is_incomplete();
        if is_idle {
            self.count_large();
        }
        self.keeping = Some(Keeping {
            request_turn,
            threads,
            last_turn: 0,
            is_idle,
            owed_bytes: 0,
            taking: None,
            named: BTreeSet::new(),
        });
        Ok(())
    }

    /// Waits until everything that was written down is on disk. False if that takes too long.
    pub fn wait_for_journal(&self, patience: Duration) -> bool {
        self.keeping.as_ref().is_none_or(|keeping| keeping.threads.wait_for(keeping.last_turn, patience))
    }

    /// Whether everything in this store is in a journal as well, so that it can be made again.
    pub fn is_in_journal(&self) -> bool {
        self.keeping.as_ref().is_some_and(|keeping| !keeping.threads.is_incomplete())
    }

    /// Whether the journal is what a start goes on from.
    pub(super) fn is_kept_by_journal(&self) -> bool {
        self.keeping.as_ref().is_some_and(|keeping| !keeping.is_idle && !keeping.threads.is_incomplete())
    }

    /// Which of these files with values no snapshot names, also none that is being taken or written.
    pub(super) fn unnamed_values(&self, files: impl Iterator<Item = u32>) -> Vec<u32> {
        let Some(Keeping { threads, taking, named, .. }) = &self.keeping else { return Vec::new() };
        let is_named = |file: &u32| named.contains(file) || taking.iter().any(|taking| taking.values.contains(file));
        threads.unnamed(files.filter(|file| !is_named(file)))
    }

    pub(super) fn write_down(&mut self, turn: u64, records: &mut Vec<u8>, count: usize) {
        if let Some(keeping) = self.keeping.as_mut().filter(|keeping| !keeping.is_idle) {
            keeping.owed_bytes = keeping.owed_bytes.saturating_add(records.len() as u64 * TAKEN_PER_WRITTEN);
            keeping.last_turn = turn;
            keeping.threads.write(turn, records, count);
        }
        records.clear();
    }

    pub(super) fn write_checkpoint(&self, turn: u64, records: &[u8]) {
        if let Some(keeping) = self.keeping.as_ref().filter(|keeping| !keeping.is_idle) {
            keeping.threads.checkpoint(turn, records);
        }
    }

    /// Makes the server end another turn soon, so that background work continues on an idle server.
    pub(super) fn request_turn(&self) {
        if let Some(keeping) = &self.keeping {
            (keeping.request_turn)();
        }
    }

    /// Whether the disk is nearly full, or close to that. Space is then reclaimed as early as possible.
    pub(super) fn is_disk_low(&self) -> bool {
        self.keeping.as_ref().is_some_and(|keeping| keeping.threads.is_low(self.cold.disk_free_bytes, LOW_MARGIN_BYTES))
    }

    /// The journal's usage, with the state of the values.
    pub(super) fn usage_of_journal(&self) -> Option<JournalUsage> {
        let mut usage = self.keeping.as_ref()?.threads.usage();
        let (faults, scrubber) = (&self.cold.faults, &self.cold.scrubber);
        usage.damaged_values = faults.damaged_count();
        usage.repairs += faults.repairs;
        usage.scrub_passes = usage.scrub_passes.min(scrubber.passes);
        let age = scrubber.last_pass.filter(|_| usage.scrub_passes > 0).map(|end| Clock.now().since(end).as_secs());
        usage.scrub_age_s = age.map_or(0, |age| age.max(usage.scrub_age_s));
        Some(usage)
    }

    pub(super) fn kept_turn(&self) -> u64 {
        self.keeping.as_ref().map_or(0, |keeping| if keeping.is_idle { u64::MAX } else { keeping.threads.kept() })
    }

    pub(super) fn settle(&self) {
        if let Some(keeping) = &self.keeping {
            keeping.threads.settle();
        }
    }

    /// From now on the journal counts, or the store itself does.
    pub(super) fn now_relies_on_journal(&mut self, relies: bool) {
        if self.keeping.as_ref().is_none_or(|keeping| keeping.is_idle != relies) {
            return;
        }
        if !relies && !self.has_all_in_memory() {
            // The journal stays what a start goes on from: it has more than there is room for here.
            return;
        }
        let Some(keeping) = &mut self.keeping else { return };
        if !relies {
            keeping.taking = None;
            keeping.threads.forget();
        }
        keeping.is_idle = !relies;
    }
}
