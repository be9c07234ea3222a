//! Replaces a damaged key index by a new one with its readable objects, once the operator has accepted the loss of the others.
//!
//! The snapshot file names the new index only when that is complete. After a crash before that, the journal is as it was.

use std::{collections::BTreeSet, io, sync::Arc};

use star_core::{
    StarId,
    object::{ChunkRanges, Trailer},
    store::ValueFault,
};
use tracing::warn;

use super::{
    Flush, IndexChange, IndexTree, KeyRange, OpenIndex, Pointer, Record,
    recovery::{may_open_later, open},
    registry::DAMAGED_ID,
};
use crate::{Journal, JournalError, directory::Name, journal::Access, snapshot::NewSnapshot};

/// About the memory that one flush may take, and what each of its entries takes besides its bytes.
const FLUSH_BYTES: usize = 64 << 20;
const OVERHEAD_BYTES: usize = 100;

/// The manifest counts unmerged flushes in one byte.
const FLUSHES_MAX: usize = 230;

fn fault_into_io(fault: ValueFault) -> io::Error {
    io::Error::other(if let ValueFault::Inaccessible(why) = fault { why } else { "a table is not intact".to_owned() })
}

/// Implements [`Journal::replace_damaged_indexes`].
pub(crate) fn replace_damaged_indexes(
    journal: Journal,
    stars: u16,
    adapt: impl Fn(&Journal, StarId, &[u8]) -> Option<Vec<u8>>,
) -> Result<Journal, JournalError> {
    let failed = || JournalError::io("rebuild a key index in", &journal.directory.path);
    let mut next_id = journal.listing.indexes().map(|(_, id)| id).max().unwrap_or(DAMAGED_ID);
    let mut kept = None;
    for star in (0..stars).map(StarId) {
        let Some(damaged) = open_if_damaged(&journal, star).map_err(failed())? else { continue };
        let Some(state) = adapt(&journal, star, &damaged.state) else { continue };
        let kept = match &kept {
            Some(kept) => kept,
            None => &*kept.insert(journal.preserve().map_err(failed())?),
        };
        warn!(%star, kept = %kept.display(), "--lose-objects was given: rebuilding a damaged key index. A copy of the journal is kept");
        next_id += 1;
        if replace_index(&journal, &damaged, next_id, stars, &state).map_err(failed())? {
            warn!(%star, "the key index is rebuilt, and has lost no object");
        } else if damaged.tree.has_io_error() {
            warn!(%star, kept = %kept.display(), "the key index is rebuilt without the keys of blocks for which the disk has returned an \
                I/O error. Those keys may be missing, outdated, or back after a delete. They may be intact in the kept copy. Once the \
                disk works, `star restore` of that directory adds the missing ones");
        } else {
            warn!(%star, "the key index is rebuilt. Keys of its unreadable parts may be missing, outdated, or back after a delete. \
                `star restore` of your latest backup adds the missing ones");
        }
    }
    if kept.is_none() {
        return Ok(journal);
    }
    let (fs, options) = (Arc::clone(&journal.directory.fs), journal.options.clone());
    drop(journal);
    Journal::open_on(fs, options)
}

/// Opens a star's index as a tool does. Returns `None` if it is intact, if there is none, or if nothing of it is readable.
fn open_if_damaged(journal: &Journal, star: StarId) -> io::Result<Option<OpenIndex>> {
    let snapshot = journal.snapshots.iter().find(|snapshot| snapshot.star == star);
    let mut candidates = Vec::new();
    if let Some(OpenIndex { tree, .. }) = snapshot.and_then(|snapshot| snapshot.index.as_ref()) {
        let is_intact = tree.verify_tables().map_err(fault_into_io)?.is_empty();
        candidates.extend((!is_intact).then(|| Pointer::to_any_manifest(tree.id)));
    } else if let Some(state) = snapshot.and_then(|snapshot| snapshot.stored_state()) {
        candidates.extend(Pointer::decode(state));
    } else {
        // The latest one may be from a rebuild that a crash has interrupted.
        candidates = Pointer::to_each_index(&journal.listing, star);
    }
    for pointer in candidates {
        // Otherwise a missing temporary directory would look like an unreadable index.
        tempfile::tempdir()
            .map_err(|error| io::Error::other(format!("{error}. Set TMPDIR to a writable directory")))?;
        match open(star, pointer, &journal.directory.path_of(Name::Index(star, pointer.id)), Access::Read) {
            Ok(index) => return Ok(Some(index)),
            Err(error) if may_open_later(&error) => return Err(error),
            Err(error) => warn!(%star, %error, "nothing of a damaged key index is readable"),
        }
    }
    Ok(None)
}

