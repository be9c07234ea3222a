//! Where a server keeps its objects: the traits that the protocols drive.
//!
//! A value is *placed* once, when it arrives, and invisible until a commit *publishes* it: moving a pointer, not bytes.

mod encoding;
pub(crate) mod key_index;
mod memory;
mod types;
mod usage;

pub use self::{
    encoding::{Header, Modified, StoredEncoding},
    key_index::{Availability, KeyIndex, KeyScan, ListKeys},
    memory::{MemoryStore, Snapshot},
    types::{
        Commit, Encoding, Entry, GroupAccess, Hint, NoSpace, Object, Place, REFERENCED_BYTES_MIN, Summary, ValueFault,
        ValueFiles, ValueRef,
    },
    usage::{JournalUsage, ReaderIo, ReadersUsage, Usage},
};
use crate::{
    ids::{Seq, StarId, Version},
    key::Key,
    note::Note,
    object::Catalog,
    time::Time,
};

/// Imports the methods of all parts of a [`Store`].
pub mod prelude {
    pub use super::{Journal as _, Objects as _, Repair as _, Space as _, Store as _};
}

/// The dictionary of a server. Only the server's own thread changes it.
///
/// Order of calls for a write: `place`, `fill` until all bytes are there, `mark_dirty`, then `commit` (or `remove` for a
/// delete); or `discard` if it is never committed. Only `mark_dirty` searches the index.
pub trait Objects {
    /// Room for an object of `value_bytes` bytes under `key`, invisible to readers. The bytes are undefined until filled.
    fn place(&mut self, key: &Key, encoding: impl Into<StoredEncoding>, value_bytes: usize) -> Result<Place, NoSpace>;

    /// Copies `bytes` to `offset` of a placed value.
    fn fill(&mut self, place: Place, offset: usize, bytes: &[u8]);

    /// A placed value with all of its bytes. A store that has lent these very bytes, in a room that was sealed, keeps them
    /// where they are.
    fn place_value(&mut self, key: &Key, encoding: impl Into<StoredEncoding>, value: &[u8]) -> Result<Place, NoSpace>;

    /// Like [`Objects::place`], but a new key may also take one of the index entries that are kept in reserve.
    fn place_in_reserve(&mut self, key: &Key, encoding: StoredEncoding, value_bytes: usize) -> Result<Place, NoSpace>;

    /// The bytes of a placed value.
    fn placed(&self, place: Place) -> &[u8];

    /// Gives a placed value's room back.
    fn discard(&mut self, place: Place);

    /// Marks a key dirty, so that no reader takes its value for the latest; a key that is new gets a placeholder. Returns its position.
    fn mark_dirty(&mut self, key: &Key, hint: Hint) -> Result<Hint, NoSpace>;

    /// Takes the mark back without a change of the object (the write had no effect, or was dropped at a takeover).
    fn mark_clean(&mut self, key: &Key);

    /// Makes a placed value its key's object. The replaced one may keep its space until [`Objects::free_replaced`].
    fn commit(&mut self, commit: Commit<'_>);

    /// Ends a run of commits, and frees the objects that they have replaced. No value may be placed during the run.
    fn free_replaced(&mut self);

    /// Commits one value, and frees the object that it replaces.
    fn publish(&mut self, commit: Commit<'_>);

    /// Removes the key's object. `dirty`: whether a later write to the key is under way.
    fn remove(&mut self, key: &Key, dirty: bool);

    /// What the store knows of a key. Only for keys whose bytes are at hand: see [`Space::missing_bytes`].
    fn get(&self, key: &Key) -> Entry<'_>;

    /// The version of a key's object, and whether the key is dirty.
    fn look_up(&self, key: &Key) -> (Option<Version>, bool);

    /// The version of a key's object, and where the key is.
    fn look_for(&self, key: &Key) -> (Option<Version>, Hint);

    /// Returns the header of a key's object, also if its bytes are not in memory.
    fn header_of(&self, key: &Key) -> Option<Header<'_>>;

    /// Returns the index of a star's expiry times and runs.
    fn catalog(&self, star: StarId) -> &Catalog;

    /// These keys are about to be looked at: whatever makes that faster may be done. Changes nothing.
    fn expect<'k>(&self, keys: impl Iterator<Item = &'k Key> + Clone);

    /// Prefetches what the commits of these writes will touch. Each has its key's hint, and the place of its value unless it is a delete.
    fn prefetch_commits(&self, writes: impl Iterator<Item = (Hint, Option<Place>)> + Clone);

    /// Calls `visit` for the keys of `star` that begin with `prefix` and sort after `after`, in order, until it
    /// returns false. Only keys that have an object are visited.
    fn list(&self, star: StarId, prefix: &str, after: Option<&str>, visit: &mut dyn FnMut(&str) -> bool);

    /// Until when readers of this store may answer by themselves; [`Time::ZERO`] for not at all.
    fn set_lease(&mut self, until: Time);

    /// Whether readers of this store may answer for keys of `star` by themselves.
    fn set_serving(&mut self, star: StarId, serving: bool);

    /// Bytes in use and bytes in all, with the store's own overhead.
    fn usage(&self) -> Usage;

    /// The threads that answer reads from the store, if there are any.
    fn readers_usage(&self) -> Option<ReadersUsage>;
}

/// What a restart needs: the progress records, the write-ahead log, and the snapshots.
pub trait Journal {
    /// Replaces what is noted of a star: whoever opens the store after a crash finds this note or the one before, whole.
    fn note(&mut self, star: StarId, note: &Note);

