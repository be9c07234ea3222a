//! Writes the changed objects of a star into its key index, as one new run of sorted tables.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use compact_str::CompactString;
use lsm_tree::{InternalValue, ValueType};
use parking_lot::RwLockReadGuard;
use star_core::{
    message::to_postcard,
    object::{RunId, Trailer},
    planted::is_planted,
    store::ValueFault,
};

use super::{
    FORMAT, Header, INDEXED_KEY_BYTES_MAX, IndexTree, Record, Totals, decode_counts,
    table_writer::TableWriter,
    tag, tagged,
    tree::{Run, bytes_of},
};
use crate::fs::BLOCK;

/// A key's state at a flush.
#[derive(Debug)]
pub struct IndexChange {
    key: CompactString,
    record: Option<Record>,
    /// Whether the index is known to lack the key, which saves a lookup.
    pub is_new: bool,
    /// Whether no lower key follows. Otherwise it comes early, because its object was about to change.
    pub is_in_order: bool,
}

impl IndexChange {
    /// Describes a key with its object, or with none.
    pub fn new(key: &str, record: Option<Record>) -> Self {
        Self { key: key.into(), record, is_new: false, is_in_order: false }
    }

    /// Returns about how many bytes it adds to the index.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.record.as_ref().map_or(0, |record| record.as_bytes().len())
    }
}

/// What the server asks for.
#[derive(Debug)]
pub(crate) struct FlushRequest {
    /// The star's index; `None` for the first flush, which has all objects.
    pub(crate) base: Option<Arc<IndexTree>>,
    /// False for a star that is being repaired. Its snapshot then stays as it is.
    pub(crate) is_snapshot: bool,
}

/// A flush that is being written.
pub(crate) struct Flush<'t> {
    tree: &'t IndexTree,
    writer: TableWriter<'t>,
    /// The size of the index before it.
    tree_bytes: u64,
    last_key: Vec<u8>,
    early: BTreeMap<CompactString, IndexChange>,
    pub(crate) totals: Totals,
    /// The keys of deadlines, and whether each exists now.
    deadlines: BTreeMap<Vec<u8>, bool>,
    /// How the numbers of each run's chunks and references change.
    runs: BTreeMap<RunId, (i64, i64)>,
    _writing: RwLockReadGuard<'t, ()>,
}

impl<'t> Flush<'t> {
    pub(crate) fn begin(tree: &'t IndexTree) -> io::Result<Self> {
        let writing = tree.writing.read();
        if tree.is_closed.load(Relaxed) {
            return Err(io::Error::other("the key index is closed"));
        }
        let version = tree.tree.current_version();
        let tree_bytes = version.bytes();
        Ok(Self {
            _writing: writing,
            tree,
            writer: TableWriter::new(&tree.tree, version.seqno() + 1, tree.tree.table_bytes(tree_bytes), &|| Ok(())),
            tree_bytes,
            last_key: Vec::new(),
            early: BTreeMap::new(),
            totals: tree.totals(),
            deadlines: BTreeMap::new(),
            runs: BTreeMap::new(),
        })
    }

    pub(crate) fn add(&mut self, change: IndexChange) -> io::Result<()> {
        if !change.is_in_order {
            self.early.insert(change.key.clone(), change);
            return Ok(());
        }
        while let Some(earlier) = self.early.first_entry().filter(|entry| *entry.key() < change.key) {
            let earlier = earlier.remove();
            self.write_object(&earlier)?;
        }
        self.write_object(&change)
    }

    /// Writes the objects that came early, and sort after all others. [`Self::totals`] are then final.
    pub(crate) fn end_objects(&mut self) -> io::Result<()> {
        std::mem::take(&mut self.early).values().try_for_each(|change| self.write_object(change))
    }

