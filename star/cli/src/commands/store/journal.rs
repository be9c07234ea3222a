//! `star store stat`, `verify` and `dump` for the journal (write-ahead log, snapshots and value files) of a stopped server.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use serde_json::json;
use star::{
    add_damaged_snapshots,
    protocol::{NodeConfig, RecoverError, Recovered, StarNode, salvage::with_logged_writes},
};
use star_core::{
    Clock, Incarnation, ServerId, StarId,
    key::Key,
    object::{INTERNAL_PREFIX, is_internal},
    store::{MemoryStore, Object, Store},
};
use star_objstore::journal::{Body, DamageKind, Entry, Journal, JournalError, KeyRange};

use super::{
    dump::print_object,
    slices::{self, Loaded},
    stored_object::{Chunks, StoredObject},
};
use crate::{
    args::GlobalArgs,
    commands::disk::configured_disks,
    error::{CliError, CliResult, Exit},
    output,
};

/// What a server does with an incomplete journal.
const IGNORED: &str = "a server discards it, and recovers from its mapped store or from other replicas";

const SALVAGE: &str =
    "`star store salvage DIR... FILE` recovers the readable objects of the cluster's journals into a backup";

/// A journal that is open for reading. No server can use it while it is open.
pub(crate) struct OfflineJournal {
    path: PathBuf,
    journal: Journal,
    damage: Vec<JournalError>,
}

impl OfflineJournal {
    /// Opens a journal whose data disks may have moved to these paths.
    pub(crate) fn with_disks(path: &Path, disks: &[PathBuf]) -> Result<Self, JournalError> {
        let (journal, damage) = Journal::open_to_read_with(path, disks)?;
        Ok(Self { path: path.to_owned(), journal, damage })
    }

    pub(super) fn journal(&self) -> &Journal {
        &self.journal
    }