    /// Notes how far the star has come in the epoch of its note. In this order: `ready`, then `committed`.
    fn note_progress(&mut self, star: StarId, ready: Seq, committed: Seq);

    /// The write at `seq` is applied next: its key gets this version, or none. Whoever reads the store by himself may be told of
    /// it before the next [`Journal::note_progress`], so a store that has such readers remembers it.
    fn note_applying(&mut self, star: StarId, seq: Seq, key: &Key, version: Option<Version>);

    /// Raises the version floor of a star's note, before what makes it higher is applied.
    fn note_version_floor(&mut self, star: StarId, version_floor: Version);

    /// What is noted of a star.
    fn noted(&self, star: StarId) -> Option<Note>;

    /// Puts a batch of so many records into the journal that is kept beside the store, and leaves `records` empty. Its number is one
    /// more than that of the batch before.
    fn write_journal(&mut self, number: u64, records: &mut Vec<u8>, count: usize);

    /// Writes a complete placed value to the value files, so that the next batch can record the reference instead of the bytes.
    /// That batch is written only once the value is durable. `None`: the batch must have the bytes.
    fn log_placed(&mut self, place: Place) -> Option<ValueRef>;

    /// Writes a key's object to the value files for the next batch, as [`Journal::log_placed`] does with a placed value.
    fn log_object(&mut self, key: &Key) -> Option<ValueRef>;

