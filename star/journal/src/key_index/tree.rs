//! The tables of an index as sorted runs, and the atomic change from one version of them to the next.
//!
//! The library opens the directory and reads the tables. It offers no way to choose the tables of a compaction, so Star keeps the list.

use std::{
    fs, io,
    ops::Bound,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Release},
    },
};

use lsm_tree::{
    AbstractTree, InternalValue, SeqNo, SequenceNumberCounter, Slice, Table, TreeId, config::PinningPolicy,
    merge::Merger, mvcc_stream::MvccStream, table::filter::standard_bloom::Builder as Bloom,
};
use parking_lot::{Mutex, MutexGuard, RwLock};
use star_core::collections::Set;
use tracing::debug;

use super::{CACHE, OPEN_FILES, into_io, manifest::Manifest};

/// A table has about this fraction of its tree's size, within the bounds below. Small tables need little free space for a merge.
const TABLE_DIVISOR: u64 = 32;
const TABLE_BYTES_MIN: u64 = 4 << 20;
pub(super) const TABLE_BYTES_MAX: u64 = 32 << 20;

/// Tables whose keys ascend and do not overlap. A run is never empty.
#[derive(Clone)]
pub(super) struct Run {
    /// The number of the table with which it began. It is not stored.
    pub(super) id: u64,
    pub(super) tables: Vec<Table>,
}

impl Run {
    pub(super) fn new(tables: Vec<Table>) -> Option<Self> {
        Some(Self { id: tables.first()?.id(), tables })
    }

    /// Returns the position of the first table that ends at or after a key.
    pub(super) fn position(&self, key: &[u8]) -> usize {
        self.tables.partition_point(|table| **last_key(table) < *key)
    }

    pub(super) fn bytes(&self) -> u64 {
        bytes_of(&self.tables)
    }
}

pub(super) fn first_key(table: &Table) -> &Slice {
    table.metadata.key_range.min()
}

pub(super) fn last_key(table: &Table) -> &Slice {
    table.metadata.key_range.max()
}

pub(super) fn bytes_of<'a>(tables: impl IntoIterator<Item = &'a Table>) -> u64 {
    tables.into_iter().map(|table| table.metadata.file_size).sum()
}

/// Sets whether a table's file is removed when its last handle is dropped.
pub(super) fn set_obsolete(table: &Table, is_obsolete: bool) {
    table.is_deleted.store(is_obsolete, Release);
}

/// The tables that one manifest names. Their files stay as long as it exists.
pub(super) struct Version {
    number: u64,
    /// The newest first: an entry replaces those of its key in all later runs.
    pub(super) runs: Vec<Run>,
}

impl Version {
    /// Returns the number of its manifest.
    pub(super) fn id(&self) -> u64 {
        self.number
    }

    pub(super) fn iter_tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flat_map(|run| &run.tables)
    }

    pub(super) fn bytes(&self) -> u64 {
        bytes_of(self.iter_tables())
    }

    /// Returns the sequence number of the last flush's entries.
    pub(super) fn seqno(&self) -> SeqNo {
        self.iter_tables().map(Table::get_highest_seqno).max().unwrap_or_default()
    }

    /// Iterates over the newest entry of each key in `start..end`, including tombstones. It omits the tables that are not `is_read`.
    pub(super) fn entries<F: Fn(&Table) -> bool + Copy>(
        self: &Arc<Self>,
        start: &[u8],
        end: &[u8],
        is_read: F,
    ) -> impl DoubleEndedIterator<Item = io::Result<InternalValue>> + use<F> {
        let bounds = (Bound::Included(Slice::from(start)), Bound::Excluded(Slice::from(end)));
        let runs = self.runs.iter().enumerate().filter(|_| start < end).map(|(number, run)| {
            let positions = run.position(start)..run.tables.partition_point(|table| **first_key(table) < *end);
            let version = Arc::clone(self);
            let bounds = bounds.clone();
            let tables = positions.filter_map(move |position| {
                let table = &version.runs[number].tables[position];
                is_read(table).then(|| table.range(bounds.clone()))
            });
            tables.flatten()
        });
        let runs: Vec<_> = runs.collect();
        // An exhausted iterator may drop its closure, while the last table is still being read.
        let pinned = Arc::clone(self);
        MvccStream::new(Merger::new(runs)).map(move |entry| {
            let _pinned = &pinned;
            entry.map_err(into_io)
        })
    }
}

/// The state of the manifest on disk.
pub(super) struct Commits {
    /// The highest number that a manifest has had. A failed attempt does not pass its number on.
    last_number: u64,
    /// The new tables of failed changes, which the manifest on disk may name.
    unconfirmed: Vec<Table>,
}