    pub(super) fn damage(&self) -> &[JournalError] {
        &self.damage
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
    pub(crate) fn metadata(&self) -> Result<Recovered, JournalError> {
        let records = self.damaged_states().chain(self.journal.states()).chain(self.journal.batches());
        Recovered::inspect(records).map_err(|what| self.damaged(what))
    }

    /// Returns the stars whose key indexes have shown damage so far.
    fn damaged_indexes(&self) -> Vec<StarId> {
        let indexes = self.journal.indexes().map(|(index, _)| index);
        indexes.filter(|index| index.damaged_since().is_some()).map(|index| index.star()).collect()
    }

    /// Returns whether a server cannot open one of the key indexes. Only those snapshots are directories.
    fn has_lost_index(&self) -> bool {
        self.journal
            .damage()
            .iter()
            .any(|damage| matches!(damage.kind, DamageKind::Snapshot(_)) && damage.path.is_dir())
    }

    /// Describes each table of a key index that has a wrong checksum.
    fn damaged_tables(&self) -> Result<Vec<String>, JournalError> {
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
    pub(crate) fn replay_log(mut self, stars: u16) -> Result<(StarNode<MemoryStore>, Recovered), JournalError> {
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
        let loaded = slices::load(&self.journal, slice, others, &mut store)?;
        let config = NodeConfig { is_durable: true, ..NodeConfig::new(ServerId::default(), "", Incarnation(1), stars) };
        let damaged = |error: RecoverError| self.damaged(error.to_string());
        let (mut node, mut recovered) =
            StarNode::try_recover(Clock.now(), config, store, self.journal.states(), self.journal.log())
                .map_err(damaged)?;
        add_damaged_snapshots(&mut node, &self.journal).map_err(damaged)?;
        recovered.cluster = recovered.cluster.or_else(|| Recovered::first_cluster(self.damaged_states()));
        Ok((node, recovered, loaded))
    }

    fn slices(&self) -> Result<Vec<KeyRange>, JournalError> {
        slices::slices([&self.journal].into_iter())
    }

    /// Reads every object.
    fn check(&self) -> Result<Findings, JournalError> {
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

    fn contents(&self, slice: KeyRange) -> Result<Contents<'_>, JournalError> {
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

    fn damaged(&self, what: String) -> JournalError {
        JournalError::Damaged { path: self.path.clone(), what }
    }
}

/// What a read of all objects has found.
#[derive(Default)]
struct Findings {
    objects: u64,
    /// The keys whose values are not completely readable.
    damaged_values: Vec<String>,
    /// The stars that have lost records.
    damaged_stars: Vec<u16>,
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
    fn unreadable(&self) -> impl Iterator<Item = String> {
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
struct Contents<'j> {
    journal: &'j Journal,
    store: MemoryStore,
    stars: u16,
    /// The snapshots' objects whose values are in value files.
    stored: BTreeMap<Key, Entry<'j>>,
    slice: KeyRange,
    loaded: Loaded,
    /// The stars that have lost records.
    damaged_stars: Vec<u16>,
    /// The keys whose last write is logged, but not recorded as committed.
    uncommitted: BTreeSet<Key>,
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
    fn keys(&self) -> impl Iterator<Item = &Key> {
        let keys = self.store.objects().map(|(key, ..)| key);
        keys.filter(|key| self.slice.contains(key.as_str().as_bytes()) && !is_internal(key.as_str()))
    }

    /// Returns a key's object; `None` if its stored value is unreadable.
    fn object<'s>(&'s self, key: &'s Key) -> Option<StoredObject<'s>> {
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

fn lost_records(stars: &[u16]) -> String {
    let stars: Vec<String> = stars.iter().map(u16::to_string).collect();
    format!("records are lost in star {}", stars.join(", star "))
}

/// Converts an error from opening a journal, and adds a hint if the directory is not a journal.
pub(super) fn open_error(error: JournalError) -> CliError {
    let is_missing = matches!(&error, JournalError::Io { source, .. } if source.kind() == ErrorKind::NotFound);
    let error = CliError::from(error);
    if is_missing { error.hint("a journal is a directory <journal.directory>/<cluster>/<server>") } else { error }
}

pub(super) fn print_in_use(global: &GlobalArgs, path: &Path) -> CliResult {
    if global.json {
        output::json_line(&json!({"journal": path.display().to_string(), "in_use": true}))?;
    } else {
        output::line(format!("{}\n  in use by a server: `star status` shows its size", path.display()))?;
    }
    Ok(Exit::Done)
}

pub(super) fn stat(global: &GlobalArgs, opened: &OfflineJournal) -> CliResult {
    let OfflineJournal { path, journal, damage } = opened;
    let Recovered { cluster, runs, .. } = opened.metadata()?;
    let (snapshots, snapshot_bytes) =
        journal.snapshots().fold((0, 0), |(count, sum), (_, bytes)| (count + 1, sum + bytes));
    let batches = journal.batches().count() as u64;
    let incarnation = runs.iter().max();
    // Only damage is worth a replay. A deleted snapshot is in no list of damage.
    let stars = cluster.as_ref().map_or(0, |cluster| cluster.stars.len() as u16);
    let is_suspect = !journal.is_incomplete() && (!damage.is_empty() || journal.check_snapshots(stars).is_err());
    let damaged_stars = if is_suspect {
        opened.contents(KeyRange::new(INTERNAL_PREFIX, None)).ok().map(|found| found.damaged_stars)
    } else {
        Some(Vec::new())
    };
    let is_intact = damage.is_empty() && damaged_stars.as_ref().is_some_and(Vec::is_empty);
    if global.json {
        output::json_line(&json!({
            "journal": path.display().to_string(),
            "in_use": false,
            "counts": !journal.is_incomplete() && is_intact,
            "incomplete": journal.is_incomplete(),
            "lacks_end": journal.lacks_end(),
            "damaged": !is_intact,
            "damaged_stars": damaged_stars,
            "cluster": cluster.as_ref().map(|cluster| &cluster.cluster),
            "stars": cluster.as_ref().map(|cluster| cluster.stars.len()),
            "incarnation": incarnation.map(|incarnation| incarnation.0),
            "log_bytes": journal.log_bytes(),
            "batches": batches,
            "snapshot_bytes": snapshot_bytes,
            "snapshots": snapshots,
            "value_bytes": journal.value_bytes(),
        }))?;
        return Ok(Exit::Done);
    }
    output::line(format!("{}", path.display()))?;
    output::line(match &cluster {
        Some(cluster) => format!("  journal, cluster {}, {} stars", cluster.cluster, cluster.stars.len()),
        None => "  journal, its server had not joined a cluster yet".to_owned(),
    })?;
    if let Some(incarnation) = incarnation {
        output::line(format!("  last written by incarnation {incarnation}, started {}", start_time(*incarnation)))?;
    }
    output::line(format!("  log {} in {} batches", output::bytes(journal.log_bytes()), output::count(batches)))?;
    output::line(format!("  snapshots {}, of {snapshots} stars", output::bytes(snapshot_bytes)))?;
    output::line(format!("  large values {}", output::bytes(journal.value_bytes())))?;
    if let Some(stars) = damaged_stars.filter(|stars| !stars.is_empty()) {
        output::line(format!("  {}", lost_records(&stars)))?;
    }
    output::line(match (journal.is_incomplete(), is_intact) {
        (true, _) => format!("  not usable (the file `incomplete` exists): {IGNORED}"),
        (false, false) => "  damaged: `star store verify` shows where".to_owned(),
        (false, true) if journal.lacks_end() => {
            "  may lack the last writes, because its machine crashed: a server fetches them from other replicas"
                .to_owned()
        }
        (false, true) => "  usable: a server can recover from it".to_owned(),
    })?;
    Ok(Exit::Done)
}

/// Formats an incarnation as a time. It is the server's start time, unless the clock was behind then.
fn start_time(incarnation: Incarnation) -> String {
    let date = UNIX_EPOCH.checked_add(Duration::from_millis(incarnation.0));
    date.map_or_else(String::new, |date| humantime::format_rfc3339_seconds(date).to_string())
}

pub(super) fn verify(global: &GlobalArgs, opened: &OfflineJournal) -> CliResult {
    let OfflineJournal { path, journal, damage } = opened;
    let mut damage: Vec<String> = damage.iter().map(ToString::to_string).collect();
    let mut objects = None;
    let mut stars = Vec::new();
    let mut values = Vec::new();
    let mut is_replayed = true;
    if !journal.is_incomplete() {
        match opened.check().and_then(|findings| Ok((findings, opened.damaged_tables()?))) {
            Ok((findings, damaged_tables)) => {
                if damage.is_empty() && !findings.damaged_stars.is_empty() {
                    damage.push("a snapshot or a part of the log is missing".to_owned());
                }
                damage.extend(damaged_tables);
                damage.extend(findings.unreadable());
                objects = damage.is_empty().then_some(findings.objects);
                values = findings.damaged_values;
                stars = findings.damaged_stars;
            }
            Err(error) => {
                is_replayed = false;
                damage.push(error.to_string());
            }
        }
    }
    let path = path.display().to_string();
    let batches = journal.batches().count() as u64;
    if global.json {
        output::json_line(&json!({
            "journal": path,
            "objects": objects,
            "batches": batches,
            "incomplete": journal.is_incomplete(),
            "damage": damage,
            "damaged_stars": stars,
            "damaged_values": values,
        }))?;
    } else {
        let objects = objects.map(|objects| format!("{} and ", output::objects(objects))).unwrap_or_default();
        let batches = output::count(batches);
        output::line(format!("{path}: {objects}{batches} batches intact, {}", output::errors(damage.len() as u64)))?;
        damage.iter().try_for_each(|one| output::line(format!("  {one}")))?;
        if !stars.is_empty() {
            output::line(format!("  {}", lost_records(&stars)))?;
        }
    }
    for star in journal.replaced_indexes().map(|index| index.star()) {
        output::note(format!(
            "index-{star}-0 is a damaged key index, and this server has not served star {star} since it found that. Keep the journal \
             until other servers serve all of that star"
        ));
    }
    if journal.is_incomplete() {
        output::note(format!("the journal is incomplete: {IGNORED}"));
    } else if !is_replayed {
        output::note(format!("keep the journal. If no other server has its objects, {SALVAGE}"));
    } else if !opened.damaged_indexes().is_empty() || opened.has_lost_index() {
        output::note(
            "start its server, which copies these stars from other servers. If none has them, start it once with --lose-objects",
        );
    } else if !damage.is_empty() {
        output::note(format!(
            "start its server: it keeps the journal, serves the intact stars, and repairs the rest from other servers. If that \
             fails, {SALVAGE}"
        ));
    }
    Ok(if damage.is_empty() { Exit::Done } else { Exit::Error })
}

pub(super) fn dump(global: &GlobalArgs, path: &Path, prefix: &str) -> CliResult {
    let mut opened = OfflineJournal::with_disks(path, &configured_disks(global)).map_err(open_error)?;
    if opened.journal.is_incomplete() {
        let message = format!("the journal {} does not have all objects: the file `incomplete` exists", path.display());
        return Err(CliError::new(message).hint("dump the server's mapped store instead: star store dump FILE"));
    }
    let refuse = |error: JournalError| CliError::from(error).hint(SALVAGE);
    if !opened.damage.is_empty() {
        return Err(refuse(opened.damage.remove(0)));
    }
    // A partial dump could be taken for a complete one, so all values are checked first.
    let findings = opened.check().map_err(refuse)?;
    let lost = (!findings.damaged_stars.is_empty()).then(|| lost_records(&findings.damaged_stars));
    if let Some(what) = lost.or_else(|| findings.unreadable().next()) {
        return Err(refuse(opened.damaged(what)));
    }
    let unreadable = |key: &str| refuse(opened.damaged(format!("the value of {key:?} cannot be read")));
    let mut uncommitted = BTreeSet::new();
    for slice in opened.slices().map_err(refuse)? {
        let contents = opened.contents(slice).map_err(refuse)?;
        if !contents.loaded.unreadable.is_empty() {
            return Err(refuse(opened.damaged("a part of a key index cannot be read".to_owned())));
        }
        for key in contents.keys().filter(|key| key.as_str().starts_with(prefix)) {
            let object = contents.object(key).ok_or_else(|| unreadable(key.as_str()))?;
            print_object(global, &object, contents.uncommitted.contains(key))?;
        }
        uncommitted = contents.uncommitted;
    }
    let uncommitted = uncommitted.iter().map(Key::as_str).filter(|key| key.starts_with(prefix));
    let uncommitted: Vec<_> = uncommitted.map(output::key_field).collect();
    if !uncommitted.is_empty() {
        output::note(format!(
            "the dump includes the last write or delete of these keys, although this journal does not record it as committed: {}",
            uncommitted.join(" ")
        ));
    }
    Ok(Exit::Done)
}
