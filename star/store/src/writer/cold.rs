//! Values leave memory where there is little room, and come back when they are read.
//!
//! Two hands go around the area, one behind the other. The first puts values *to rest*: they stay where they are, but readers are sent
//! to the server, which so hears what is still read. The second has those *leave* that nobody has read meanwhile. A small block
//! takes their place, and says where on disk the value is.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use compact_str::CompactString;
use star_core::{
    Key, StarId, Version,
    collections::Map,
    note::Note,
    store::{Encoding, NoSpace, Object, Summary},
};
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use super::MappedStore;
use crate::{
    block::{AWAY, Block},
    index::{Index, Position, Slot},
    journal::{Cursor, IoPool, Job, Stored, VALUE_BYTES_MIN, ValueLog, ValueRead},
    notes::Notes,
};

mod files;
mod leaving;
mod returning;

use returning::AtHand;

/// Where the values are that are not in memory.
enum Disk {
    /// Nowhere: all are in memory.
    None,
    /// While a server begins.
    Files(Arc<ValueLog>),
    IoPool(IoPool),
}

/// See the module.
pub(super) struct Cold {
    disk: Disk,
    cursor: Cursor,
    /// Where the values in memory are that are on disk as well, by their blocks.
    stored: Map<usize, Stored>,
    /// Bytes of the files that are needed.
    needed: BTreeMap<u32, u64>,
    /// What is needed of these files is written elsewhere, so that they can go.
    leaving: BTreeSet<u32>,
    /// Objects that readers do not see: those that rest, and those that are away.
    hidden: Cell<u64>,
    away: u64,
    /// Bytes of blocks whose values may leave.
    large_bytes: u64,
    /// Bytes placed since the hands have moved.
    placed_bytes: usize,
    /// How many pages the two have passed.
    rests: u64,
    leaves: u64,
    /// Values that were fetched, and have no room in memory.
    at_hand: AtHand,
    /// What is being fetched, and whether a client reads it.
    awaited: RefCell<Map<Key, bool>>,
    turns: u32,
    /// After a start: up to which key of which star values have come back to memory.
    warmed: Option<(usize, Option<CompactString>)>,
    /// The stars whose objects are all here, as the server says.
    whole: BTreeSet<StarId>,
}

impl Default for Cold {
    fn default() -> Self {
        Self {
            disk: Disk::None,
            cursor: Cursor::after(0),
            stored: Map::default(),
            needed: BTreeMap::new(),
            leaving: BTreeSet::new(),
            hidden: Cell::new(0),
            away: 0,
            large_bytes: 0,
            placed_bytes: 0,
            rests: 0,
            leaves: 0,
            at_hand: AtHand::default(),
            awaited: RefCell::default(),
            turns: 0,
            warmed: None,
            whole: BTreeSet::new(),
        }
    }
}

impl Cold {
    /// A value is to be at this place from now on.
    fn need(&mut self, stored: Stored, key_bytes: usize) {
        *self.needed.entry(stored.spot.file).or_default() += stored.record_bytes(key_bytes) as u64;
    }

    /// Nobody needs it there any more.
    fn spend(&mut self, stored: Stored, key_bytes: usize) {
        let needed = self.needed.entry(stored.spot.file).or_default();
        *needed = needed.saturating_sub(stored.record_bytes(key_bytes) as u64);
        if *needed == 0 {
            self.needed.remove(&stored.spot.file);
        }
    }

    fn files(&self) -> Option<&ValueLog> {
        match &self.disk {
            Disk::None => None,
            Disk::Files(files) => Some(files),
            Disk::IoPool(io_pool) => Some(io_pool.files()),
        }
    }

    /// Whether the disk is behind with values.
    pub(super) fn is_behind(&self) -> bool {
        matches!(&self.disk, Disk::IoPool(io_pool) if io_pool.is_behind())
    }

    fn submit(&self, job: Job) -> bool {
        match (&self.disk, job) {
            (Disk::IoPool(io_pool), job) => io_pool.submit(job),
            (Disk::Files(files), Job::Write(spot, record)) => return files.write(spot, &record).is_ok(),
            _ => return false,
        }
        true
    }

