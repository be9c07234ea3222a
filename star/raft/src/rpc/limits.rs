//! Decodes the Raft library's requests with a limit on each list. The types here have the fields of the library's, in their order.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{
    EntryPayload,
    raft::{AppendEntriesRequest, InstallSnapshotRequest},
};
use serde::{Deserialize, Deserializer};
use star_core::bounded;

use crate::types::{Entry, Group, LogId, Membership, Site, SnapshotMeta, StoreId, Vote};

/// The library's default of `max_payload_entries`. No group may set more.
const ENTRIES_MAX: usize = 300;
/// A cluster has at most 64 servers.
pub(super) const MEMBERS_MAX: usize = 1024;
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

impl From<Members> for openraft::Membership<StoreId, Site> {
    fn from(Members { sets, sites }: Members) -> Self {
        let sets = sets.into_iter().map(|voters| BTreeSet::from_iter(voters.0));
        Self::new(sets.collect(), BTreeMap::from_iter(sites))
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
            Payload::Membership(members) => EntryPayload::Membership(members.into()),
        };
        Entry::<G> { log_id, payload }
    });
    Ok(AppendEntriesRequest { vote, prev_log_id, entries: entries.collect(), leader_commit })
}

pub(super) fn snapshot<'de, D: Deserializer<'de>, G: Group>(input: D) -> Result<InstallSnapshotRequest<G>, D::Error> {
    let (vote, last_log_id, (members_log_id, members), snapshot_id, offset, data, done) =
        <(Vote, _, (_, Members), _, _, _, _)>::deserialize(input)?;
    let last_membership = Membership::new(members_log_id, members.into());
    let meta = SnapshotMeta { last_log_id, last_membership, snapshot_id };
    Ok(InstallSnapshotRequest { vote, meta, offset, data, done })
}
