//! Keys that are only in a key index on disk (*cold keys*). `DESIGN/key_index.md` has the rules.
//!
//! A star's objects are those of its index, overlaid with the keys that have changed since the last flush. A changed key stays in
//! memory, or is known to have no object. So the index is right for every other key, and such a key may be evicted.
//!
//! [`ColdKeys`] owns the state and makes the decisions. It does not know the store: the files `key_*.rs` beside this one pass facts in,
//! and move keys in and out of the mapped file.

pub(super) mod cache;
mod changes;
pub(super) mod eviction;
mod expiry;
pub(super) mod flushes;
mod listing;
pub(super) mod lookups;
mod reclaim;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
};

use compact_str::CompactString;
use star_core::{Key, StarId, Time, storage::KeyIndexStatus, store::Header};
use star_journal::{IndexReader, IndexTree, RemovedKeys, Stored, Totals};

use self::{
    cache::Cache,
    eviction::Hand,
    expiry::DueScan,
    reclaim::{ExtraFlush, Reclaim},
};
use super::tiering::walk::Walk;

/// Changed keys, each with whether the index is known to lack it.
pub(super) type ChangedKeys = BTreeMap<CompactString, bool>;

/// A store's part of the key index.
#[derive(Default)]
pub(crate) struct ColdKeys {
    /// The number of stars in the cluster.
    star_count: u16,
    /// Whether a star may get an index.
    pub(super) is_enabled: bool,
    /// The stars that have an index, or whose first flush is in flight.
    pub(super) stars: BTreeMap<StarId, StarIndex>,
    /// Counts the flushes. A read of an index is tagged with it.
    generation: u64,
    /// The star whose flush is in flight. If that star has no `flushing`, its index was dropped meanwhile.
    in_flight: Option<StarId>,
    /// The star that was last offered for a flush, unless that has begun.
    offered: Option<StarId>,
    /// The last turn of the log, and when that was first seen.
    last_turn: (u64, Time),
    /// Whether a snapshot is copying an object, and so records the location that it gives the value.
    pub(super) is_copying: bool,
    /// The time by which objects are due; `None` for this machine's clock.
    pub(super) expiry_time_ms: Option<u64>,
    /// `None` during a replay.
    pub(super) reader: Option<IndexReader>,
    pub(super) cache: Cache,
    pub(super) hand: Hand,
    reclaim: Reclaim,
    /// The number of the operator's last request for a compaction. Any thread may change it.
    pub(super) compaction_request: Arc<AtomicU64>,
    /// Since when the end of the flush in flight has been left unhandled for a repeated scan.
    end_held_since: Option<Time>,
    /// Whether keys have made an allocation fail since the last flush, while the index was on.
    is_out_of_memory: bool,
    /// When a write has last lacked memory or an entry that it will soon get, if that was recently.
    last_shortage: Option<Time>,
    /// Since when awaited keys have found no memory, without a flush in between.
    loads_fail_since: Option<Time>,
    /// Whether the index is on, and keys take half of the store. Another replica may then be short of memory before this one.
    has_many_keys: bool,
    /// Loads all cold keys, once they fit into memory.
    loading: Option<Walk>,
    blocking_reads: Cell<u64>,
    /// The stars of which a replay has needed unreadable keys.
    pub(super) rejected: RefCell<BTreeSet<StarId>>,
}

/// The index of one star.
#[derive(Default)]
pub(crate) struct StarIndex {
    /// `None` until the first flush has ended.
    tree: Option<Arc<IndexTree>>,
    /// What was read from the tree with an earlier tag is outdated.
    generation: u64,
    /// The objects that are only in the tree.
    cold: Totals,
    /// The keys that have changed since the last flush began.
    changed: ChangedKeys,
    /// An estimate of the memory that `changed` takes.
    changed_bytes: u64,
    /// The keys that the flush in flight writes, and their memory. A first flush has all keys, and lists none.
    flushing: Option<(ChangedKeys, u64)>,
    /// Changed keys whose objects were removed. Scans on other threads step over them.
    removed: RemovedKeys,
    due: DueScan,
    extra_flush: ExtraFlush,
    /// The last request for a compaction before which the tree has all changes.
    flushed_for: u64,
}

impl StarIndex {
    /// Returns whether the tree may be outdated for this key.
    fn is_changed(&self, key: &str) -> bool {
        self.changed.contains_key(key) || self.is_in_flush(key)
    }

    fn is_in_flush(&self, key: &str) -> bool {
        self.flushing.as_ref().is_some_and(|(keys, _)| keys.contains_key(key))
    }

    fn record_change(&mut self, key: &str, is_new: bool) {
        /// An entry of a B-tree whose nodes are two thirds full, and the text of a key that does not fit into it.
        const ENTRY_BYTES: u64 = 40;
        self.changed.entry(key.into()).or_insert_with(|| {
            self.changed_bytes += ENTRY_BYTES + key.len() as u64;
            is_new
        });
    }

