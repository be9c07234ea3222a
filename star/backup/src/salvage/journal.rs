//! Reads the journal (write-ahead log, snapshots and value files) of one stopped server.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use star::{
    add_damaged_snapshots,
    protocol::{NodeConfig, RecoverError, Recovered, StarNode, salvage::with_logged_writes},
};
use star_core::{
    Clock, Incarnation, ServerId, StarId,
    key::Key,
    object::is_internal,
    store::{MemoryStore, Object, prelude::*},
};
use star_journal::{Body, DamageKind, Entry, Journal, JournalError, KeyRange};

use super::{
    Chunks, StoredObject,
    merge::{self, Loaded},
};

/// A journal that is open for reading. No server can use it while it is open.
pub struct OfflineJournal {
    /// Its directory.
    pub path: PathBuf,
    /// Its files.
    pub journal: Journal,
    /// The damage that was found when it was opened.
    pub damage: Vec<JournalError>,
}

impl OfflineJournal {
    /// Opens a journal whose data disks may have moved to these paths.
    pub fn with_disks(path: &Path, disks: &[PathBuf]) -> Result<Self, JournalError> {
        let (journal, damage) = Journal::open_to_read(path, disks)?;
        Ok(Self { path: path.to_owned(), journal, damage })
    }

    /// Returns the directory's name without the suffix of an archive. That is the server's name, unless the journal was copied.
    pub(super) fn name(&self) -> String {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        name.split(".damaged-").next().unwrap_or_default().to_owned()
    }

    /// Returns false if writes may be missing at the end although the log shows no gap.
    pub(super) fn has_end(&self) -> bool {
        let is_given_up = self.damage.len() > self.journal.damage().len();
        !(self.journal.lacks_end() || self.journal.is_incomplete() || is_given_up)
    }

    /// Reads the cluster state and the incarnations from the intact records, without a replay.
    pub fn metadata(&self) -> Result<Recovered, JournalError> {
        let records = self.damaged_states().chain(self.journal.states()).chain(self.journal.batches());
        Recovered::inspect(records).map_err(|what| self.damaged(what))
    }

    /// Returns the stars whose key indexes have shown damage so far.
    pub fn damaged_indexes(&self) -> Vec<StarId> {
        let indexes = self.journal.indexes().map(|(index, _)| index);
        indexes.filter(|index| index.damaged_since().is_some()).map(|index| index.star()).collect()
    }

    /// Returns whether a server cannot open one of the key indexes. Only those snapshots are directories.
    pub fn has_lost_index(&self) -> bool {
        self.journal
            .damage()
            .iter()
            .any(|damage| matches!(damage.kind, DamageKind::Snapshot(_)) && damage.path.is_dir())
    }

    /// Describes each table of a key index that has a wrong checksum.
    pub fn damaged_tables(&self) -> Result<Vec<String>, JournalError> {
        let mut lines = Vec::new();
        for (index, _) in self.journal.indexes() {
            let star = index.star();
            for table in index.verify_tables().map_err(|fault| self.journal.read_error(fault, "a key index"))? {
                lines.push(format!(
                    "the key index of star {star} has a wrong checksum in index-{star}-*/tables/{table}"
                ));
            }
        }
        Ok(lines)
    }

    /// Iterates over the intact states of the damaged snapshots.
    fn damaged_states(&self) -> impl Iterator<Item = &[u8]> {
        self.journal.damaged_snapshots().filter_map(|snapshot| snapshot.state)
    }

    /// Replays the journal as a server does, for its claims. The node has only the objects that the log changes, and chunks.
    pub fn replay_log(mut self, stars: u16) -> Result<(StarNode<MemoryStore>, Recovered), JournalError> {
        // A server cannot open these.
        self.damaged_indexes().into_iter().for_each(|star| self.journal.reject_index(star));
        let mut no_keys = KeyRange::new("", None);
        no_keys.end.clear();
        self.replay(stars, &no_keys, &[]).map(|(node, recovered, _)| (node, recovered))
    }

