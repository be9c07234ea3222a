//! Where values are on disk, and which files can go.

use std::collections::BTreeSet;

use star_core::{Key, store::Object};

use super::Disk;
use crate::{
    block::Block,
    journal::{Job, Stored, ValueRead},
    writer::MappedStore,
};

/// So much in the files may be needless, beside an eighth of what is needed of them, and a sixth of what of that is not in memory. (The
/// log may be as long as a third of what is in memory.) The more may be, the less is written again elsewhere.
const NEEDLESS_BYTES: u64 = 96 << 20;

impl MappedStore {
    /// Has a value that is in memory on disk, too. None if it cannot be written.
    pub(in crate::writer) fn store_value(&mut self, block: Block) -> Option<Stored> {
        let known = self.cold.stored.get(&block.at).copied();
        if let Some(stored) = known.filter(|stored| !self.cold.leaving.contains(&stored.spot.file)) {
            return Some(stored);
        }
        let (key, value) = (self.key_of(block), self.value_of(block));
        let object = Object { value, encoding: block.told_encoding(), version: block.version(&self.memory) };
        let (record, digest) = ([key, value].concat(), object.digest());
        let (key_bytes, value_bytes) = (key.len(), value.len() as u32);
        let spot = self.cold.cursor.take(record.len());
        if !self.cold.submit(Job::Write(spot, record)) {
            return None;
        }
        let stored = Stored { spot, value_bytes, digest };
        self.cold.need(stored, key_bytes);
        if let Some(before) = self.cold.stored.insert(block.at, stored) {
            self.cold.spend(before, key_bytes);
        }
        Some(stored)
    }

    /// Where the value of an object is that is away, once a snapshot has it: not in a file that is to go.
    pub(in crate::writer) fn settled_place(&mut self, block: Block) -> Stored {
        let before = self.whereabouts(block);
        if !self.cold.leaving.contains(&before.spot.file) {
            return before;
        }
        let key_bytes = block.key_range().1;
        let bytes = before.record_bytes(key_bytes);
        let stored = Stored { spot: self.cold.cursor.take(bytes), ..before };
        let key = Key::new(&*String::from_utf8_lossy(self.key_of(block)));
        let from = ValueRead::new(key, block.version(&self.memory), block.told_encoding(), before);
        self.cold.submit(Job::Copy(from, stored.spot));
        self.memory.write(block.value_at(), &stored.to_bytes());
        self.cold.need(stored, key_bytes);
        self.cold.spend(before, key_bytes);
        stored
    }

    /// Removes files that nothing needs, and has others go of which little is needed.
    pub(super) fn look_at_files(&mut self) {
        let Disk::IoPool(io_pool) = &self.cold.disk else { return };
        let (current, needed) = (self.cold.cursor.file(), &self.cold.needed);
        let mut files = io_pool.files().lengths();
        files.remove(&current);
        let needless = files.keys().copied().filter(|file| !needed.contains_key(file)).collect();
        let unnamed = if BTreeSet::is_empty(&needless) { Vec::new() } else { self.unnamed_values(&needless) };
        unnamed.into_iter().for_each(|file| io_pool.submit(Job::Remove(file)));
        let needed_of = |file: &u32| needed.get(file).copied().unwrap_or_default();
        let total: u64 = needed.values().sum();
        let allowed = NEEDLESS_BYTES + total / 8 + total.saturating_sub(self.allocator.used_bytes()) / 6;
        let mut rest = files.iter().map(|(file, bytes)| bytes.saturating_sub(needed_of(file))).sum::<u64>();
        let mut by_need: Vec<(u64, u32)> =
            files.iter().map(|(file, bytes)| (needed_of(file) * 1024 / bytes.max(&1), *file)).collect();
        by_need.sort_unstable();
        let mut leaving = BTreeSet::new();
        for (_, file) in by_need {
            if rest <= allowed {
                break;
            }
            rest -= files[&file].saturating_sub(needed_of(&file));
            leaving.insert(file);
        }
        self.cold.leaving = leaving;
    }

    /// The files that are to go.
    pub(in crate::writer) fn leaving_files(&self) -> &BTreeSet<u32> {
        &self.cold.leaving
    }
}