    fn heap_bytes(&self) -> u64 {
        self.changed_bytes + self.flushing.as_ref().map_or(0, |(_, bytes)| *bytes)
    }

    /// Returns the tree, if some keys are only there.
    fn cold_tree(&self) -> Option<&Arc<IndexTree>> {
        self.tree.as_ref().filter(|_| self.cold.objects > 0)
    }

    /// Counts an object whose key leaves memory.
    pub(crate) fn add_cold(&mut self, key: &Key, header: &Header<'_>, stored: Option<Stored>) {
        self.cold.add(key.as_str(), header, stored);
        self.due.on_eviction(header);
    }

    fn pending_deletes(&self) -> usize {
        self.removed.lock().len()
    }
}

impl ColdKeys {
    pub(super) fn new(star_count: u16) -> Self {
        Self { star_count, ..Self::default() }
    }

    /// Returns whether no star has an index, which is all that a store checks while its keys fit.
    #[inline]
    pub(super) fn is_unused(&self) -> bool {
        self.stars.is_empty()
    }

    /// Returns whether the protocol may have to wait for an index, or for its first flush.
    #[inline]
    pub(super) fn affects_requests(&self) -> bool {
        !self.is_unused() || self.has_many_keys || self.last_shortage.is_some()
    }

    /// Returns whether keys move to disk when memory is short.
    pub(super) fn may_evict_keys(&self) -> bool {
        self.is_enabled || !self.is_unused()
    }

    pub(super) fn has_index(&self, star: StarId) -> bool {
        self.stars.get(&star).is_some_and(|index| index.tree.is_some())
    }

    /// Returns the number of cold keys, including those of chunks.
    pub(super) fn count(&self) -> u64 {
        self.stars.values().map(|index| index.cold.objects).sum()
    }

    /// Counts the cold keys of one star.
    pub(super) fn count_of(&self, star: StarId) -> u64 {
        self.stars.get(&star).map_or(0, |index| index.cold.objects)
    }

    /// Returns whether a star has cold keys whose values are in the value log.
    pub(super) fn has_values(&self, star: StarId) -> bool {
        self.stars.get(&star).is_some_and(|index| !index.cold.files.is_empty())
    }

    /// Returns the tag that a read of a star's index must have at least.
    pub(super) fn generation_of(&self, star: StarId) -> u64 {
        self.stars.get(&star).map_or(self.generation, |index| index.generation)
    }

    pub(super) fn is_changed(&self, star: StarId, key: &str) -> bool {
        self.stars.get(&star).is_some_and(|index| index.is_changed(key))
    }

    pub(super) fn damaged_stars(&self) -> impl Iterator<Item = StarId> {
        self.trees().filter(|tree| tree.damaged_since().is_some()).map(|tree| tree.star())
    }

    pub(super) fn heap_bytes(&self) -> u64 {
        self.stars.values().map(StarIndex::heap_bytes).sum::<u64>() + self.cache.heap_bytes()
    }

    fn trees(&self) -> impl Iterator<Item = &Arc<IndexTree>> {
        self.stars.values().filter_map(|index| index.tree.as_ref())
    }

    pub(super) fn has_cold_keys(&self, star: StarId) -> bool {
        self.stars.get(&star).is_some_and(|index| index.cold_tree().is_some())
    }

    pub(super) fn damaged_since(&self, star: StarId) -> Option<Time> {
        self.stars.get(&star)?.tree.as_ref()?.damaged_since()
    }

    pub(super) fn is_damaged(&self, star: StarId) -> bool {
        self.damaged_since(star).is_some()
    }

    /// `lacks_space` returns whether the disk is too full for a star's flush.
    pub(super) fn status(&self, resident_keys: u64, lacks_space: impl Fn(StarId) -> bool) -> KeyIndexStatus {
        KeyIndexStatus {
            is_enabled: self.is_enabled,
            resident_keys,
            cold_keys: self.count(),
            bytes: self.trees().map(|tree| tree.bytes()).sum(),
            stars: self.trees().map(|tree| tree.star()).collect(),
            damaged_stars: self.damaged_stars().collect(),
            blocking_reads: self.blocking_reads.get(),
            compaction: Some(self.compaction_status(lacks_space)),
        }
    }

    fn star_of(&self, key: &Key) -> StarId {
        key.star(self.star_count)
    }

    fn index_of(&self, key: &Key) -> Option<&StarIndex> {
        self.stars.get(&self.star_of(key))
    }

    fn index_mut(&mut self, key: &Key) -> Option<&mut StarIndex> {
        self.stars.get_mut(&key.star(self.star_count))
    }
}
