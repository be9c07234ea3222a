//! The server's side: [`MappedStore`], the only writer of its file.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use compact_str::CompactString;
use star_core::{
    Key, StarId, Version,
    object::Catalog,
    store::{Object, Place},
};

use crate::{
    alloc::Allocator,
    block::Block,
    checksum::Arriving,
    file::Locked,
    header::Header,
    index::{Index, Position, Slot, Table},
    layout::Geometry,
    memory::Memory,
    notices::Journal,
    pins::Limbo,
    read_stats::ReadStats,
    rooms::Rooms,
};

/// A server's dictionary in a mapped file that other processes read.
///
/// Dropping it ends its readers' lease and keeps the objects: [`MappedStore::open`] finds them again, as it does after
/// a crash of the server. What a crash of the *machine* leaves is only what the system had written to disk by then.
pub struct MappedStore {
    /// Shared with what is being sent from it.
    memory: Arc<Memory>,
    geometry: Geometry,
    index: Index,
    allocator: Allocator,
    /// Room for marks, which no object takes away.
    marks: Allocator,
    gauges: Gauges,
    /// Set if the file is sparse.
    growth: Option<Growth>,
    /// The keys that have an object in the file, by star, in order.
    keys: Vec<BTreeSet<CompactString>>,
    /// An estimate of the memory that `keys` takes.
    key_heap_bytes: u64,
    /// The expiry times and runs of each star.
    catalogs: Vec<Catalog>,
    /// Blocks that are nobody's object any more, and pinned.
    limbo: Limbo,
    /// Where producers write, or may still write.
    rooms: Rooms,
    /// What changed, for those who watch.
    journal: Journal,
    arriving: Arriving,
    /// Keys that are only on disk.
    cold: ColdKeys,
    /// Values that are only on disk. Ends before the journal does, which waits for what is written there.
    tiering: Tiering,
    eviction_queues: EvictionQueues,
    /// The journal of the server, if it keeps one.
    journaling: Option<Journaling>,
    /// Until there is one: the value files that the snapshot and the log of each star reference.
    referenced_files: Vec<BTreeSet<u32>>,
    /// Stars that get no snapshot until one is requested.
    suspended: BTreeSet<StarId>,
    /// Stars whose requested snapshot may not be on disk yet.
    requested: BTreeSet<StarId>,
    /// Set while a journal is replayed into this store.
    rebuild: Option<Arc<Rebuild>>,
    /// What was read from this store by threads of the server's process.
    reads: Arc<ReadStats>,
    /// Bytes that were moved to make room in one piece.
    moved_bytes: u64,
    /// Objects in the file; equal to the number of `keys`.
    objects: u64,
    /// Values that are placed and neither published nor discarded; the header has the same number.
    placed: u64,
    path: PathBuf,
    /// Holds the lock that keeps other writers away.
    file: Locked,
}

impl MappedStore {
    /// For the threads of this process that answer reads from the file.
    pub fn reads(&self) -> Arc<ReadStats> {
        Arc::clone(&self.reads)
    }

    #[inline]
    fn header(&self) -> Header<'_> {
        Header(&self.memory)
    }

    #[inline(never)]
    fn find(&self, key: &Key) -> Option<(Position, Slot, Block)> {
        let mut found = None;
        let (position, slot) = self.index.table.find(&*self.memory, key.hash(), |slot| {
            found = Block::read(&self.memory, &self.geometry, slot.block_at())
                .filter(|block| block.has_key(&self.memory, key.as_str()));
            found.is_some()
        })?;
        Some((position, slot, found?))
    }

    /// Like [`Self::find`], but faster for an object in the first slot that can be the key's.
    #[inline(always)]
    fn search(&self, key: &Key) -> Option<(Position, Slot, Block)> {
        let first = self.memory.with_alias(|memory| {
            let (position, slot) = Table::first_at(memory, self.index.table.home(memory, key.hash()), key.hash())?;
            let block = Block::known(memory, slot.block_at());
            block.has_key(memory, key.as_str()).then_some((position, slot, block))
        });
        first.or_else(|| self.find(key))
    }

    /// Finds a key whose object is in the mapped file, with its value or as a stub.
    #[inline]
    fn find_object(&self, key: &Key) -> Option<(Position, Slot, Block)> {
        self.find(key).filter(|(_, slot, block)| slot.has_object() || block.is_hidden())
    }

    fn is_resident(&self, key: &Key) -> bool {
        self.find_object(key).is_some()
    }

    #[inline(always)]
    fn block_in(&self, slot: Slot) -> Block {
        Block::read(&self.memory, &self.geometry, slot.block_at()).expect("a slot leads to a block")
    }

    #[inline(always)]
    fn block_of(&self, place: Place) -> Block {
        // What stands in a page that a producer can write is not believed.
        self.rooms.block_at(place.0 as usize).unwrap_or_else(|| Block::known(&self.memory, place.0 as usize))
    }

    #[inline]
    fn set_placed(&mut self, placed: u64) {
        self.placed = placed;
        self.header().set_placed(placed);
    }

    #[allow(unsafe_code, reason = "only the writer can know that nobody writes")]
    #[inline]
    fn value_of(&self, block: Block) -> &[u8] {
        // SAFETY: this is the only writer of the file, and every method that stores to the area takes `&mut self`,
        // which the slice's borrow of `self` excludes.
        unsafe { self.memory.bytes(block.value_at(), block.shape.value_bytes()) }
    }

    fn object_at(&self, key: &Key, slot: Slot, block: Block) -> Option<Object<'_>> {
        if slot.has_object() {
            let (encoding, version) = (block.told_encoding(), block.version(&self.memory));
            return Some(Object { value: self.value_of(block), encoding, version });
        }
        block.is_hidden().then(|| self.hidden_object(key, block))
    }

    #[allow(unsafe_code, reason = "only the writer can know that nobody writes")]
    fn key_of(&self, block: Block) -> &[u8] {
        let (at, bytes) = block.key_range();
        // SAFETY: as for `value_of`.
        unsafe { self.memory.bytes(at, bytes) }
    }

    /// The version of the object that a slot leads to, if it is one.
    #[inline]
    fn version_at(&self, slot: Slot, block: Block) -> Option<Version> {
        (slot.has_object() || block.is_hidden()).then(|| block.version(&self.memory))
    }
}

/// Whether a write to a key is under way. Readers are told so of hidden objects, too.
fn is_dirty(slot: Slot, block: Block) -> bool {
    if block.is_hidden() { block.is_changing() } else { slot.is_dirty() }
}

mod catalog;
mod chunks;
mod cold;
mod gauges;
mod giving;
mod growth;
mod journaling;
mod key_eviction;
mod key_flushes;
mod key_lookups;
mod keys;
mod moving;
mod mutate;
mod opening;
mod previous_store;
mod rebuild;
mod release;
mod reserve;
mod rooms;
mod snapshots;
mod space;
mod store_impl;
mod tiering;
mod value_copies;
mod value_eviction;
mod value_maintenance;
mod value_reads;
mod value_repair;
mod watching;

use cold::ColdKeys;
use gauges::Gauges;
pub use giving::Pinned;
use growth::Growth;
use journaling::Journaling;
use rebuild::Rebuild;
pub use rooms::Sealed;
use tiering::Tiering;
use value_eviction::EvictionQueues;
