//! Converts a store of format 1, which releases 0.1.0 to 0.3.0 wrote.
//!
//! One transaction does it, so a crash leaves one format or the other. Log entries and documents keep their bytes, so a member that
//! replays them reaches the state of the members that applied them before.
//!
//! Those releases cannot decode the fact "store" afterwards. They report the file as damaged, and do not use it.

pub(crate) mod journal;

use std::{fs, io::ErrorKind, path::Path, time::Duration};

use bytes::Bytes;
use redb::{Database, ReadableDatabase, ReadableTable};
use star_control::Machine;
use star_core::Time;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::journal::Entries;
use crate::{
    options::{Member, StartError, group_number},
    replica::Extension,
    store::{FACTS, FORMAT, Identity, Kept, LOG, Place, decoded, encoded, fact, store_fact},
    types::{Group, LogId, Membership, Site, StoreId, Types},
};

/// The longest lease that is tried for a store without an identity.
const TTL_MS_MAX: u64 = 600_000;

/// The fields that every snapshot of a control plane began with.
type Base = (Machine, Time, Option<LogId>, Membership);

/// Decodes the fact "store" if it is of format 1, where it was only the id.
pub(crate) fn format_and_store(fact: &[u8]) -> Option<(u8, StoreId)> {
    decoded(fact).ok().map(|store| (1, store))
}

/// Brings an open store to the present format.
pub(crate) fn store<G: Group>(files: &Place, database: &Database, format: u8, id: StoreId) -> Result<(), StartError> {
    let journal = files.path.with_extension("journal");
    if format != FORMAT {
        let entries = journal_entries(files, database, &journal)?;
        let mut facts = vec![store_fact(id)];
        if G::FILE == Types::FILE
            && let Some((meta, content)) = fact::<Kept>(database, "snapshot").map_err(|why| files.damaged(why))?
        {
            let content = snapshot(&content).map_err(|why| files.damaged(format!("its snapshot: {why}")))?;
            facts.push(("snapshot", encoded(&(meta, Bytes::from(encoded(&content))))));
        }
        commit(database, &entries, &facts).map_err(|error| files.unusable(error))?;
    }
    // Also after a crash that followed the commit. Nothing reads the file any more, so a failure does no harm.
    let _ = fs::remove_file(journal);
    Ok(())
}

fn commit(database: &Database, entries: &Entries, facts: &[(&str, Vec<u8>)]) -> Result<(), redb::Error> {
    let write = database.begin_write()?;
    {
        let mut log = write.open_table(LOG)?;
        for (index, entry) in entries {
            log.insert(index, entry.as_slice())?;
        }
        let mut table = write.open_table(FACTS)?;
        table.remove("journal")?;
        for (name, value) in facts {
            table.insert(*name, value.as_slice())?;
        }
    }
    Ok(write.commit()?)
}

/// Returns the entries that a killed member had only in its journal.
///
/// The fact "journal" names the generation whose records count, and the entry that they follow. If the log ends in another one, release
/// 0.1.0 has continued it without the journal.
fn journal_entries(files: &Place, database: &Database, path: &Path) -> Result<Entries, StartError> {
    let named = fact::<(u64, u64)>(database, "journal").map_err(|why| files.damaged(why))?;
    let end = log_end(database).map_err(|error| files.damaged(error))?;
    let Some((generation, _)) = named.filter(|(_, follows)| *follows == end) else { return Ok(Entries::new()) };
    let about = |why: &dyn std::fmt::Display| format!("its journal {}: {why}", path.display());
    match fs::read(path) {
        Ok(file) => journal::read(&file, generation).map_err(|why| files.damaged(about(&why))),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(files.damaged(about(&error))),
        Err(error) => Err(files.unusable(about(&error))),
    }
}

/// Returns the hash of the log's last entry.
fn log_end(database: &Database) -> Result<u64, redb::Error> {
    let log = database.begin_read()?.open_table(LOG)?;
    Ok(log.last()?.map_or(0, |(index, entry)| xxh3_64_with_seed(entry.value(), index.value())))
}

/// Decodes a snapshot, whose extension was appended if there was one. The result has the encoding of [`crate::replica::Content`].
fn snapshot(bytes: &[u8]) -> Result<(Base, Option<Extension>), String> {
    match decoded(bytes) {
        Ok((base, extension)) => Ok((base, Some(extension))),
        Err(_) => Ok((decoded(bytes)?, None)),
    }
}

/// Returns the identity of a store from before release 0.1.2, which has only the hash `group` of it. Its members never changed, so only
/// the lease is unknown.
pub(crate) fn identity(
    configured: Identity,
    group: u64,
    sites: &[(StoreId, Site)],
    kept: Option<&Kept>,
) -> Option<Identity> {
    if group == configured.group {
        return Some(configured);
    }
    let members: Vec<_> = sites.iter().map(|(_, site)| Member::new(&site.name, &site.addr)).collect();
    let of_snapshot = kept.and_then(|(_, content)| snapshot(content).ok()).map(|((machine, ..), _)| machine.ttl_max());
    let mut ttls = of_snapshot.into_iter().chain((1..=TTL_MS_MAX).map(Duration::from_millis));
    let ttl_max = ttls.find(|ttl| group_number(&configured.cluster, &members, *ttl) == group)?;
    Some(Identity { group, ttl_max, ..configured })
}

#[cfg(test)]
mod tests;
