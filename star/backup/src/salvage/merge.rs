//! Merges the journals (write-ahead logs and snapshots) of stopped servers into one set of objects, for `star store salvage` and
//! `star restore`. Values in value files are read one at a time.
//!
//! The keys are divided into ranges (*slices*) that fit into memory, and one of them at a time is loaded from the snapshots.

use std::{borrow::Cow, cell::OnceCell, collections::BTreeMap, path::PathBuf, rc::Rc};

use serde_json::json;
use star::protocol::{
    Recovered,
    salvage::{Found, Loss, Merged, Source},
};
use star_core::{
    Key, StarId, Version,
    object::{INTERNAL_PREFIX, is_internal},
    planted::test_variable,
    store::{Commit, MemoryStore, Modified, Object, Summary, prelude::*},
};
use star_journal::{Body, Entry, IndexTree, Journal, JournalError, KeyRange, Record, SnapshotItem};

use super::{Chunks, StoredObject, journal::OfflineJournal};

/// Why journals cannot be merged.
#[derive(Debug, thiserror::Error)]
pub enum MergeError {
    /// A journal cannot be opened.
    #[error(transparent)]
    Open(JournalError),
    /// A journal cannot be read.
    #[error(transparent)]
    Read(JournalError),
    /// Every replay has failed, for these reasons.
    #[error("no journal can be replayed: {}", .0.join("; "))]
    NoReplay(Vec<String>),
    /// The cluster is unknown.
    #[error("no journal has a readable record of its cluster")]
    NoCluster,
    /// Two journals name these different clusters.
    #[error("the journals belong to different clusters: {0} and {1}")]
    DifferentClusters(String, String),
}

/// Journals of one cluster. No server can use them while they are open.
pub struct Journals {
    opened: Vec<OfflineJournal>,
    stars: u16,
    /// The first slice, which is the only one unless a journal has a key index.
    first: Rc<Slice>,
    later: Vec<KeyRange>,
    /// Why journals could not be replayed.
    pub skipped: Vec<String>,
}

/// A range of keys, as each journal has it.
pub struct Slice {
    range: KeyRange,
    sources: Vec<Source>,
    /// For each source, the number of its journal, and what else was loaded from that.
    loaded: Vec<(usize, Loaded)>,
}

impl Slice {
    fn new(range: KeyRange) -> Self {
        Self { range, sources: Vec::new(), loaded: Vec::new() }
    }

    fn add(&mut self, number: usize, opened: &[OfflineJournal], stars: u16) -> Result<(), JournalError> {
        let journal = &opened[number];
        let all: Vec<&Journal> = opened.iter().map(|one| &one.journal).collect();
        let (node, recovered, loaded) = journal.replay(stars, &self.range, &all)?;
        let source = Source::new(journal.name(), node, recovered, journal.has_end());
        self.sources.push(source.with_unreadable_keys(loaded.unreadable.keys().copied().collect()));
        self.loaded.push((number, loaded));
        Ok(())
    }
}

/// Adds the losses of a slice to those of earlier ones. Only unreadable keys differ between slices.
pub fn add_losses(all: &mut Vec<Loss>, of_slice: &[Loss]) {
    for loss in of_slice {
        match all.binary_search_by_key(&loss.star, |known| known.star) {
            Ok(place) => all[place].has_unreadable_keys |= loss.has_unreadable_keys,
            Err(place) => all.insert(place, loss.clone()),
        }
    }
}

impl Journals {
    /// Opens and replays journals without changing them. Fails if one is in use, or if none can be replayed.
    pub fn open(directories: &[PathBuf], disks: &[PathBuf]) -> Result<Self, MergeError> {
        let opened = directories.iter().map(|path| OfflineJournal::with_disks(path, disks).map_err(MergeError::Open));
        let opened = opened.collect::<Result<Vec<_>, _>>()?;
        let stars = stars_of(&opened)?;
        let mut later = slices(opened.iter().map(|one| &one.journal)).map_err(MergeError::Read)?;
        let mut first = Slice::new(later.remove(0));
        let errors = (0..opened.len()).filter_map(|number| first.add(number, &opened, stars).err());
        let skipped: Vec<String> = errors.map(|error| error.to_string()).collect();
        if first.sources.is_empty() {
            return Err(MergeError::NoReplay(skipped));
        }
        Ok(Self { opened, stars, first: Rc::new(first), later, skipped })
    }