    /// A block lies elsewhere.
    pub(super) fn moved(&mut self, from: usize, to: usize) {
        if let Some(stored) = self.stored.remove(&from) {
            self.stored.insert(to, stored);
        }
    }

    /// A value was placed.
    pub(super) fn placed(&mut self, bytes: usize) {
        self.placed_bytes += bytes;
    }

    /// An object has come to memory that may leave it again.
    pub(super) fn published(&mut self, block: Block) {
        if block.shape.value_bytes() >= VALUE_BYTES_MIN {
            self.large_bytes += block.shape.total() as u64;
        }
    }

    pub(super) fn hides_any(&self) -> bool {
        self.hidden.get() > 0
    }

    pub(super) fn has_any_away(&self) -> bool {
        self.away > 0
    }
}

impl MappedStore {
    /// Values are on disk in these files.
    pub(super) fn have_values(&mut self, files: &Arc<ValueLog>) {
        self.cold.cursor = Cursor::after(files.last());
        self.cold.disk = Disk::Files(Arc::clone(files));
    }

    /// From now on they come and go beside the server's own work.
    pub(super) fn employ(&mut self, io_pool: IoPool) {
        self.cold.cursor = Cursor::after(io_pool.files().last());
        self.cold.disk = Disk::IoPool(io_pool);
        self.cold.warmed = self.cold.has_any_away().then_some((0, None));
    }

    /// Counts what may leave of a store that was opened as it was left.
    pub(super) fn count_large(&mut self) {
        let sizes = self.keys.iter().flatten().filter_map(|key| {
            let (_, slot, block) = self.find(&Key::new(key.as_str()))?;
            let is_large = slot.has_object() && block.shape.value_bytes() >= VALUE_BYTES_MIN;
            is_large.then_some(block.shape.total() as u64)
        });
        self.cold.large_bytes = sizes.sum();
    }

    /// Whether values may leave memory: not while the store itself is what a start goes on with.
    fn may_leave(&self) -> bool {
        match self.cold.disk {
            Disk::None => false,
            Disk::Files(_) => true,
            Disk::IoPool(_) => self.is_kept_by_journal(),
        }
    }

    /// What could be free if values left.
    pub(super) fn could_leave_bytes(&self) -> u64 {
        if self.may_leave() { self.cold.large_bytes } else { 0 }
    }

    /// Adds an object that is only on disk; its name is still to be noted.
    pub(super) fn insert_away(
        &mut self,
        key: &Key,
        (encoding, version): (Encoding, Version),
        stored: Stored,
    ) -> Result<(), NoSpace> {
        if !self.has_entry_for(key) {
            return Err(self.no_space(Stored::BYTES));
        }
        let block = self.new_block(key, encoding, Stored::BYTES)?;
        self.fill_away(block, key, version, stored, 0);
        self.insert(key, Slot::new(key.hash(), block.at, false, true));
        self.cold.need(stored, key.len());
        self.cold.away += 1;
        self.cold.hidden.update(|hidden| hidden + 1);
        Ok(())
    }

    fn fill_away(&self, block: Block, key: &Key, version: Version, stored: Stored, flags: u8) {
        self.memory.write(block.value_at(), &stored.to_bytes());
        block.seal(&self.memory, version, key.hash(), 0);
        block.mark(&self.memory, AWAY | flags);
    }

    /// Where the value of an object is that is away.
    pub(super) fn whereabouts(&self, block: Block) -> Stored {
        Stored::from_bytes(self.value_of(block)).expect("a block that says where its value is")
    }

    /// See [`star_core::store::Store::missing_bytes`].
    pub(super) fn missing(&self, key: &Key, by_client: bool) -> usize {
        if !self.cold.hides_any() {
            return 0;
        }
        let Some((position, _, block)) = self.find(key).filter(|(.., block)| block.is_hidden()) else { return 0 };
        if !block.is_away() {
            if by_client {
                self.wake(position, block);
            }
            return 0;
        }
        let (stored, version) = (self.whereabouts(block), block.version(&self.memory));
        let Disk::IoPool(io_pool) = &self.cold.disk else { return 0 };
        if self.cold.at_hand.get(key, version).is_some() {
            return 0;
        }
        let mut awaited = self.cold.awaited.borrow_mut();
        match awaited.get_mut(key) {
            Some(known) => *known |= by_client,
            None => {
                let (key, encoding) = (key.clone(), block.told_encoding());
                awaited.insert(key.clone(), by_client);
                io_pool.fetch(ValueRead::new(key, version, encoding, stored));
            }
        }
        stored.value_bytes as usize
    }

