//! How a server begins that keeps a journal: with what that says, or with what a store has that a run without one left.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use star_control::agent::JournalFacts;
use star_core::{Clock, server::Handle, store::Store};
use star_objstore::{
    MappedStore, Options,
    journal::{Event, Journal, JournalError, JournalOptions, counts, is_given_up, put_aside},
};
use tokio::sync::watch;
use tracing::{info, warn};

use super::{Node, open_store};
use crate::{
    StartError,
    protocol::{NodeConfig, Recovered, StarNode},
};

/// How long the disk may take with a few bytes.
const PATIENCE: Duration = Duration::from_secs(30);

/// How long a write may wait for its sync where that may come later than its answer.
const SOON: Duration = Duration::from_millis(100);

/// A server that can be run.
pub(super) struct Begun {
    pub(super) node: Node,
    /// What was in the store, if the server goes on with that.
    pub(super) found: Option<star_objstore::Recovered>,
    /// What its journal says, if the server goes on with that.
    pub(super) facts: Option<JournalFacts>,
    /// Whether the journal is on a disk.
    pub(super) is_durable: bool,
    /// Says why the journal takes nothing any more, if it does not.
    pub(super) failing: Option<watch::Receiver<Option<String>>>,
}

/// The command queue of the server, once there is one.
pub(super) type Waker = Arc<OnceLock<Handle<Node>>>;

/// Refuses to begin without the journal that has the server's objects.
pub(super) fn check_unused(journal: Option<PathBuf>) -> Result<(), StartError> {
    match journal.filter(|path| counts(path)) {
        Some(path) => Err(StartError::UnusedJournal { path }),
        None => Ok(()),
    }
}

/// Begins without a journal.
pub(super) fn without(config: NodeConfig, store: &Options, lose_objects: bool) -> Result<Begun, StartError> {
    let (store, found) = open_store(store, lose_objects)?;
    Ok(Begun { node: StarNode::new(config, store), found, facts: None, is_durable: false, failing: None })
}

/// How the journal in a directory is kept.
pub(super) fn options(directory: &Path, syncs_soon: bool) -> JournalOptions {
    let options =
        JournalOptions { sync_within: syncs_soon.then_some(SOON), ..JournalOptions::new(directory.to_owned()) };
    // Tests shrink the files, so that a few megabytes fill several of each kind.
    let small = std::env::var("TEST_STAR_SEGMENT_BYTES").ok().and_then(|bytes| bytes.parse::<u32>().ok());
    match small.map(|bytes| u64::from(bytes.max(64 << 10))) {
        Some(segment_bytes) => JournalOptions { segment_bytes, slack_bytes: 3 * segment_bytes, ..options },
        None => options,
    }
}

/// Goes on from a journal. Where there is none, the server begins one.
pub(super) fn with(
    options: &JournalOptions,
    mut config: NodeConfig,
    store: &Options,
    lose_objects: bool,
    waker: Waker,
) -> Result<Begun, StartError> {
    config.is_durable = true;
    let mut journal = open(options, config.stars, lose_objects)?;
    let is_durable = journal.is_on_disk();
    let (report, failing) = watch::channel(None);
    let tell = move |event| match event {
        Event::Kept => drop(waker.get().map(Handle::end_turn)),
        Event::Failed(why) => drop(report.send_replace(Some(why))),
    };
    let is_new = journal.is_empty() && journal.damage().is_empty() && journal.states().next().is_none();
    if is_new && store.path.exists() {
        let (mut mapped, found) = open_store(store, lose_objects)?;
        // Without these facts the agent takes the journal for missing, if the last incarnation had one.
        let facts = journal.is_incomplete().then(JournalFacts::default);
        if found.is_some() {
            info!("the journal begins with what is in the store");
            journal.import()?;
        }
        mapped.keep_journal(journal, tell)?;
        let node = StarNode::new(config, mapped);
        return synced(Begun { node, found, facts, is_durable, failing: Some(failing) });
    }
    journal.begin()?;
    let lacks_end = journal.lacks_end();
    // What is left there was made from the journal, and may be of an earlier run of the machine.
    let (mut node, recovered) = MappedStore::rebuild(store, &journal, |mapped| {
        StarNode::recover_with_gaps(Clock.now(), config.clone(), mapped, journal.states(), journal.log())
            .map_err(|what| StartError::from(JournalError::Unusable { path: options.directory.clone(), what }))
    })?;
    if lacks_end {
        warn!(
            "the machine has failed, and its disk may lack the last writes: this server goes on with copies from others, and with what \
               it has only where all of them have failed"
        );
    }
    let Recovered { runs, cluster, lineage, logs } = recovered;
    let facts = JournalFacts { runs, cluster, lacks_end, lineage, logs };
    report_damage(&journal, &options.directory, &facts, lose_objects)?;
    node.store_mut().keep_journal(journal, tell)?;
    synced(Begun { node, found: None, facts: Some(facts), is_durable, failing: Some(failing) })
}

