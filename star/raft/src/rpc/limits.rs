//! Decodes the Raft library's requests with a limit on each list. The types here have the fields of the library's, in their order.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{EntryPayload, raft::AppendEntriesRequest};
use serde::{Deserialize, Deserializer, de::Error};
use star_core::bounded;

use super::SnapshotPart;
use crate::types::{self, Entry, Group, LogId, Membership, Site, SnapshotMeta, StoreId, Vote};

/// The library's default of `max_payload_entries`. No group may set more.
const ENTRIES_MAX: usize = 300;
/// A cluster has at most 64 servers.
pub(super) const MEMBERS_MAX: usize = 1024;
/// The library describes a conflicting log by at most 8 ids.
pub(super) const HINTS_MAX: usize = 64;
/// A joint configuration has two sets of voters.
const SETS_MAX: usize = 8;

#[derive(Deserialize)]
struct Voters(#[serde(deserialize_with = "bounded::list::<_, _, MEMBERS_MAX>")] Vec<StoreId>);

#[derive(Deserialize)]
struct Members {
    #[serde(deserialize_with = "bounded::list::<_, _, SETS_MAX>")]
    sets: Vec<Voters>,
    /// In postcard, a map is a list of pairs.
    #[serde(deserialize_with = "bounded::list::<_, _, MEMBERS_MAX>")]
    sites: Vec<(StoreId, Site)>,
}

impl Members {
    /// Fails if a voter has no site.
    fn checked<E: Error>(self) -> Result<types::Members, E> {
        let sets = self.sets.into_iter().map(|voters| BTreeSet::from_iter(voters.0));
        types::Members::new(sets.collect(), BTreeMap::from_iter(self.sites)).map_err(E::custom)
    }
}

#[derive(Deserialize)]
enum Payload<D> {
    Blank,
    Normal(D),
    Membership(Members),
}

#[derive(Deserialize)]
#[serde(bound = "D: Deserialize<'de>")]
struct Entries<D>(#[serde(deserialize_with = "bounded::list::<_, _, ENTRIES_MAX>")] Vec<(LogId, Payload<D>)>);

pub(super) fn append<'de, D: Deserializer<'de>, G: Group>(input: D) -> Result<AppendEntriesRequest<G>, D::Error> {
    let (vote, prev_log_id, Entries(entries), leader_commit) = <(Vote, _, Entries<G::D>, _)>::deserialize(input)?;
    let entries = entries.into_iter().map(|(log_id, payload)| {
        let payload = match payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Normal(data) => EntryPayload::Normal(data),
            Payload::Membership(members) => EntryPayload::Membership(members.checked()?),
        };
        Ok(Entry::<G> { log_id, payload })
    });
    Ok(AppendEntriesRequest { vote, prev_log_id, entries: entries.collect::<Result<_, D::Error>>()?, leader_commit })
}

pub(super) fn snapshot<'de, D: Deserializer<'de>>(input: D) -> Result<SnapshotPart, D::Error> {
    let (vote, last_log_id, (members_log_id, members), snapshot_id, offset, data, done) =
        <(Vote, _, (_, Members), _, _, Vec<u8>, _)>::deserialize(input)?;
    let last_membership = Membership::new(members_log_id, members.checked()?);
    let meta = SnapshotMeta { last_log_id, last_membership, snapshot_id };
    Ok(SnapshotPart { vote, meta, offset, data: data.into(), done })
}