/// Writes the new index, and makes it the star's snapshot. Returns whether it has all objects.
fn replace_index(journal: &Journal, damaged: &OpenIndex, id: u64, stars: u16, state: &[u8]) -> io::Result<bool> {
    let star = damaged.tree.star;
    let path = journal.directory.path_of(Name::Index(star, id));
    let tree = IndexTree::open(star, id, &path)?;
    // Otherwise each attempt on a full disk would leave a part of an index.
    let is_complete = copy_objects(journal, damaged, &tree, stars, state).inspect_err(|_| {
        journal.directory.remove(&path).unwrap_or_else(|error| warn!(%error, "an unfinished key index stays"));
    })?;
    NewSnapshot::begin(&journal.directory, star, &Pointer::to(&tree)?)?.finish(damaged.needed_from)?;
    journal.directory.publish(Name::Snapshot(star))?;
    journal.directory.sync()?;
    Ok(is_complete)
}

/// Writes the usable objects to an empty index. Returns whether those are all.
fn copy_objects(
    journal: &Journal,
    damaged: &OpenIndex,
    tree: &IndexTree,
    stars: u16,
    state: &[u8],
) -> io::Result<bool> {
    journal.directory.sync()?;
    let source = Source {
        tree: &damaged.tree,
        stars,
        files: (!damaged.tree.lost.is_empty() && !journal.values.lacks_disks())
            .then(|| journal.values.lengths().into_keys().collect()),
    };
    let mut writer = Writer { tree, flush: None, ascending: Some(String::new()), bytes: 0, flushes: 0 };
    let mut is_complete = true;
    let mut written = Ok(());
    let gaps = damaged.tree.salvage(&KeyRange::new("", None), |key, record| {
        if written.is_ok() {
            written = source.is_usable(&record).and_then(|is_usable| {
                is_complete &= is_usable;
                if is_usable { writer.add(key.as_str(), record) } else { Ok(()) }
            });
        }
    });
    is_complete &= gaps.map_err(fault_into_io)?.is_empty();
    written?;
    writer.finish_flush(damaged.needed_from, state)?;
    Ok(is_complete)
}

/// A damaged index.
struct Source<'t> {
    tree: &'t IndexTree,
    stars: u16,
    /// The value files that exist, if a table is lost. Older tables then supply entries whose files may have been freed.
    files: Option<BTreeSet<u32>>,
}

impl Source<'_> {
    fn has_value(&self, record: &Record) -> bool {
        record.stored().zip(self.files.as_ref()).is_none_or(|(stored, files)| files.contains(&stored.spot.file))
    }

    /// Returns whether an object has its value and all its chunks. Otherwise it is omitted, so that a restore adds it again.
    fn is_usable(&self, record: &Record) -> io::Result<bool> {
        if let Some(trailer) = record.header().trailer {
            for part in ChunkRanges::new(trailer.runs(), 0..trailer.size()) {
                match self.tree.get(part.run.chunk_key(part.index, self.tree.star, self.stars).as_str()) {
                    Ok(Some(chunk)) if self.has_value(&chunk) => {}
                    Ok(_) | Err(ValueFault::Damaged) => return Ok(false),
                    Err(fault) => return Err(fault_into_io(fault)),
                }
            }
        }
        Ok(self.has_value(record))
    }
}

/// Writes the new index. A salvage yields ascending keys, and then those around damaged blocks in any order.
struct Writer<'t> {
    tree: &'t IndexTree,
    flush: Option<Flush<'t>>,
    /// The last key, until one has come out of order.
    ascending: Option<String>,
    /// The memory that the flush takes.
    bytes: usize,
    flushes: usize,
}

impl Writer<'_> {
    fn add(&mut self, key: &str, record: Record) -> io::Result<()> {
        // Without a state, no start takes the unfinished index for a snapshot.
        if self.ascending.take_if(|last| **last >= *key).is_some() || self.bytes >= FLUSH_BYTES {
            self.finish_flush(0, &[])?;
        }
        let expires = record.header().trailer.and_then(Trailer::expires_ms).is_some();
        let mut change = IndexChange::new(key, Some(record));
        if let Some(last) = &mut self.ascending {
            key.clone_into(last);
            change.is_new = true;
            change.is_in_order = true;
            self.bytes += if expires { key.len() + OVERHEAD_BYTES } else { 0 };
        } else {
            self.bytes += change.bytes() + OVERHEAD_BYTES;
        }
        let flush = self.flush.take().map_or_else(|| Flush::begin(self.tree), Ok)?;
        self.flush.insert(flush).add(change)
    }

    fn finish_flush(&mut self, needed_from: u64, state: &[u8]) -> io::Result<()> {
        self.bytes = 0;
        self.flushes += 1;
        if self.flushes > FLUSHES_MAX {
            return Err(io::Error::other("too much of it is damaged; `star restore` the journal into a new cluster"));
        }
        let mut flush = self.flush.take().map_or_else(|| Flush::begin(self.tree), Ok)?;
        flush.end_objects()?;
        flush.finish(needed_from, state)
    }
}