    /// Describes each damaged place, also those that cost no object.
    pub fn damage(&self) -> impl Iterator<Item = String> {
        self.opened.iter().flat_map(|one| &one.damage).map(ToString::to_string)
    }

    /// Replays the slices one at a time, in the order of their keys.
    pub fn slices(&self) -> impl Iterator<Item = Result<Rc<Slice>, JournalError>> {
        let later = self.later.iter().map(|range| {
            let mut slice = Slice::new(range.clone());
            self.first.loaded.iter().try_for_each(|(number, _)| slice.add(*number, &self.opened, self.stars))?;
            Ok(Rc::new(slice))
        });
        std::iter::once(Ok(Rc::clone(&self.first))).chain(later)
    }

    /// Chooses the latest object of each key in a slice.
    pub fn merge<'j>(&'j self, slice: &'j Slice) -> Objects<'j> {
        let mut merged = Merged::of(&slice.sources);
        merged.objects.retain(|key, _| slice.range.contains(key.as_str().as_bytes()) || is_internal(key.as_str()));
        let mut entries = Entries::new();
        let mut add = |journal: &'j Journal, entry: Entry<'j>| {
            if merged.objects.get(&entry.key).is_some_and(|found| found.value.is_err()) {
                entries.entry(entry.key.clone()).or_insert_with(|| Vec::with_capacity(1)).push((journal, entry));
            }
        };
        for journal in self.opened.iter().map(|one| &one.journal) {
            let damaged =
                journal.damaged_snapshots().flat_map(|snapshot| snapshot.items).filter_map(|item| match item {
                    SnapshotItem::Object(entry) | SnapshotItem::Scanned(entry) | SnapshotItem::Unconfirmed(entry) => {
                        Some(entry)
                    }
                    SnapshotItem::Hole => None,
                });
            let intact = journal.objects_outside_indexes().flat_map(|(_, entries)| entries).flatten();
            intact.chain(damaged).for_each(|entry| add(journal, entry));
        }
        for (number, loaded) in &slice.loaded {
            let journal = &self.opened[*number].journal;
            loaded.stored.iter().for_each(|(key, record)| add(journal, record.entry(key.clone())));
            for (other, key, record) in &loaded.stored_elsewhere {
                add(&self.opened[*other].journal, record.entry(key.clone()));
            }
        }
        Objects { merged, entries, journals: &self.opened, logged: OnceCell::new() }
    }
}

/// Returns the number of stars of the one cluster that the journals belong to.
fn stars_of(journals: &[OfflineJournal]) -> Result<u16, MergeError> {
    let clusters = journals.iter().filter_map(|opened| opened.metadata().ok()?.cluster);
    let mut clusters: Vec<_> = clusters.map(|state| (state.cluster, state.stars.len() as u16)).collect();
    clusters.dedup();
    match &clusters[..] {
        [(_, stars)] => Ok(*stars),
        [] => {
            // The log loses its beginning only once every star has a snapshot.
            let damaged = journals.iter().flat_map(|opened| opened.journal.salvage().map(|(star, ..)| star.0));
            damaged.max().and_then(|last| last.checked_add(1)).ok_or(MergeError::NoCluster)
        }
        [(first, _), (second, _), ..] => Err(MergeError::DifferentClusters(first.clone(), second.clone())),
    }
}

/// The snapshot entries that may hold each key's value.
type Entries<'j> = BTreeMap<Key, Vec<(&'j Journal, Entry<'j>)>>;

/// The values in the logs, by the key and version of their writes.
type LoggedValues<'j> = BTreeMap<(Key, Version), Vec<&'j [u8]>>;

/// The merged objects of one slice of some journals, with all chunks.
pub struct Objects<'j> {
    /// The newest copy of each object.
    pub merged: Merged<'j>,
    entries: Entries<'j>,
    journals: &'j [OfflineJournal],
    /// Collected when the first value is unreadable elsewhere.
    logged: OnceCell<LoggedValues<'j>>,
}