    fn write_object(&mut self, IndexChange { key, record, is_new, .. }: &IndexChange) -> io::Result<()> {
        if key.len() > INDEXED_KEY_BYTES_MAX {
            return Err(io::Error::other(format!("a key has over {INDEXED_KEY_BYTES_MAX} bytes; delete it")));
        }
        match if *is_new { Ok(None) } else { self.tree.get(key) } {
            Ok(Some(old)) => self.count(key, &old, -1),
            Ok(None) if record.is_none() => return Ok(()),
            Err(ValueFault::Inaccessible(cause)) => return Err(io::Error::other(cause)),
            // An unreadable object stays counted, so that nothing that it references is freed.
            Ok(None) | Err(_) => {}
        }
        record.iter().for_each(|record| self.count(key, record, 1));
        self.write(tagged(tag::OBJECT, key.as_bytes()), record.as_ref().map(Record::as_bytes))
    }

    fn count(&mut self, key: &str, record: &Record, sign: i64) {
        let header = record.header();
        let count = if sign > 0 { Totals::add } else { Totals::remove };
        count(&mut self.totals, key, &header, record.stored());
        if let Some(deadline) = header.trailer.and_then(Trailer::expires_ms) {
            self.deadlines.insert([&[tag::DEADLINE][..], &deadline.to_be_bytes(), key.as_bytes()].concat(), sign > 0);
        }
        if let Some(run) = RunId::of_chunk(key) {
            self.runs.entry(run).or_default().0 += sign;
        }
        for run in header.trailer.into_iter().flat_map(Trailer::runs) {
            self.runs.entry(run.id).or_default().1 += sign;
        }
    }

    fn write(&mut self, key: Vec<u8>, value: Option<&[u8]>) -> io::Result<()> {
        assert!(key > self.last_key, "the keys of a flush ascend");
        let kind = if value.is_some() { ValueType::Value } else { ValueType::Tombstone };
        let entry = InternalValue::from_components(&key[..], value.unwrap_or_default(), 0, kind);
        self.last_key = key;
        if self.writer.write(entry)? {
            self.writer.table_bytes = self.tree.tree.table_bytes(self.tree_bytes + bytes_of(&self.writer.tables));
        }
        Ok(())
    }

    fn write_run(&mut self, run: RunId, (chunks, references): (i64, i64)) -> io::Result<()> {
        let key = tagged(tag::RUN, &u128::from(run).to_be_bytes());
        let old = self.tree.read(&key).and_then(|old| old.map_or(Ok((0, 0)), |bytes| decode_counts(&bytes)));
        let counts = match old.map_err(|error| self.tree.fault(&error)) {
            Ok(old) => (old.0.saturating_add_signed(chunks), old.1.saturating_add_signed(references)),
            // Wrong counts could free the chunks of an object.
            Err(_) => return Err(io::Error::other("the references to a run cannot be read")),
        };
        let mut value = Vec::new();
        to_postcard(&counts, &mut value);
        self.write(key, (counts != (0, 0)).then_some(&value[..]))
    }

    /// Makes the flush durable and visible. An empty `state` marks it as no snapshot.
    pub(crate) fn finish(mut self, needed_from: u64, state: &[u8]) -> io::Result<()> {
        for (key, exists) in std::mem::take(&mut self.deadlines) {
            self.write(key, exists.then_some(&[][..]))?;
        }
        for (run, change) in std::mem::take(&mut self.runs).into_iter().filter(|(_, change)| *change != (0, 0)) {
            self.write_run(run, change)?;
        }
        self.write(vec![tag::PADDING], Some(&[0; BLOCK]))?;
        let mut header = vec![FORMAT];
        to_postcard(&Header { needed_from, totals: self.totals.clone(), state }, &mut header);
        self.write(vec![tag::HEADER], Some(&header))?;
        let run = Run::new(self.writer.finish()?).expect("a flush has a header");
        self.tree.tree.commit(|runs| runs.insert(0, run))?;
        *self.tree.totals.lock() = std::mem::take(&mut self.totals);
        if !is_planted("index-checkpoint-not-copied") {
            // The tree has the flush in any case. `Pointer::to` tries again, and keeps it from becoming the snapshot.
            let _ = self.tree.copy_manifest();
        }
        self.tree.measure();
        Ok(())
    }
}