    /// A value that rests is read: it stays.
    fn wake(&self, position: Position, block: Block) {
        let hash = xxh3_64(self.key_of(block));
        block.mark(&self.memory, 0);
        Index::replace(&*self.memory, position, Slot::new(hash, block.at, true, block.is_changing()));
        self.cold.hidden.update(|hidden| hidden - 1);
    }

    /// An object that readers do not see.
    pub(super) fn hidden_object(&self, key: &Key, block: Block) -> Object<'_> {
        let version = block.version(&self.memory);
        let value = if block.is_away() {
            self.cold.at_hand.get(key, version).expect("a value is used only when it is at hand: see `missing_bytes`")
        } else {
            self.value_of(block)
        };
        Object { value, encoding: block.told_encoding(), version }
    }

    pub(super) fn summary_of(&self, key: &Key, slot: Slot, block: Block) -> Option<Summary> {
        if block.is_away() {
            let Stored { value_bytes, digest, .. } = self.whereabouts(block);
            return Some(Summary { version: block.version(&self.memory), value_bytes: value_bytes as usize, digest });
        }
        let object = self.object_at(key, slot, block)?;
        Some(Summary { version: object.version, value_bytes: object.value.len(), digest: object.digest() })
    }

    /// The object in a block is replaced or removed.
    pub(super) fn forget_value(&mut self, block: Block) {
        let key_bytes = block.key_range().1;
        let stored = if block.is_away() {
            self.cold.away -= 1;
            Some(self.whereabouts(block))
        } else {
            if block.shape.value_bytes() >= VALUE_BYTES_MIN {
                self.cold.large_bytes = self.cold.large_bytes.saturating_sub(block.shape.total() as u64);
            }
            self.cold.stored.remove(&block.at)
        };
        if let Some(stored) = stored {
            self.cold.spend(stored, key_bytes);
        }
        if block.is_hidden() {
            self.cold.hidden.update(|hidden| hidden - 1);
        }
    }

    /// The store itself is what a start goes on with from now on. False if it does not have everything in memory.
    pub(super) fn has_all_in_memory(&mut self) -> bool {
        if self.cold.has_any_away() {
            warn!(
                "a server without a journal is in the cluster. This server has more objects than its store has room for, so it goes on \
                   with its journal. Give the other server one: [journal] sync = \"always\""
            );
            return false;
        }
        if self.cold.hides_any() {
            let keys: Vec<CompactString> = self.keys.iter().flatten().cloned().collect();
            for key in &keys {
                self.missing(&Key::new(key.as_str()), true);
            }
        }
        self.note_all(true);
        true
    }

    /// Notes what the server says of a star. While readers do not see all objects, a program that knows of no journals must not take
    /// the file for whole.
    pub(super) fn write_note(&mut self, star: StarId, note: &Note) {
        if note.whole {
            self.cold.whole.insert(star);
        } else {
            self.cold.whole.remove(&star);
        }
        let whole = note.whole && !self.cold.hides_any();
        Notes::new(&self.memory, &self.geometry).write(star, &Note { whole, ..*note });
    }

    /// Returns what the server recorded of a star. The file's own flag is off while values are hidden.
    pub(super) fn read_note(&self, star: StarId) -> Option<Note> {
        let note = Notes::new(&self.memory, &self.geometry).read(star)?;
        Some(Note { whole: note.whole || self.cold.whole.contains(&star), ..note })
    }

    /// Sets the flag in the file for all stars that the server recorded as complete, also in an earlier run.
    fn note_all(&mut self, is_whole: bool) {
        for star in (0..self.geometry.stars).map(StarId) {
            if let Some(note) = self.read_note(star).filter(|note| note.whole) {
                self.cold.whole.insert(star);
                Notes::new(&self.memory, &self.geometry).write(star, &Note { whole: is_whole, ..note });
            }
        }
    }
}
