//! Finds the values whose copy on disk is lost or damaged, and repairs them from memory, from other files, or with another server's copy.

use std::collections::BTreeSet;

use star_core::{
    Clock, Key, StarId, Version,
    store::{Modified, NoSpace, Object, Repair, StoredEncoding, Summary, ValueFault},
};
use star_journal::{Record, Stored, VALUE_BYTES_MIN, ValueRead};
use tracing::info;

use super::{
    MappedStore, is_dirty,
    tiering::{
        damaged_values::marks_max,
        walk::{Reach, Step},
    },
};
use crate::block::Block;

/// The most keys that one turn visits to find the values of lost files.
const KEYS_PER_TURN: usize = 2048;

impl MappedStore {
    /// Handles a damaged disk copy: it is rewritten if the value is in memory, and marked otherwise.
    pub(super) fn found_damaged(&mut self, key: &Key, block: Block) {
        if self.tiering.faults.is_damaged(key) {
            return;
        }
        if !block.is_evicted() {
            // Without a disk copy the value is not evicted, so nothing is lost if the new one cannot be written yet.
            self.forget_copy(block);
            self.store_value(block, false);
            return self.count_repair(key);
        }
        self.tiering.mark_damaged(key, self.location_of(block));
        let version = block.version(&self.memory);
        if let Some(value) = self.tiering.fetch_cache.get(key, version).map(<[u8]>::to_vec) {
            self.repair_value(key, version, &value);
        }
    }

    /// Handles the value files that another program has removed, replaced or truncated, and those of a failed disk.
    #[inline]
    pub(super) fn handle_lost_files(&mut self) {
        if let Some(files) = self.tiering.copies.files().filter(|files| files.has_lost()) {
            self.found_lost(&files.take_lost().into_iter().collect());
        }
    }

    #[cold]
    fn found_lost(&mut self, files: &BTreeSet<u32>) {
        let offsets = self.tiering.copies.close_lost(files).into_iter();
        let blocks: Vec<Block> = offsets.filter_map(|at| Block::read(&self.memory, &self.geometry, at)).collect();
        blocks.iter().for_each(|block| self.forget_copy(*block));
        self.tiering.on_files_lost(files, blocks.len() as u64, self.geometry.stars);
    }

    /// Visits some more keys. It marks the resident ones with lost values, and counts the cold ones.
    #[inline]
    pub(super) fn continue_census(&mut self) {
        // Without an index, all lost values get marks at once.
        if !self.tiering.faults.census.is_counting() || self.cold.is_unused() {
            return;
        }
        for _ in 0..KEYS_PER_TURN {
            match self.tiering.faults.census.next(&self.keys, &self.cold) {
                Step::Resident(key) => self.mark_if_lost(&key),
                Step::Cold(key, record) if self.tiering.is_lost(&key, &record) => {
                    self.tiering.faults.census.adjust(key.star(self.geometry.stars), &key, 1);
                }
                Step::Cold(..) => {}
                Step::Pending | Step::End => return,
            }
        }
        self.request_turn();
    }

    /// Marks some more evicted values whose files are gone. It reads nothing, so no other work delays it.
    #[inline]
    pub(super) fn continue_marking(&mut self) {
        let is_paused = |store: &Self| {
            let is_full = store.tiering.faults.is_full(marks_max(store.index.entries_limit())) || store.awaits_flush();
            is_full && !store.cold.is_unused()
        };
        if !self.tiering.faults.is_marking() {
            return;
        }
        if is_paused(self) {
            return self.evict_stalled_marks();
        }
        let Some(mut walk) = self.tiering.faults.take_marking() else { return };
        let mut has_missed = false;
        for _ in 0..KEYS_PER_TURN {
            let key = match walk.next(&self.keys, &self.cold, Reach::Values) {
                Step::Resident(key) => key,
                Step::Cold(key, record) => {
                    // Loading marks it.
                    has_missed = self.tiering.is_lost(&key, &record) && !self.load_key(&key, &record);
                    if has_missed || is_paused(self) {
                        break;
                    }
                    continue;
                }
                Step::Pending => return self.tiering.faults.resume_marking(walk),
                Step::End => return self.tiering.faults.end_marking(),
            };
            self.mark_if_lost(&key);
        }
        if has_missed {
            return self.tiering.faults.restart_marking();
        }
        self.tiering.faults.resume_marking(walk);
        self.request_turn();
    }

    #[cold]
    fn evict_stalled_marks(&mut self) {
        for key in self.tiering.release_stalled_marks(Clock.now(), marks_max(self.index.entries_limit())) {
            if let Some((.., stub)) = self.find(&key).filter(|(.., block)| block.is_evicted()) {
                self.evict_key(stub, None);
            }
        }
        self.tiering.faults.end_release();
    }

    /// Marks a resident key if its value is evicted, and its file is gone or too short.
    fn mark_if_lost(&mut self, key: &Key) {
        let Some((block, stored)) = self.disk_copy(key).filter(|(block, _)| block.is_evicted()) else { return };
        if self.tiering.copies.is_written(stored.spot) && !self.tiering.copies.has_record(key, stored) {
            self.found_damaged(key, block);
        }
    }

