//! Opens a control-plane member's store, and finds out which plane it belongs to. The configuration decides that only for an empty
//! store, so addresses and the lease may change later.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use openraft::EntryPayload;
use redb::Database;
use serde::{Deserialize, Serialize};

use super::{
    FACTS, Kept, LOG, Log, Opened, SlowDisk, encoded, fact,
    file::{Header, Place},
    read, read_log, store_fact,
};
use crate::{
    migrate,
    options::{Member, RaftOptions, StartError},
    types::{Group as _, LogId, Reign, Site, StoreId, Types, Vote},
};

/// What all members of a plane have in common, from its bootstrap on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) cluster: String,
    /// Sent with every Raft call. See [`crate::options::group_number`].
    pub(crate) group: u64,
    /// The longest lease before the first entry of the log.
    pub(crate) ttl_max: Duration,
}

fn place(options: &RaftOptions) -> Place {
    Place { path: options.directory.join(Types::FILE), disk: options.slow_disk.clone() }
}

/// Opens or creates the store. An empty one gets the identity `joins`, or else that of the configuration.
pub(crate) fn open_member(options: &RaftOptions, joins: Option<Identity>) -> Result<(Opened, Identity), StartError> {
    let files = place(options);
    let configured = Identity { cluster: options.cluster.clone(), group: options.plane(), ttl_max: options.ttl_max };
    let database = match files.open()? {
        Some(database) => database,
        None => files.found(configured.group, options.place())?,
    };
    let damaged = |why: String| files.damaged(why);
    let Header { store, plane: group, .. } = files.header(&database)?;
    let stored = fact::<Identity>(&database, "identity").map_err(damaged)?;
    let snapshot = fact::<Kept>(&database, "snapshot").map_err(damaged)?;
    let log = read_log::<Types>(&database, store).map_err(damaged)?;
    let sites = sites(&log, snapshot.as_ref());
    let identity = match stored.clone() {
        _ if !log.is_founded() && snapshot.is_none() => Some(joins.unwrap_or(configured)),
        Some(stored) => Some(stored),
        None => migrate::identity(configured, group, &sites, snapshot.as_ref()),
    };
    let is_of_other_server = sites.iter().any(|(id, site)| *id == store && site.name != options.me);
    let Some(identity) = identity.filter(|identity| identity.cluster == options.cluster && !is_of_other_server) else {
        return Err(StartError::OtherPlane { path: files.path });
    };
    if stored.as_ref() != Some(&identity) {
        write_facts(&database, &identity_facts(&identity)).map_err(|why| files.unusable(why))?;
    }
    Ok((read(files, database, identity.group)?, identity))
}

/// Returns the latest members according to the closed store in `directory`. It changes no file, and converts none.
pub fn stored_members(directory: &Path) -> Result<Vec<Member>, StartError> {
    let files = Place { path: directory.join(Types::FILE), disk: SlowDisk::default() };
    let database = files.open_read_only()?;
    let snapshot = fact::<Kept>(&database, "snapshot").map_err(|why| files.damaged(why))?;
    let log = read_log::<Types>(&database, files.header(&database)?.store).map_err(|why| files.damaged(why))?;
    Ok(sites(&log, snapshot.as_ref()).iter().map(|(_, site)| Member::new(&site.name, &site.addr)).collect())
}

/// Returns the latest members, in the order of their store ids.
fn sites(log: &Log, snapshot: Option<&Kept>) -> Vec<(StoreId, Site)> {
    let logged = log.entries.values().rev().find_map(|entry| match &entry.payload {
        EntryPayload::Membership(membership) => Some(membership),
        _ => None,
    });
    let membership = logged.or(snapshot.map(|(meta, _)| meta.last_membership.membership()));
    membership.into_iter().flat_map(|membership| membership.nodes()).map(|(id, site)| (*id, site.clone())).collect()
}

fn identity_facts(identity: &Identity) -> Vec<(&'static str, Vec<u8>)> {
    vec![("plane", encoded(&identity.group)), ("identity", encoded(identity))]
}

pub(super) fn write_facts(database: &Database, facts: &[(&str, Vec<u8>)]) -> Result<(), redb::Error> {
    let write = database.begin_write()?;
    {
        write.open_table(LOG)?;
        let mut table = write.open_table(FACTS)?;
        for (name, value) in facts {
            table.insert(*name, value.as_slice())?;
        }
    }
    Ok(write.commit()?)
}

/// Copies a closed store to a name that nothing reads, and returns that name.
pub(crate) fn keep_copy(options: &RaftOptions, store: StoreId) -> Result<PathBuf, StartError> {
    let files = place(options);
    let copy = files.path.with_added_extension(format!("before-recovery-{store:016x}"));
    let copied = fs::copy(&files.path, &copy).and_then(|_| fs::File::open(&copy)?.sync_all());
    copied.map_err(|error| files.unusable(error))?;
    Ok(copy)
}

/// Replaces a closed store by an empty one, and returns the path of the old one.
pub(crate) fn replace_by_empty(options: &RaftOptions, old: StoreId) -> Result<PathBuf, StartError> {
    let copy = keep_copy(options, old)?;
    place(options).found(options.plane(), options.place())?;
    Ok(copy)
}

/// Replaces a closed store by one that has only this snapshot, or creates that.
pub(crate) fn replace_by_snapshot(
    options: &RaftOptions,
    new: StoreId,
    identity: &Identity,
    snapshot: &Kept,
) -> Result<(), StartError> {
    let last = snapshot.0.last_log_id.unwrap_or(LogId::new(Reign { term: 0, node_id: 0 }, 0));
    let mut facts = identity_facts(identity);
    facts.extend([
        store_fact(new),
        ("vote", encoded(&Vote::new(last.leader_id.term, new))),
        ("purged", encoded(&last)),
        ("snapshot", encoded(snapshot)),
    ]);
    place(options).make_with_facts(&facts).map(drop)
}