    /// Replays the journal as a server does. The node's objects are right for chunks, and for the keys in `slice`.
    ///
    /// The `others` supply the objects in unreadable parts of key indexes.
    pub(super) fn replay(
        &self,
        stars: u16,
        slice: &KeyRange,
        others: &[&Journal],
    ) -> Result<(StarNode<MemoryStore>, Recovered, Loaded), JournalError> {
        let mut store = MemoryStore::new(stars, u64::MAX).with_value_files(self.journal.values().clone());
        let loaded = merge::load_slice(&self.journal, slice, others, &mut store)?;
        let config = NodeConfig { is_durable: true, ..NodeConfig::new(ServerId::default(), "", Incarnation(1), stars) };
        let damaged = |error: RecoverError| self.damaged(error.to_string());
        let (mut node, mut recovered) =
            StarNode::try_recover(Clock.now(), config, store, self.journal.states(), self.journal.log())
                .map_err(damaged)?;
        add_damaged_snapshots(&mut node, &self.journal).map_err(damaged)?;
        recovered.cluster = recovered.cluster.or_else(|| Recovered::first_cluster(self.damaged_states()));
        Ok((node, recovered, loaded))
    }

    /// Divides the keys into ranges that are loaded one at a time.
    pub fn slices(&self) -> Result<Vec<KeyRange>, JournalError> {
        merge::slices([&self.journal].into_iter())
    }

    /// Reads every object.
    pub fn check(&self) -> Result<Findings, JournalError> {
        let mut findings = Findings::default();
        for slice in self.slices()? {
            let contents = self.contents(slice)?;
            findings.objects += contents.keys().count() as u64;
            findings.damaged_values.extend(contents.damaged_values());
            for (star, gaps) in contents.loaded.unreadable {
                gaps.into_iter().for_each(|gap| findings.add_gap(star, gap));
            }
            findings.damaged_stars = contents.damaged_stars;
        }
        Ok(findings)
    }

    /// Replays the journal, and returns the objects of one slice.
    pub fn contents(&self, slice: KeyRange) -> Result<Contents<'_>, JournalError> {
        let stars = self.metadata()?.cluster.map(|cluster| cluster.stars.len() as u16);
        if stars.is_none() && !self.damage.is_empty() {
            return Err(self.damaged("it has no readable record of its cluster".to_owned()));
        }
        let stars = stars.unwrap_or(1);
        let (node, recovered, loaded) = self.replay(stars, &slice, &[])?;
        let damaged_stars = recovered.logs.iter().filter(|(_, log)| log.is_damaged()).map(|(star, _)| star.0).collect();
        let entries = self.journal.objects_outside_indexes().flat_map(|(_, objects)| objects).flatten();
        let stored = entries.filter(|entry| matches!(entry.body, Body::Stored(_)));
        let stored = stored.map(|entry| (entry.key.clone(), entry)).collect();
        let uncommitted = node.store().dirty_keys().filter(|key| !is_internal(key.as_str())).cloned().collect();
        Ok(Contents {
            journal: &self.journal,
            store: with_logged_writes(node),
            stars,
            slice,
            stored,
            loaded,
            damaged_stars,
            uncommitted,
        })
    }

    /// Returns the error for damage in this journal.
    pub fn damaged(&self, what: String) -> JournalError {
        JournalError::Damaged { path: self.path.clone(), what }
    }
}

/// What a read of all objects has found.
#[derive(Default)]
pub struct Findings {
    pub objects: u64,
    /// The keys whose values are not completely readable.
    pub damaged_values: Vec<String>,
    /// The stars that have lost records.
    pub damaged_stars: Vec<u16>,
    /// The unreadable parts of key indexes, by star.
    gaps: BTreeMap<StarId, Vec<KeyRange>>,
}