/// An LSM tree without a log or a memory table.
pub(super) struct Tree {
    pub(super) path: PathBuf,
    /// Tells its tables from those of other trees in the shared caches.
    pub(super) id: TreeId,
    pub(super) next_table_id: AtomicU64,
    /// Tests lower it.
    pub(super) table_bytes_min: u64,
    current: RwLock<Arc<Version>>,
    commits: Mutex<Commits>,
}

impl Tree {
    /// Opens the tree in a directory, or creates an empty one. Removes the files that its manifest does not name.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let opened = lsm_tree::Config::new(path, SequenceNumberCounter::default(), SequenceNumberCounter::default())
            .use_cache(Arc::clone(&CACHE))
            .use_descriptor_table(Some(Arc::clone(&OPEN_FILES)))
            .filter_block_pinning_policy(PinningPolicy::all(false))
            .index_block_pinning_policy(PinningPolicy::all(false))
            .open()
            .map_err(into_io)?;
        let version = opened.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter()).filter_map(|run| Run::new(run.to_vec()));
        let runs = runs.collect();
        Ok(Self {
            path: path.to_owned(),
            id: opened.id(),
            next_table_id: opened.next_table_id().into(),
            #[cfg(not(test))]
            table_bytes_min: TABLE_BYTES_MIN,
            #[cfg(test)]
            table_bytes_min: super::test_hooks::TABLE_BYTES_MIN.get().copied().unwrap_or(TABLE_BYTES_MIN),
            current: RwLock::new(Arc::new(Version { number: version.id(), runs })),
            commits: Mutex::new(Commits { last_number: version.id(), unconfirmed: Vec::new() }),
        })
    }

    pub(super) fn current_version(&self) -> Arc<Version> {
        Arc::clone(&self.current.read())
    }

    /// Returns the size of new tables in a tree of this size.
    pub(super) fn table_bytes(&self, tree_bytes: u64) -> u64 {
        (tree_bytes / TABLE_DIVISOR).clamp(self.table_bytes_min, TABLE_BYTES_MAX)
    }

    pub(super) fn get(&self, key: &[u8]) -> io::Result<Option<Slice>> {
        let version = self.current_version();
        let hash = Bloom::get_hash(key);
        let tables = version.runs.iter().filter_map(|run| run.tables.get(run.position(key)));
        for table in tables.filter(|table| **first_key(table) <= *key) {
            if let Some(entry) = table.get(key, SeqNo::MAX, hash).map_err(into_io)? {
                return Ok((!entry.is_tombstone()).then_some(entry.value));
            }
        }
        Ok(None)
    }

    /// Keeps the manifest from changing.
    pub(super) fn lock_manifest(&self) -> MutexGuard<'_, Commits> {
        self.commits.lock()
    }

    /// Changes the runs durably and atomically. Replaced tables are removed once nothing uses them.
    pub(super) fn commit(&self, change: impl FnOnce(&mut Vec<Run>)) -> io::Result<()> {
        let mut commits = self.commits.lock();
        let old = self.current_version();
        let mut runs = old.runs.clone();
        change(&mut runs);
        runs.retain(|run| !run.tables.is_empty());
        commits.last_number += 1;
        let new = Arc::new(Version { number: commits.last_number, runs });
        Manifest::encode(&new)?.stage(&self.path).inspect_err(|_| self.remove_manifest(new.number))?;

        new.iter_tables().for_each(|table| set_obsolete(table, false));
        if let Err(error) = Manifest::publish_staged(&self.path) {
            commits.unconfirmed.extend(tables_only_in(&new, &old));
            return Err(error);
        }
        *self.current.write() = Arc::clone(&new);
        for table in tables_only_in(&old, &new).into_iter().chain(commits.unconfirmed.drain(..)) {
            set_obsolete(&table, true);
        }
        self.remove_manifest(old.number);
        Ok(())
    }

    /// Closes the descriptors of its tables. The shared cache would keep them, and so the space of removed files.
    pub(super) fn close_files(&self) {
        self.current_version()
            .iter_tables()
            .for_each(|table| OPEN_FILES.remove_for_table(&(self.id, table.id()).into()));
    }

    fn remove_manifest(&self, number: u64) {
        if let Err(error) = fs::remove_file(self.path.join(format!("v{number}"))) {
            debug!(directory = %self.path.display(), %error, "an unused manifest stays until the next start");
        }
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.close_files();
    }
}

fn tables_only_in(version: &Version, other: &Version) -> Vec<Table> {
    let others: Set<u64> = other.iter_tables().map(Table::id).collect();
    version.iter_tables().filter(|table| !others.contains(&table.id())).cloned().collect()
}