    fn count_repair(&mut self, key: &Key) {
        self.tiering.faults.count_repair(key.star(self.geometry.stars));
    }

    /// Handles the result of a search, or starts the next one.
    pub(super) fn search_values(&mut self) {
        let Some(io_pool) = self.tiering.copies.io_pool() else { return };
        if self.tiering.search.is_running() {
            let Some(results) = io_pool.take_searched() else { return };
            self.tiering.search.end();
            for read in &results {
                let value = read.value.as_deref().unwrap_or_default();
                if !self.repair_value(&read.key, read.version, value) && read.stored.spot.file > 0 {
                    self.set_found_location(read);
                }
            }
            if self.tiering.search.is_pending() {
                self.request_turn();
            }
            return;
        }
        let request = |key: &Key| {
            let (block, stored) = self.disk_copy(key).filter(|_| self.tiering.faults.is_damaged(key))?;
            Some(self.read_of(key.clone(), block, stored))
        };
        let (wanted, search) = self.tiering.search.next(request);
        self.tiering.search = search;
        if !wanted.is_empty() {
            io_pool.search(wanted);
        }
    }

    /// Gives an object the location at which its value was found, unless it has changed meanwhile.
    fn set_found_location(&mut self, ValueRead { key, version, stored, .. }: &ValueRead) {
        let before = Stored::without_bytes(stored.value_bytes, stored.digest);
        let Some(block) = self.block_of_read(key, *version, before).filter(|block| block.is_evicted()) else { return };
        self.memory.write(block.value_at(), &stored.to_bytes());
        self.tiering.copies.remove_live(before, key.len());
        self.tiering.copies.add_live(*stored, key.len());
        self.record_relocation(block);
        self.tiering.faults.found_intact(key);
        self.count_repair(key);
    }
}

impl Repair for MappedStore {
    fn summary(&self, key: &Key) -> Option<Summary> {
        let resident = self.find(key).and_then(|(_, slot, block)| self.summary_of(key, slot, block));
        resident.or_else(|| self.cold.cold_record(key).map(Record::summary))
    }

    fn value_fault(&self, key: &Key) -> Option<ValueFault> {
        self.tiering.faults.of(key)
    }

    fn is_searching_for(&self, key: &Key) -> bool {
        self.tiering.search.contains(key) && self.tiering.faults.is_damaged(key)
    }

    fn damaged_keys(&self, after: Option<&Key>, count: usize) -> Vec<Key> {
        self.tiering.faults.damaged_keys(after, count)
    }

    fn repair_value(&mut self, key: &Key, version: Version, value: &[u8]) -> bool {
        let Some((block, stored)) = self.disk_copy(key).filter(|_| self.tiering.faults.is_damaged(key)) else {
            return false;
        };
        let digest = Object { value, encoding: block.told_encoding(), version }.digest();
        if (block.version(&self.memory), stored.value_bytes as usize, stored.digest) != (version, value.len(), digest) {
            return false;
        }
        if value.len() >= VALUE_BYTES_MIN && self.can_evict() && self.rewrite_evicted(key, block, value) {
            self.tiering.fetch_cache.put(key, version, value.to_vec());
        } else {
            let Some(loaded) = self.load(key, value) else { return false };
            self.forget_copy(loaded);
        }
        self.tiering.faults.found_intact(key);
        self.count_repair(key);
        self.request_turn();
        if self.tiering.faults.damaged_count() == 0 {
            info!(repairs = self.tiering.faults.repairs, "all damaged values are repaired");
        }
        true
    }

    fn publish_damaged(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        summary: Summary,
        trailer: &[u8],
    ) -> Result<(), NoSpace> {
        self.load_now(key);
        if self.find(key).is_some_and(|(_, slot, block)| self.summary_of(key, slot, block) == Some(summary)) {
            // This store has the same object, and its copy may be the last intact one.
            return Ok(());
        }
        let value_bytes = u32::try_from(summary.value_bytes).map_err(|_| self.no_space(summary.value_bytes))?;
        let stored = Stored::without_bytes(value_bytes, summary.digest);
        let (modified, trailer) = Modified::split_trailer(encoding, trailer);
        let block = self.new_stub(key, encoding, trailer.len())?;
        self.before_change(key);
        let is_changing = self.find(key).is_some_and(|(_, slot, block)| is_dirty(slot, block));
        self.publish_stub(key, block, (summary.version, modified), (stored, trailer), is_changing);
        self.tiering.mark_damaged(key, stored);
        Ok(())
    }

    fn accepts_repairs(&self) -> bool {
        !self.tiering.copies.is_behind() && !self.awaits_flush()
    }

    fn verify_star(&mut self, star: StarId, bytes_per_second: u64) -> bool {
        self.request_verification(star, bytes_per_second)
    }

    fn forget_verification(&mut self, star: StarId) {
        self.tiering.verification.forget(star);
    }
}