/// Has the journal name this run before anybody else hears of it.
fn synced(mut begun: Begun) -> Result<Begun, StartError> {
    begun.node.write_down(Clock.now());
    if begun.node.store().wait_for_journal(PATIENCE) {
        return Ok(begun);
    }
    let why = begun.failing.and_then(|failing| failing.borrow().clone());
    Err(StartError::SlowDisk(why.unwrap_or_else(|| {
        if begun.node.store().has_disk_room() {
            format!("the disk of the journal has not answered for {PATIENCE:?}")
        } else {
            "the disk of the journal is full. Free some space there or enlarge it, and keep the journal's files".into()
        }
    })))
}

/// Opens a journal, and checks that it fits the configuration. It is set aside only if the operator has given it up.
fn open(options: &JournalOptions, stars: u16, lose_objects: bool) -> Result<Journal, JournalError> {
    let directory = options.directory.as_path();
    let opened = Journal::open(options.clone()).and_then(|journal| {
        let known = Recovered::first_cluster(journal.states().chain(journal.batches())).map(|state| state.stars.len());
        match known.filter(|known| *known != usize::from(stars)) {
            Some(known) => {
                let what = format!(
                    "its cluster was made with {known} stars, and {stars} are configured. The number cannot be changed later: set \
                     [cluster] stars = {known}"
                );
                Err(JournalError::Unusable { path: directory.to_owned(), what })
            }
            None => Ok(journal),
        }
    });
    match opened {
        Err(error) if is_given_up(directory) || (lose_objects && matches!(error, JournalError::Unusable { .. })) => {
            let kept = put_aside(directory).map_err(io_error("move", directory))?;
            warn!(%error, kept = %kept.display(), "the journal is set aside: this server starts without objects");
            Journal::open(options.clone())
        }
        opened => opened,
    }
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> JournalError {
    move |source| JournalError::Io { action, path: path.to_owned(), source }
}

/// Logs the damage in a journal. Before `--lose-objects` can take effect, the damaged journal is copied.
fn report_damage(
    journal: &Journal,
    directory: &Path,
    facts: &JournalFacts,
    lose_objects: bool,
) -> Result<(), JournalError> {
    journal.damage().iter().for_each(|damage| warn!(%damage, "the journal is damaged"));
    let damaged = facts.logs.iter().filter(|(_, log)| log.is_damaged()).map(|(star, _)| star.to_string());
    let stars = damaged.collect::<Vec<_>>().join(" ");
    if stars.is_empty() {
        return Ok(());
    }
    warn!(%stars, "records of these stars are missing in the journal: this server serves them once other servers have repaired them");
    if lose_objects {
        let kept = journal.preserve().map_err(io_error("copy", directory))?;
        warn!(kept = %kept.display(), "--lose-objects was given: a copy of the damaged journal stays for `star store salvage`");
    }
    Ok(())
}
