//! How a server begins that keeps a journal: with what that says, or with what a store has that a run without one left.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use star_control::agent::JournalFacts;
use star_core::{Clock, server::Handle};
use star_objstore::{
    MappedStore, Options, Recovered,
    journal::{Event, Journal, JournalError, JournalOptions, counts, put_aside},
};
use tokio::sync::watch;
use tracing::{info, warn};

use super::{Node, open_store};
use crate::{
    StartError,
    protocol::{NodeConfig, StarNode},
};

/// How long the disk may take with a few bytes.
const PATIENCE: Duration = Duration::from_secs(30);

/// How long a write may wait for its sync where that may come later than its answer.
const SOON: Duration = Duration::from_millis(100);

/// A server that can be run.
pub(super) struct Begun {
    pub(super) node: Node,
    /// What was in the store, if the server goes on with that.
    pub(super) found: Option<Recovered>,
    /// What its journal says, if the server goes on with that.
    pub(super) facts: Option<JournalFacts>,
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
    Ok(Begun { node: StarNode::new(config, store), found, facts: None, failing: None })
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
    let mut journal = open(options, config.stars)?;
    let (report, failing) = watch::channel(None);
    let tell = move |event| match event {
        Event::Kept => drop(waker.get().map(Handle::end_turn)),
        Event::Failed(why) => drop(report.send_replace(Some(why))),
    };
    if journal.is_empty() && store.path.exists() {
        let (mut mapped, found) = open_store(store, lose_objects)?;
        if found.is_some() {
            info!("the journal begins with what is in the store");
            journal.import()?;
        }
        mapped.keep_journal(journal, tell)?;
        let node = StarNode::new(config, mapped);
        return synced(Begun { node, found, facts: None, failing: Some(failing) });
    }
    journal.begin()?;
    let lacks_end = journal.lacks_end();
    // What is left there was made from the journal, and may be of an earlier run of the machine.
    let (mut node, recovered) = MappedStore::rebuild(store, &journal, |mapped| {
        StarNode::recover(Clock.now(), config.clone(), mapped, journal.states(), journal.batches())
            .map_err(|what| StartError::from(JournalError::Unusable { path: options.directory.clone(), what }))
    })?;
    if lacks_end {
        warn!(
            "the machine has failed, and its disk may lack the last writes: this server goes on with copies from others, and with what \
               it has only where all of them have failed"
        );
    }
    node.store_mut().keep_journal(journal, tell)?;
    let facts = JournalFacts { runs: recovered.runs, cluster: recovered.cluster, lacks_end };
    synced(Begun { node, found: None, facts: Some(facts), failing: Some(failing) })
}

/// Has the journal name this run before anybody else hears of it.
fn synced(mut begun: Begun) -> Result<Begun, StartError> {
    begun.node.write_down(Clock.now());
    if begun.node.store().wait_for_journal(PATIENCE) {
        return Ok(begun);
    }
    let why = begun.failing.and_then(|failing| failing.borrow().clone());
    Err(StartError::SlowDisk(
        why.unwrap_or_else(|| format!("the disk of the journal has not answered for {PATIENCE:?}")),
    ))
}

/// Opens a journal. One that does not have everything counts for nothing, but is kept.
fn open(options: &JournalOptions, stars: u16) -> Result<Journal, JournalError> {
    let directory = options.directory.as_path();
    let whole = Journal::open(options.clone()).and_then(|journal| journal.check_snapshots(stars).map(|()| journal));
    match whole {
        Err(error @ JournalError::Damaged { .. }) => {
            let kept = put_aside(directory).map_err(|source| JournalError::Io {
                action: "move",
                path: directory.to_owned(),
                source,
            })?;
            warn!(%error, kept = %kept.display(), "this server begins with nothing, and copies its objects from others");
            Journal::open(options.clone())
        }
        opened => opened,
    }
}
