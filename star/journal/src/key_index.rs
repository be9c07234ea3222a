//! The key index: for one star (shard), an LSM tree with its keys, attributes and small values. `DESIGN/key_index.md` has the design.
//!
//! A tree is written only by flushes, and each of them leaves a complete snapshot of the star.

mod compactor;
mod cursor;
mod files;
mod flush;
mod manifest;
mod read_ahead;
mod reader;
mod rebuild;
mod record;
mod recovery;
mod registry;
mod replace;
mod salvage;
mod scan;
mod schedule;
mod step;
mod table_writer;
#[cfg(test)]
pub(crate) mod test_hooks;
mod totals;
mod tree;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, LazyLock, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use lsm_tree::{Cache, DescriptorTable, KvPair};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use star_core::{
    Clock, StarId, Time,
    memory::{Budget, Consumer, Gauge},
    message::from_postcard,
    object::{Catalog, RunId},
    planted::is_planted,
    store::ValueFault,
};
use tracing::warn;

pub(crate) use self::{
    compactor::Compactor,
    files::link_copy,
    flush::{Flush, FlushRequest},
    read_ahead::with_read_ahead,
    recovery::{OpenIndex, Pointer, attach_indexes, is_newer, open_replaced_indexes},
    registry::Registry,
    replace::replace_damaged_indexes,
};
pub use self::{
    flush::IndexChange,
    reader::{IndexJob, IndexReader, IndexResult, ScanSource},
    record::Record,
    registry::CheckpointResult,
    scan::{Interval, KeyRange, RemovedKeys},
    totals::Totals,
};
use crate::fs::{is_io_error, is_out_of_descriptors};

/// The longest key that an index can have. The tree's own limit is a little higher.
pub const INDEXED_KEY_BYTES_MAX: usize = 65_000;

/// The first byte of each key in a tree.
mod tag {
    /// The object's key follows. The value is a [`Record`](super::Record).
    pub(super) const OBJECT: u8 = 1;
    /// An expiry time (big-endian) and a key follow.
    pub(super) const DEADLINE: u8 = 2;
    /// A run's id (big-endian) follows. The value has the numbers of its chunks and references.
    pub(super) const RUN: u8 = 3;
    /// Its value ends a block, so that no read of an object loads the state.
    pub(super) const PADDING: u8 = 4;
    /// The value is a [`Header`](super::Header).
    pub(super) const HEADER: u8 = 5;
}

/// The format of a [`Header`], and of everything else in its tree.
const FORMAT: u8 = 1;

const CACHE_BYTES_MAX: u64 = 1 << 30;
const OPEN_FILES_MAX: usize = 128;

/// All indexes of the process share these. Filters and block indexes count towards the cache.
static CACHE: LazyLock<Arc<Cache>> = LazyLock::new(|| {
    Arc::new(Cache::with_capacity_bytes((Budget::current().share(Consumer::Keys) / 2).min(CACHE_BYTES_MAX)))
});
static OPEN_FILES: LazyLock<Arc<DescriptorTable>> = LazyLock::new(|| Arc::new(DescriptorTable::new(OPEN_FILES_MAX)));

/// Reports the cache's size to the memory budget.
pub(crate) fn measure_cache() {
    static GAUGE: LazyLock<Mutex<Gauge>> = LazyLock::new(|| Mutex::new(Gauge::new(Consumer::Keys)));
    GAUGE.lock().set(CACHE.size());
}

/// What a flush stores besides the objects.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Header<'a> {
    /// The first log file to replay after it.
    needed_from: u64,
    totals: Totals,
    /// The replica's state. Empty if the flush is no snapshot, because the star was being repaired.
    state: &'a [u8],
}

/// The index of one star.
pub struct IndexTree {
    star: StarId,
    /// The number in its directory's name.
    id: u64,
    path: PathBuf,
    tree: tree::Tree,
    /// As of the last flush.
    totals: Mutex<Totals>,
    bytes: AtomicU64,
    damaged_since: OnceLock<Time>,
    /// Whether the disk has returned an I/O error. What it has not delivered may be intact.
    has_io_error: AtomicBool,
    /// The keys, with their tags, that tables have lost which a tool has [rebuilt](rebuild). Older entries of them may remain.
    lost: Vec<KeyRange>,
    /// Shared while tables are written, and exclusive while the directory must not change.
    writing: RwLock<()>,
    /// `None` while its manifest has no copy.
    copied: Mutex<Option<manifest::Copied>>,
    schedule: Mutex<schedule::Schedule>,
    empty_ranges: Mutex<cursor::EmptyRanges>,
    /// The obsolete keys that scans have stepped over since the last full compaction began.
    skipped_entries: AtomicU64,
    compacted_entries: AtomicU64,
    /// Set once its files are to be removed, or the journal closes. That interrupts a compaction.
    is_closed: AtomicBool,
}

impl std::fmt::Debug for IndexTree {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IndexTree").field("path", &self.path).finish_non_exhaustive()
    }
}

fn into_io(error: lsm_tree::Error) -> io::Error {
    let what = match error {
        lsm_tree::Error::Io(error) => return error,
        lsm_tree::Error::ChecksumMismatch { .. } => "a block has a wrong checksum".to_owned(),
        lsm_tree::Error::Unrecoverable => "a table is missing".to_owned(),
        other => format!("a table is not intact ({other:?})"),
    };
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Returns whether a read has failed for a reason that says nothing about the files.
fn is_transient(error: &io::Error) -> bool {
    is_out_of_descriptors(error) || matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::OutOfMemory)
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what} cannot be decoded"))
}

