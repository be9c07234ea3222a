//! Divides the keys of stopped servers' journals into ranges (*slices*) that fit into memory, and loads one of them from the snapshots.

use std::collections::BTreeMap;

use star_core::{
    Key, StarId,
    object::{INTERNAL_PREFIX, is_internal},
    planted::test_variable,
    store::{Commit, MemoryStore, Modified, Summary, prelude::*},
};
use star_journal::{Body, Entry, IndexTree, Journal, JournalError, KeyRange, Record};

/// About the memory that the keys of one slice take, in all journals together.
const SLICE_BYTES: usize = 96 << 20;

/// About the memory that a loaded object takes besides its key and its value.
const OBJECT_OVERHEAD_BYTES: usize = 400;

/// The slices are this exact.
const SAMPLES_PER_SLICE: usize = 256;

/// Returns ascending ranges that contain all keys. Journals without a key index have one range.
pub(super) fn slices<'j>(journals: impl Iterator<Item = &'j Journal>) -> Result<Vec<KeyRange>, JournalError> {
    // Tests shrink the slices, so that a few keys fill several.
    let for_test = test_variable("TEST_STAR_SLICE_BYTES").and_then(|bytes| bytes.parse().ok());
    let slice_bytes = for_test.unwrap_or(SLICE_BYTES);
    let all = KeyRange::new("", None);
    let mut samples = Vec::new();
    for journal in journals {
        for (index, _) in journal.indexes() {
            let mut bytes = 0;
            read_index(journal, index, &all, |key, record| {
                bytes += OBJECT_OVERHEAD_BYTES + key.len() + record.as_bytes().len();
                if bytes >= slice_bytes / SAMPLES_PER_SLICE {
                    samples.push((key, std::mem::take(&mut bytes)));
                }
            })?;
        }
    }
    samples.sort_unstable();
    let mut slices = Vec::new();
    let mut rest = all;
    let mut bytes = 0;
    for (key, sample_bytes) in samples {
        bytes += sample_bytes;
        if bytes >= slice_bytes {
            bytes = 0;
            let mut slice = rest.clone();
            slice.end = KeyRange::successor(key.as_str());
            rest.start.clone_from(&slice.end);
            slices.push(slice);
        }
    }
    slices.push(rest);
    Ok(slices)
}

/// Visits the readable objects in a range of an index, and returns the ranges that are unreadable.
fn read_index(
    journal: &Journal,
    index: &IndexTree,
    range: &KeyRange,
    visit: impl FnMut(Key, Record),
) -> Result<Vec<KeyRange>, JournalError> {
    index.salvage(range, visit).map_err(|fault| journal.read_error(fault, "a key index"))
}

/// What is known of a slice's snapshots besides the objects.
#[derive(Default)]
pub struct Loaded {
    /// The objects from key indexes whose values are in value files.
    pub(super) stored: BTreeMap<Key, Record>,
    /// The same for objects from other copies, each with the number of its journal.
    pub(super) stored_elsewhere: Vec<(usize, Key, Record)>,
    /// The parts of the slice in which key indexes are unreadable, by star.
    pub unreadable: BTreeMap<StarId, Vec<KeyRange>>,
}

/// Puts the snapshots' objects in a slice into a store, with all chunks. Values in value files stay there: the store has only their
/// digests, as for damaged values. Where a key index is unreadable, the objects come from the `others`.
pub(super) fn load(
    journal: &Journal,
    slice: &KeyRange,
    others: &[&Journal],
    store: &mut MemoryStore,
) -> Result<Loaded, JournalError> {
    let mut has_space = true;
    for entry in journal.objects_outside_indexes().flat_map(|(_, objects)| objects) {
        let entry = entry?;
        if is_internal(entry.key.as_str()) || slice.contains(entry.key.as_str().as_bytes()) {
            has_space &= insert(store, entry);
        }
    }
    let mut loaded = Loaded::default();
    for (index, _) in journal.indexes() {
        let mut add = |key: Key, record: Record| {
            if store.header_of(&key).is_none() {
                has_space &= insert(store, record.entry(key.clone()));
                loaded.stored.extend(record.stored().is_some().then_some((key, record)));
            }
        };
        // An object with an unreadable chunk is reported by its key.
        let chunk_gaps = read_index(journal, index, &KeyRange::new(INTERNAL_PREFIX, None), &mut add)?;
        let gaps = read_index(journal, index, slice, add)?;
        if !gaps.is_empty() {
            loaded.unreadable.insert(index.star(), gaps.clone());
        }
        for gap in chunk_gaps.iter().chain(&gaps) {
            has_space &= fill_gap(index.star(), gap, others, store, &mut loaded)?;
        }
    }
    if has_space { Ok(loaded) } else { Err(journal.no_room(u64::MAX)) }
}

/// Gives each key in a gap the highest version in any snapshot or index of the star, however old that is. Returns whether all fit.
fn fill_gap(
    star: StarId,
    gap: &KeyRange,
    journals: &[&Journal],
    store: &mut MemoryStore,
    loaded: &mut Loaded,
) -> Result<bool, JournalError> {
    let mut has_space = true;
    let mut add = |entry: Entry<'_>| {
        if store.look_up(&entry.key).0 < Some(entry.version) {
            has_space &= insert(store, entry);
        }
    };
    for (number, journal) in journals.iter().enumerate() {
        let snapshots = journal.objects_outside_indexes().filter(|(of, _)| *of == star);
        let entries = snapshots.flat_map(|(_, entries)| entries).flatten();
        entries.filter(|entry| gap.contains(entry.key.as_str().as_bytes())).for_each(&mut add);
        let indexes = journal.indexes().map(|(index, _)| index).chain(journal.replaced_indexes());
        for index in indexes.filter(|index| index.star() == star) {
            read_index(journal, index, gap, |key, record| {
                add(record.entry(key.clone()));
                loaded.stored_elsewhere.extend(record.stored().is_some().then_some((number, key, record)));
            })?;
        }
    }
    Ok(has_space)
}

fn insert(store: &mut MemoryStore, Entry { key, encoding, version, body, trailer }: Entry<'_>) -> bool {
    match body {
        Body::Here(value) => store.place(&key, encoding, value.len()).is_ok_and(|place| {
            store.fill(place, 0, value);
            store.publish(Commit { modified: Modified::from_bytes(trailer), ..Commit::new(&key, place, version) });
            true
        }),
        Body::Stored(stored) => {
            let summary = Summary { version, value_bytes: 0, digest: stored.digest };
            store.publish_damaged(&key, encoding, summary, trailer).is_ok()
        }
    }
}
