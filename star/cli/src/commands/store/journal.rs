//! Journals of servers that are stopped.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use serde_json::json;
use star::protocol::{NodeConfig, Recovered, StarNode};
use star_core::{
    Clock, Incarnation, ServerId,
    store::{MemoryStore, Store},
};
use star_objstore::journal::{Journal, JournalError};

use super::print_object;
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult, Exit},
    output,
};

/// What a server does with a journal that does not count.
const IGNORED: &str = "a server drops it, and goes on with its mapped store, or with copies from others";

/// A journal that no server uses meanwhile.
pub(super) struct Opened {
    path: PathBuf,
    journal: Journal,
    damage: Vec<JournalError>,
}

impl Opened {
    pub(super) fn new(path: &Path) -> Result<Self, JournalError> {
        let (journal, damage) = Journal::open_to_read(path)?;
        Ok(Self { path: path.to_owned(), journal, damage })
    }

    /// What it says of its server. Where something is damaged, what the rest says.
    fn look(&self) -> Result<Recovered, JournalError> {
        Recovered::look(self.journal.states().chain(self.journal.batches())).map_err(|what| self.damaged(what))
    }

    /// The objects, as a server finds them that goes on from the journal.
    fn objects(&self) -> Result<MemoryStore, JournalError> {
        let stars = self.look()?.cluster.map_or(1, |cluster| cluster.stars.len() as u16);
        self.journal.check_snapshots(stars)?;
        let mut store = MemoryStore::new(stars, u64::MAX);
        self.journal.restore_to(&mut store)?;
        let config = NodeConfig { is_durable: true, ..NodeConfig::new(ServerId::default(), "", Incarnation(1), stars) };
        let recovered = StarNode::recover(Clock.now(), config, store, self.journal.states(), self.journal.batches());
        Ok(recovered.map_err(|what| self.damaged(what))?.0.into_store())
    }

    fn damaged(&self, what: String) -> JournalError {
        JournalError::Damaged { path: self.path.clone(), what }
    }
}

/// Why a journal cannot be opened, and what may help.
pub(super) fn refused(error: JournalError) -> CliError {
    let is_none = matches!(&error, JournalError::Io { source, .. } if source.kind() == ErrorKind::NotFound);
    let error = CliError::from(error);
    if is_none { error.hint("a journal is a directory <journal.directory>/<cluster>/<server>") } else { error }
}

pub(super) fn tell_in_use(global: &GlobalArgs, path: &Path) -> CliResult {
    if global.json {
        output::json_line(&json!({"journal": path.display().to_string(), "in_use": true}))?;
    } else {
        output::line(format!("{}\n  in use by a server: `star status` shows how long it is", path.display()))?;
    }
    Ok(Exit::Done)
}

pub(super) fn stat(global: &GlobalArgs, opened: &Opened) -> CliResult {
    let Opened { path, journal, damage } = opened;
    let Recovered { cluster, runs, .. } = opened.look()?;
    let (snapshots, snapshot_bytes) =
        journal.snapshots().fold((0, 0), |(count, sum), (_, bytes)| (count + 1, sum + bytes));
    let (batches, run) = (journal.batches().count() as u64, runs.iter().max());
    if global.json {
        output::json_line(&json!({
            "journal": path.display().to_string(),
            "in_use": false,
            "counts": !journal.is_incomplete() && damage.is_empty(),
            "incomplete": journal.is_incomplete(),
            "lacks_end": journal.lacks_end(),
            "damaged": !damage.is_empty(),
            "cluster": cluster.as_ref().map(|cluster| &cluster.cluster),
            "stars": cluster.as_ref().map(|cluster| cluster.stars.len()),
            "incarnation": run.map(|run| run.0),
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
        None => "  journal, its server was in no cluster yet".to_owned(),
    })?;
    if let Some(run) = run {
        output::line(format!("  last written by incarnation {run}, which began {}", date(*run)))?;
    }
    output::line(format!("  log {} in {} batches", output::bytes(journal.log_bytes()), output::count(batches)))?;
    output::line(format!("  snapshots {}, of {snapshots} stars", output::bytes(snapshot_bytes)))?;
    output::line(format!("  large values {}", output::bytes(journal.value_bytes())))?;
    output::line(match (journal.is_incomplete(), damage.is_empty()) {
        (true, _) => format!("  does not count (it has the file `incomplete`): {IGNORED}"),
        (false, false) => "  damaged: `star store verify` says where".to_owned(),
        (false, true) if journal.lacks_end() => {
            "  may lack the last writes, because its machine has failed: a server copies them from others".to_owned()
        }
        (false, true) => "  counts: a server goes on from it".to_owned(),
    })?;
    Ok(Exit::Done)
}

/// Incarnations are dates, but for those that began while the clock was behind.
fn date(run: Incarnation) -> String {
    let date = UNIX_EPOCH.checked_add(Duration::from_millis(run.0));
    date.map_or_else(String::new, |date| humantime::format_rfc3339_seconds(date).to_string())
}

pub(super) fn verify(global: &GlobalArgs, opened: &Opened) -> CliResult {
    let Opened { path, journal, damage } = opened;
    let mut damage: Vec<String> = damage.iter().map(ToString::to_string).collect();
    let mut objects = None;
    if damage.is_empty() && !journal.is_incomplete() {
        match opened.objects() {
            Ok(store) => objects = Some(store.usage().objects),
            Err(error) => damage.push(error.to_string()),
        }
    }
    let (path, batches) = (path.display().to_string(), journal.batches().count() as u64);
    if global.json {
        let incomplete = journal.is_incomplete();
        let line = json!({"journal": path, "objects": objects, "batches": batches, "incomplete": incomplete, "damage": damage});
        output::json_line(&line)?;
    } else {
        let objects = objects.map(|objects| format!("{} objects and ", output::count(objects))).unwrap_or_default();
        let batches = output::count(batches);
        output::line(format!("{path}: {objects}{batches} batches whole, {} damaged places", damage.len()))?;
        damage.iter().try_for_each(|one| output::line(format!("  {one}")))?;
    }
    if journal.is_incomplete() {
        output::note(format!("the journal does not count: {IGNORED}"));
    } else if !opened.damage.is_empty() {
        output::note(format!(
            "a server that starts with the journal puts it aside as {path}.damaged-N, and copies its objects from others"
        ));
    } else if !damage.is_empty() {
        output::note("move the journal away before its server starts: the server then copies its objects from others");
    }
    Ok(if damage.is_empty() { Exit::Done } else { Exit::Error })
}

pub(super) fn dump(global: &GlobalArgs, path: &Path, prefix: &str) -> CliResult {
    let mut opened = Opened::new(path).map_err(refused)?;
    if opened.journal.is_incomplete() {
        let message = format!("the journal {} does not have all objects: it has the file `incomplete`", path.display());
        return Err(CliError::new(message).hint("the mapped store of its server has them: star store dump FILE"));
    }
    if !opened.damage.is_empty() {
        return Err(CliError::from(opened.damage.remove(0)).hint("`star store verify` names all damage"));
    }
    let store = opened.objects()?;
    for (key, version, value) in store.objects().filter(|(key, ..)| key.as_str().starts_with(prefix)) {
        let encoding = store.get(key).object.map_or_else(Default::default, |object| object.encoding);
        print_object(global, key.as_str(), value, encoding, version)?;
    }
    let open = store.dirty_keys().filter(|key| key.as_str().starts_with(prefix)).count() as u64;
    if open > 0 {
        output::note(format!(
            "{} of the keys have a later write that this server does not know to be committed",
            output::count(open)
        ));
    }
    Ok(Exit::Done)
}
