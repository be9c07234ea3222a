//! The disk: one `redb` file with the log, the vote, the latest snapshot and who this store is.
//!
//! ```text
//! table "log"    index -> Entry                    what was appended and is not in the snapshot for long
//! table "facts"  "store"    -> (u8, StoreId)       the format, and the id that was drawn when the file was made
//!                "plane"    -> u64                 which plane it belongs to
//!                "identity" -> Identity            of a control plane
//!                "vote"     -> Vote
//!                "purged"   -> LogId               the last entry that was removed from the log's beginning
//!                "snapshot" -> (SnapshotMeta, bytes)
//! ```
//!
//! All values are postcard. Changes that wait together are one transaction, on disk (`fsync`) before anybody hears that they
//! are done.

mod backend;
mod disk;
mod durable;
mod file;
mod identity;
mod log;
mod state;

use std::path::Path;

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, TableError};
use serde::de::DeserializeOwned;
use star_core::message::{from_postcard, to_postcard};

use self::file::Header;
pub use self::{backend::SlowDisk, identity::stored_members};
pub use self::{
    disk::Disk,
    durable::{Durable, Held},
    log::{Log, LogStore},
    state::{Latest, SharedReplica, StateStore, keep, sent},
};
pub(crate) use self::{
    file::{Place, random},
    identity::{Identity, keep_copy, open_member, replace_by_empty, replace_by_snapshot},
};
use crate::{
    migrate,
    options::StartError,
    types::{Entry, Group, SnapshotMeta, StoreId, Types, Vote},
};

/// The format of the file. A change of any stored type needs a new one, which must also be the first byte of the fact "store".
pub(crate) const FORMAT: u8 = 2;

pub(crate) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
pub(crate) const FACTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");

/// A snapshot as it is kept and sent.
pub type Kept = (SnapshotMeta, bytes::Bytes);

/// A store that was just opened.
pub struct Opened<G: Group = Types> {
    /// The store's id.
    pub store: StoreId,
    /// The log, as Raft uses it.
    pub log: LogStore<G>,
    /// The handle of the thread that writes.
    pub disk: Disk<G>,
    /// The latest snapshot.
    pub snapshot: Option<Kept>,
    /// Ends by itself when log and disk are dropped.
    pub thread: std::thread::JoinHandle<()>,
}

/// Opens the store in this directory, or makes it, for the group (`plane`) of this number and its member of this index.
pub fn open<G: Group>(directory: &Path, plane: u64, mine: usize, disk: SlowDisk) -> Result<Opened<G>, StartError> {
    let files = Place { path: directory.join(G::FILE), disk };
    let database = match files.open()? {
        Some(database) => database,
        None => files.found(plane, mine)?,
    };
    read(files, database, plane)
}

/// Opens a store that this process had open until a write failed. It must hold what it held then.
pub fn open_again<G: Group>(directory: &Path, plane: u64, held: Held, disk: SlowDisk) -> Result<Opened<G>, StartError> {
    let files = Place { path: directory.join(G::FILE), disk };
    files.read_anew()?;
    let database = files.open()?.ok_or_else(|| files.unusable("it no longer exists"))?;
    let opened = read::<G>(files.clone(), database, plane)?;
    let found = opened.disk.durable().held();
    let voted = |held: Held| held.vote.map(|vote| vote.leader_id);
    if found.store != held.store || voted(found) < voted(held) || found.last < held.last {
        return Err(
            files.damaged("it lacks data that this member had written, so it is an older copy or a different file")
        );
    }
    Ok(opened)
}

fn read<G: Group>(files: Place, database: Database, plane: u64) -> Result<Opened<G>, StartError> {
    let wrong = |why: String| files.damaged(why);
    let Header { format, store, plane: found } = files.header(&database)?;
    if found != plane {
        return Err(StartError::OtherPlane { path: files.path });
    }
    migrate::store::<G>(&files, &database, format, store)?;
    let snapshot = fact::<Kept>(&database, "snapshot").map_err(wrong)?;
    let covered = snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
    let log = read_log(&database, store).map_err(wrong)?;
    let held = Held { store, vote: log.vote, last: log.last().max(covered) };
    let (disk, thread) =
        Disk::start(database, files, held, covered).map_err(|error| StartError::System(error.to_string()))?;
    Ok(Opened { store, log: LogStore::new(log, disk.clone()), disk, snapshot, thread })
}

pub(crate) fn store_fact(store: StoreId) -> (&'static str, Vec<u8>) {
    ("store", encoded(&(FORMAT, store)))
}

pub(crate) fn fact<T: DeserializeOwned>(database: &Database, name: &str) -> Result<Option<T>, String> {
    encoded_fact(database, name)?.map(|bytes| decoded(&bytes)).transpose().map_err(|why| format!("its {name}: {why}"))
}

fn encoded_fact(database: &Database, name: &str) -> Result<Option<Vec<u8>>, String> {
    let read = database.begin_read().map_err(text)?;
    let facts = match read.open_table(FACTS) {
        Ok(facts) => facts,
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(error.to_string()),
    };
    Ok(facts.get(name).map_err(text)?.map(|value| value.value().to_vec()))
}

fn read_log<G: Group>(database: &Database, store: StoreId) -> Result<Log<G>, String> {
    let vote = fact::<Vote>(database, "vote")?.map(|vote| begins_as_follower(vote, store));
    let mut log = Log { vote, purged: fact(database, "purged")?, ..Log::default() };
    let read = database.begin_read().map_err(text)?;
    for entry in read.open_table(LOG).map_err(text)?.iter().map_err(text)? {
        let (index, value) = entry.map_err(text)?;
        let entry: Entry<G> = decoded(value.value()).map_err(|why| format!("entry {}: {why}", index.value()))?;
        log.entries.insert(index.value(), entry);
    }
    Ok(log)
}

/// The vote with which the member of this store begins. One that led is no leader any more: it may have lost entries that it had sent,
/// and would reuse their ids. The library would campaign at once, although another member may lead by now.
fn begins_as_follower(vote: Vote, store: StoreId) -> Vote {
    let led = vote.committed && vote.leader_id.node_id == store;
    if led { Vote { committed: false, ..vote } } else { vote }
}

/// Encodes a value in postcard.
pub fn encoded<T: serde::Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    to_postcard(value, &mut bytes);
    bytes
}

/// Decodes the result of [`encoded`].
pub fn decoded<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    from_postcard(bytes)
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests;