fn tagged(tag: u8, key: &[u8]) -> Vec<u8> {
    // No stored key is that long, so a shortened one sorts among them as before.
    [&[tag], &key[..key.len().min(INDEXED_KEY_BYTES_MAX + 9)]].concat()
}

fn decode_counts(bytes: &[u8]) -> io::Result<(u64, u64)> {
    from_postcard(bytes).map_err(|_| malformed("a run"))
}

impl IndexTree {
    /// Opens the tree in a directory, or creates an empty one.
    fn open(star: StarId, id: u64, path: &Path) -> io::Result<Self> {
        let tree = tree::Tree::open(path)?;
        let index = Self {
            star,
            id,
            path: path.to_owned(),
            bytes: tree.current_version().bytes().into(),
            tree,
            totals: Mutex::default(),
            damaged_since: OnceLock::new(),
            has_io_error: AtomicBool::default(),
            lost: Vec::new(),
            writing: RwLock::default(),
            copied: Mutex::default(),
            schedule: Mutex::default(),
            empty_ranges: Mutex::default(),
            skipped_entries: AtomicU64::default(),
            compacted_entries: AtomicU64::default(),
            is_closed: AtomicBool::default(),
        };
        index.acknowledge_flushes();
        Ok(index)
    }

    /// Returns its star.
    pub fn star(&self) -> StarId {
        self.star
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the totals of its objects.
    pub fn totals(&self) -> Totals {
        self.totals.lock().clone()
    }

    /// Returns the size of its tables.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Returns when a part of it was first found to be unreadable.
    pub fn damaged_since(&self) -> Option<Time> {
        self.damaged_since.get().copied()
    }

    pub(crate) fn has_io_error(&self) -> bool {
        self.has_io_error.load(Relaxed)
    }

    /// Classifies the error of a read, and records damage.
    fn fault(&self, error: &io::Error) -> ValueFault {
        if is_transient(error) {
            return ValueFault::Inaccessible(format!("{}: {error}", self.path.display()));
        }
        self.has_io_error.fetch_or(is_io_error(error), Relaxed);
        if self.is_closed.load(Relaxed) || self.damaged_since.set(Clock.now()).is_err() {
            return ValueFault::Damaged;
        }
        if is_io_error(error) {
            warn!(directory = %self.path.display(), %error, "a key index cannot be read because of an I/O error, and may be intact. \
                Check the disk and the kernel's log, and restart this server. If the error stays, follow `star status`");
        } else {
            warn!(directory = %self.path.display(), %error, "a key index is damaged. This server copies the star again if other \
                servers can serve it meanwhile; check the kernel's log for disk errors. Otherwise follow `star status`, whose last \
                resort is: {}", star_core::damage::last_resort());
        }
        ValueFault::Damaged
    }

    fn read(&self, key: &[u8]) -> io::Result<Option<lsm_tree::Slice>> {
        self.tree.get(key)
    }

    /// Iterates over the entries with a tag whose keys are in `start..end`.
    fn entries(
        &self,
        tag: u8,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = io::Result<KvPair>> + use<> {
        let start = tagged(tag, start);
        let end = end.map_or_else(|| vec![tag + 1], |end| tagged(tag, end));
        let entries = self.tree.current_version().entries(&start, &end, |_| true);
        let live = entries.filter(|entry| !entry.as_ref().is_ok_and(lsm_tree::InternalValue::is_tombstone));
        live.map(|entry| entry.map(|entry| (entry.key.user_key, entry.value)))
    }

    /// Returns a key's object. This waits for the disk.
    pub fn get(&self, key: &str) -> Result<Option<Record>, ValueFault> {
        let found = self.read(&tagged(tag::OBJECT, key.as_bytes()));
        match found.and_then(|found| found.map(|bytes| Record::decode(&bytes)).transpose()) {
            Err(_) if is_planted("index-damage-reads-as-absent") => Ok(None),
            found => found.map_err(|error| self.fault(&error)),
        }
    }

    /// Returns those of the value files in which an object ends beyond the given length. After an unreadable block, that is all.
    pub(crate) fn files_needed_beyond(&self, mut lengths: BTreeMap<u32, u64>) -> Vec<u32> {
        let mut needed = Vec::new();
        let mut objects = self.objects(&[], &[0xff]);
        while !lengths.is_empty() {
            let Some(object) = objects.next() else { break };
            let Ok((key, record)) = object else { return needed.into_iter().chain(lengths.into_keys()).collect() };
            let Some(stored) = record.stored() else { continue };
            if lengths.get(&stored.spot.file).is_some_and(|length| *length < stored.end(key.len())) {
                lengths.remove(&stored.spot.file);
                needed.push(stored.spot.file);
            }
        }
        needed
    }

    /// Reads the totals and the runs into a catalog.
    fn catalog(&self) -> io::Result<Catalog> {
        let Totals { internal_keys, trailers, deadlines, .. } = self.totals();
        let mut catalog = Catalog::of_cold_keys(internal_keys, trailers, deadlines);
        for entry in self.entries(tag::RUN, &[], None) {
            let (key, value) = entry?;
            let id = key[1..].try_into().map_err(|_| malformed("a run"))?;
            let (chunks, references) = decode_counts(&value)?;
            catalog.add_run(RunId::from(u128::from_be_bytes(id)), chunks, references);
        }
        Ok(catalog)
    }
}