    /// Places a value that the journal references, without reading it. The place may only be published or discarded.
    fn place_reference(&mut self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Place, NoSpace>;

    /// Returns the reference of a place that [`Journal::place_reference`] has returned.
    fn placed_reference(&self, place: Place) -> Option<ValueRef>;

    /// Reads a value that the journal references, and checks its digest. This waits for the disk.
    fn read_reference(&self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Vec<u8>, ValueFault>;

    /// The number of the last batch that may be acknowledged, with all before it: it is on disk, or will be soon if that is enough.
    fn synced_journal(&self) -> u64;

    /// The server has decided what comes of a journal that lacked its end, and has written that to it. From now on a start can go on
    /// from it again.
    fn settle_journal(&mut self);

    /// What the journal takes of its disk; `None` if there is none.
    fn journal_usage(&self) -> Option<JournalUsage>;

    /// Describes the disks of the journal, if there is one. This makes system calls.
    fn storage(&self) -> Option<crate::storage::StorageStatus>;

    /// Returns since when the journal has been unable to write its next batch, for lack of space, inodes or file descriptors.
    fn journal_blocked_since(&self) -> Option<Time>;

    /// Since when the disk of the journal has kept writes waiting for too long, or has had too little room.
    fn disk_trouble(&self) -> Option<Time>;

    /// Whether the journal is what a start goes on from, because all servers keep one; else it is the store itself.
    fn rely_on_journal(&mut self, relies: bool);

    /// The star of which the journal is to have a snapshot, as it is at the end of this turn. Called in each turn, so that snapshots
    /// that are being taken can go on.
    fn wants_snapshot(&mut self) -> Option<StarId>;

    /// Takes a snapshot: of all objects of the star as they are now, with this `state` of the server.
    fn begin_snapshot(&mut self, star: StarId, state: &[u8]);

    /// Stores `records` outside the log once batch `number` is on disk. Recovery returns them in place of that batch if it is lost.
    fn checkpoint_journal(&mut self, number: u64, records: &[u8]);

    /// Keeps the journal's files of a damaged star as they are: it gets no snapshot until [`Journal::request_snapshot`].
    fn suspend_snapshots(&mut self, star: StarId);

    /// Has [`Journal::wants_snapshot`] name this star soon, and the snapshot finish quickly even if nothing is written.
    fn request_snapshot(&mut self, star: StarId);

    /// Whether a snapshot that began after the latest [`Journal::request_snapshot`] of this star is on disk.
    fn has_requested_snapshot(&self, star: StarId) -> bool;
}

/// The free memory and disk space of a store, its reserves, and the values that it has evicted.
pub trait Space {
    /// How many bytes of a key's object are only on disk; 0 if [`Objects::get`] can be called. They are read now, and
    /// [`Space::take_fetched`] says when they are there. `by_client`: a client reads the key, and may do so again soon.
    fn missing_bytes(&self, key: &Key, by_client: bool) -> usize;

    /// Returns a range of a key's value for a client, or less if the value is shorter. `None` if those bytes are only on disk. They are
    /// then read as for [`Space::missing_bytes`], but the rest of the value may stay on disk.
    fn fetch_range(&self, key: &Key, range: std::ops::Range<usize>) -> Option<&[u8]>;

    /// The keys whose bytes have come from the disk. They stay in memory until the next turn at least. The empty key stands for a scan.
    fn take_fetched(&mut self) -> Vec<Key>;

    /// Bytes that new objects can have, also where others must leave memory for them.
    fn free_bytes(&self) -> u64;

    /// Returns the part of [`Space::free_bytes`] that a leader may assume every replica to have. It leaves out memory that stores have yet
    /// to get from their machines.
    fn assured_bytes(&self) -> u64;

    /// Reserves memory for writes to come. Returns false if this store has less than leaders assume. Called in each turn.
    fn reserve_ahead(&mut self, now: Time) -> bool;

    /// Returns whether the values that are placed leave the memory reserve free. Only writes that free space may use it.
    fn keeps_reserve(&self) -> bool;

    /// Returns whether the store has an entry for a new key, beside the reserve.
    fn has_free_entry(&self) -> bool;

    /// Returns how many values can be placed at once, however small they are.
    fn placed_values_max(&self) -> u64;

    /// Returns whether the reserves of memory and disk can take a placed value of this size.
    fn has_reserve_for(&self, value_bytes: usize) -> bool;

    /// Returns whether the reserves could take a further value of this size, and would have space for concurrent ones too.
    fn can_spare(&self, value_bytes: usize) -> bool;

    /// Whether the disk of the journal has room for more objects. Where it has little, keys can still be deleted.
    fn has_disk_room(&self) -> bool;

    /// Like [`Space::has_disk_room`], but measures the disk again for a large value.
    fn has_disk_room_for(&self, value_bytes: usize) -> bool;

    /// Removes up to `count` objects of a star that this server no longer holds, and returns how many.
    fn drop_objects(&mut self, star: StarId, count: usize) -> usize;

    /// Frees nearly all disk space of removed objects, even while the server is busy.
    fn reclaim_space(&mut self);
}

/// The detection and repair of damaged values.
pub trait Repair {
    /// What tells a key's object from others.
    fn summary(&self, key: &Key) -> Option<Summary>;

    /// Why the bytes of a key's object cannot be read, if they cannot. [`Space::missing_bytes`] stays above 0 for such a key, and
    /// [`Space::take_fetched`] names it when a read has failed. The mark ends when the object is repaired, replaced or removed.
    fn value_fault(&self, key: &Key) -> Option<ValueFault>;

    /// Whether the store may still find the bytes of a damaged object in its own files.
    fn is_searching_for(&self, key: &Key) -> bool;

    /// Up to `count` keys with [`ValueFault::Damaged`] that sort after `after`, in order.
    fn damaged_keys(&self, after: Option<&Key>, count: usize) -> Vec<Key>;

    /// Gives a damaged object its bytes back, if version and digest match. [`Space::take_fetched`] then names the key.
    fn repair_value(&mut self, key: &Key, version: Version, value: &[u8]) -> bool;

    /// Publishes an object of which no server has readable bytes. It is [`ValueFault::Damaged`] from the start.
    ///
    /// `trailer` is that of an extended value. For a plain value it is empty, or [its time](Modified::to_bytes).
    fn publish_damaged(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        summary: Summary,
        trailer: &[u8],
    ) -> Result<(), NoSpace>;

    /// Returns whether the disk keeps up with [`Repair::repair_value`]. Repairs that no client waits for pause otherwise.
    fn accepts_repairs(&self) -> bool;

    /// Returns whether each of a star's values on disk was read back since [`Repair::forget_verification`]. If not, that begins or
    /// continues, at up to `bytes_per_second` (0 for no limit). What it finds is listed in [`Repair::damaged_keys`].
    fn verify_star(&mut self, star: StarId, bytes_per_second: u64) -> bool;

    /// Ends [`Repair::verify_star`], and forgets its result.
    fn forget_verification(&mut self, star: StarId);
}

/// Everything that Star's protocol needs of a store. No method has a default, so a store cannot omit one by mistake.
pub trait Store: Objects + Journal + Space + Repair {
    /// Returns the index of the keys that are only on disk. `None` while all keys are in memory.
    fn key_index(&self) -> Option<&dyn KeyIndex>;

    /// Removes the objects of a star whose keys are only on disk, and returns how many. The caller must remove all others too.
    fn drop_cold_keys(&mut self, star: StarId) -> u64;
}

/// Returns the first `count` keys of a star, and at least one if it has any.
pub fn first_keys(store: &impl Objects, star: StarId, count: usize) -> Vec<Key> {
    let mut keys = Vec::new();
    store.list(star, "", None, &mut |key| {
        keys.push(Key::new(key));
        keys.len() < count
    });
    keys
}