impl Findings {
    /// Adds a gap, and joins it with an earlier one if a slice has ended between them.
    fn add_gap(&mut self, star: StarId, gap: KeyRange) {
        let gaps = self.gaps.entry(star).or_default();
        match gaps.iter_mut().find(|earlier| earlier.end == gap.start) {
            Some(earlier) => earlier.end = gap.end,
            None => gaps.push(gap),
        }
    }

    /// Describes the unreadable keys and values.
    pub fn unreadable(&self) -> impl Iterator<Item = String> {
        let gaps = self.gaps.iter().flat_map(|(star, gaps)| gaps.iter().map(move |gap| (star, gap)));
        let indexes = gaps.map(|(star, gap)| {
            let [start, end] = [&gap.start, &gap.end].map(|bound| describe_bound(bound));
            format!("a part of the key index of star {star} cannot be read (index-{star}-*), between {start} and {end}")
        });
        indexes.chain(self.damaged_values.iter().map(|key| format!("the value of {key:?} cannot be read")))
    }
}

/// Describes the start or the end of a range of keys.
fn describe_bound(bound: &[u8]) -> String {
    match bound {
        [] => "the first key".to_owned(),
        [u8::MAX] => "the last key".to_owned(),
        [key @ .., 0] | key => format!("{:?}", String::from_utf8_lossy(key)),
    }
}

/// The objects in one slice of a replayed journal.
pub struct Contents<'j> {
    journal: &'j Journal,
    store: MemoryStore,
    stars: u16,
    /// The snapshots' objects whose values are in value files.
    stored: BTreeMap<Key, Entry<'j>>,
    slice: KeyRange,
    pub loaded: Loaded,
    /// The stars that have lost records.
    pub damaged_stars: Vec<u16>,
    /// The keys whose last write is logged, but not recorded as committed.
    pub uncommitted: BTreeSet<Key>,
}

impl Contents<'_> {
    /// Returns a key's stored value; `None` if it is unreadable.
    fn value(&self, key: &Key) -> Option<Cow<'_, [u8]>> {
        if self.store.value_fault(key).is_none() {
            return self.store.get(key).object.map(|object| Cow::Borrowed(object.value));
        }
        if let Some(value) = self.store.read_referenced(key) {
            return Some(Cow::Owned(value));
        }
        let summary = self.store.summary(key)?;
        let is_current = |entry: &&Entry<'_>| (entry.version, digest_of(entry)) == (summary.version, summary.digest);
        let indexed = self.loaded.stored.get(key).map(|record| record.entry(key.clone()));
        self.journal.value_of(self.stored.get(key).or(indexed.as_ref()).filter(is_current)?).ok()
    }

    /// Iterates over the keys of the objects, without those of chunks and holds.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let keys = self.store.objects().map(|(key, ..)| key);
        keys.filter(|key| self.slice.contains(key.as_str().as_bytes()) && !is_internal(key.as_str()))
    }

    /// Returns a key's object; `None` if its stored value is unreadable.
    pub fn object<'s>(&'s self, key: &'s Key) -> Option<StoredObject<'s>> {
        let header = self.store.header_of(key)?;
        StoredObject::new(self, key, (header.version, header.modified), header.encoding, self.value(key)?)
    }

    /// Reads every object, and returns the keys of those that are not completely readable.
    fn damaged_values(&self) -> Vec<String> {
        let is_damaged = |key: &&Key| !self.object(key).is_some_and(|object| object.is_complete());
        self.keys().filter(is_damaged).map(|key| key.as_str().to_owned()).collect()
    }
}

impl Chunks for Contents<'_> {
    fn stars(&self) -> u16 {
        self.stars
    }

    fn chunk(&self, key: &Key) -> Option<Cow<'_, [u8]>> {
        self.value(key)
    }
}

/// Returns the digest of a snapshot's object without reading a value file.
fn digest_of(entry: &Entry<'_>) -> u64 {
    match entry.body {
        Body::Here(value) => Object { value, encoding: entry.encoding, version: entry.version }.digest(),
        Body::Stored(stored) => stored.digest,
    }
}
