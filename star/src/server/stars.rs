//! Finds the number of stars of a server whose configuration sets none, before its store is laid out.
//!
//! The journal knows the number, or else the mapped store. A server without either assumes that of a new cluster, until its control
//! plane has responded: see [`super::hosts`].

use std::{path::Path, time::Duration};

use star_control::Plane;
use star_core::planted::is_planted;
use star_host::{HostError, read_star_count};
use star_journal::{Journal, JournalError};
use star_objstore::{Stat, StoreFile};
use tracing::warn;

use super::{ServerOptions, StartError};
use crate::protocol::Recovered;

/// How long a server waits for the control plane if its own files are too damaged to show the number.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the number of stars in a journal's record of its cluster.
pub(super) fn of_journal(journal: &Journal) -> Option<u16> {
    Recovered::first_cluster(journal.states().chain(journal.batches())).map(|state| state.stars.len() as u16)
}

/// Returns the number of stars that a write thread's data has, or `None` if it has no data. `plane` creates a client.
pub(super) fn of_data(
    options: &ServerOptions,
    journal: Option<&Journal>,
    plane: impl FnOnce() -> Result<Plane, HostError>,
) -> Result<Option<u16>, StartError> {
    if let Some(stars) = journal.and_then(of_journal) {
        return Ok(Some(stars));
    }
    let path = &options.store_path;
    let store = StoreFile::open(path);
    if let Ok(store) = &store {
        let is_assumed = store.stars() == options.plan.stars && journal.is_none();
        // A server that was killed before it joined has left a store that shows only what it assumed.
        if is_assumed || !remove_store_if(path, |stat| has_held_nothing(stat) || is_planted("kept-store-removed"))? {
            return Ok(Some(store.stars()));
        }
    }
    let has_lost_record = journal.filter(|journal| !journal.damage().is_empty() || journal.states().next().is_some());
    let may_be_sharded = options.plan.replicas.is_some();
    let has_unreadable_store = store.is_err() && path.exists() && may_be_sharded;
    if has_lost_record.is_none() && !has_unreadable_store {
        return Ok(None);
    }
    match (ask(plane()?)?, has_lost_record) {
        (None, Some(journal)) if may_be_sharded => {
            let what = "it does not show its cluster's number of stars, and the control plane does not either. Start the other \
                        servers first, or set [cluster] stars"
                .to_owned();
            Err(JournalError::Unusable { path: journal.options().directory.clone(), what }.into())
        }
        (None, Some(_)) => Ok(Some(options.plan.stars)),
        (stars, _) => Ok(stars),
    }
}

fn has_held_nothing(stat: &Stat) -> bool {
    stat.objects == 0 && stat.whole.is_empty() && stat.whole_but_for_damage.is_empty()
}

/// Removes the store of a stopped server if it meets the condition. Returns whether it has.
pub(super) fn remove_store_if(path: &Path, condition: impl FnOnce(&Stat) -> bool) -> Result<bool, HostError> {
    let is_met = StoreFile::open(path).map(|store| store.stat()).is_ok_and(|stat| !stat.in_use && condition(&stat));
    if is_met {
        std::fs::remove_file(path)?;
    }
    Ok(is_met)
}

/// Reads the number from the control plane. It takes a thread of its own, because the caller may be a task.
fn ask(plane: Plane) -> Result<Option<u16>, HostError> {
    let read = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let stars = runtime.block_on(read_star_count(&plane, ASK_TIMEOUT));
        // A lookup of Redis's name may still wait for DNS.
        runtime.shutdown_background();
        Ok(stars)
    };
    std::thread::Builder::new().name("stars".to_owned()).spawn(read)?.join().unwrap_or_else(|_| {
        warn!("the thread that asks the control plane for the number of stars panicked");
        Ok(None)
    })
}