impl<'j> Objects<'j> {
    /// Iterates over the objects, without chunks and holds. An object is `None` if its stored value is unreadable.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, Option<StoredObject<'_>>)> {
        self.merged.objects.iter().filter(|(key, _)| !is_internal(key.as_str())).map(move |(key, found)| {
            let describe = |value| StoredObject::new(self, key, (found.version, found.modified), found.encoding, value);
            (key, self.value(key, *found).and_then(describe))
        })
    }

    /// Reads a stored value from any journal that has an intact copy.
    fn value(&self, key: &Key, found: Found<'j>) -> Option<Cow<'j, [u8]>> {
        let Found { version, encoding, .. } = found;
        let digest = match found.value {
            Ok(value) => return Some(Cow::Borrowed(value)),
            Err(digest) => digest,
        };
        let is_intact = |value: &Cow<'j, [u8]>| Object { value, encoding, version }.digest() == digest;
        let in_snapshots = || {
            let same = self.entries.get(key)?.iter().filter(|(_, entry)| entry.version == version);
            same.filter_map(|(journal, entry)| journal.value_of(entry).ok()).find(is_intact)
        };
        let in_logs = || {
            let values = self.logged.get_or_init(|| self.logged_values()).get(&(key.clone(), version))?;
            values.iter().map(|value| Cow::Borrowed(*value)).find(is_intact)
        };
        self.merged.copy_of(key, found, digest).or_else(in_snapshots).or_else(in_logs)
    }

    fn logged_values(&self) -> LoggedValues<'j> {
        let mut logged = LoggedValues::new();
        for (key, version, value) in
            Recovered::logged_values(self.journals.iter().flat_map(|one| one.journal.batches()))
        {
            logged.entry((key, version)).or_default().push(value);
        }
        logged
    }
}

impl Chunks for Objects<'_> {
    fn stars(&self) -> u16 {
        self.merged.stars
    }

    fn chunk(&self, key: &Key) -> Option<Cow<'_, [u8]>> {
        self.value(key, *self.merged.objects.get(key)?)
    }
}

/// Returns whether the star's first writes are gone, and no usable snapshot replaces them.
fn lacks_snapshot(loss: &Loss) -> bool {
    loss.missing.first().is_some_and(|first| *first.start() == 1)
}

/// Describes a loss in JSON.
pub fn loss_json(loss: &Loss) -> serde_json::Value {
    json!({
        "star": loss.star.0,
        "missing": loss.missing.iter().map(|range| [*range.start(), *range.end()]).collect::<Vec<_>>(),
        "snapshot_lost": lacks_snapshot(loss),
        "end_unknown": loss.is_end_unknown,
        "base_uncertain": loss.is_base_uncertain,
        "index_damaged": loss.has_unreadable_keys,
    })
}

/// Describes a loss in lines of text.
pub fn loss_lines(loss: &Loss) -> Vec<String> {
    let ranges = loss.missing.iter().map(|range| match (range.start(), range.end()) {
        (first, last) if first == last => format!("no journal has write {first}"),
        (first, last) => format!("no journal has writes {first} to {last}"),
    });
    let flags = [
        (lacks_snapshot(loss), "no journal has a usable snapshot or the start of the log"),
        (
            loss.has_unreadable_keys,
            "a part of the best copy's key index is unreadable. Keys there may be missing or outdated: `star store verify` shows their range",
        ),
        (loss.is_end_unknown, "no journal proves where the log ended, so later writes may be missing"),
        (
            loss.is_base_uncertain,
            "the best copy is unfinished or predates the last restart, so objects may be outdated",
        ),
    ];
    let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, text)| text.to_owned());
    ranges.chain(flags).map(|text| format!("star {}: {text}", loss.star.0)).collect()
}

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
    stored_elsewhere: Vec<(usize, Key, Record)>,
    /// The parts of the slice in which key indexes are unreadable, by star.
    pub unreadable: BTreeMap<StarId, Vec<KeyRange>>,
}

/// Puts the snapshots' objects in a slice into a store, with all chunks. Values in value files stay there: the store has only their
/// digests, as for damaged values. Where a key index is unreadable, the objects come from the `others`.
pub(super) fn load_slice(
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
