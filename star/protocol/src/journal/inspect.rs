//! Reads the cluster's metadata, the list of server starts (incarnations), keys and values from a write-ahead log, without a replay.

use std::collections::BTreeMap;

use star_core::{
    ClusterState,
    ids::{StarId, Version},
    key::Key,
};

use super::{
    Change, Record, Recovered, decode_all,
    recover::{key_of, snapshot_id},
};

/// Iterates over the records of these batches, each with its value. The rest of a batch is skipped after an invalid record.
fn records<'b>(batches: impl Iterator<Item = &'b [u8]>) -> impl Iterator<Item = (Record<'b>, &'b [u8])> {
    batches.flat_map(decode_all).flatten()
}

impl Recovered {
    /// Returns the first cluster state in these batches or snapshot states.
    pub fn first_cluster<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Option<ClusterState> {
        records(batches).find_map(|(record, _)| match record {
            Record::Cluster(state) => ClusterState::decode(&state).ok(),
            _ => None,
        })
    }

    /// Lists the bytes that follow each record of a batch.
    pub fn values_in(batch: &[u8]) -> Vec<&[u8]> {
        decode_all(batch).flatten().map(|(_, value)| value).collect()
    }

    /// Iterates over the values that these batches contain, each with the key and version of its write.
    pub fn logged_values<'b>(
        batches: impl Iterator<Item = &'b [u8]>,
    ) -> impl Iterator<Item = (Key, Version, &'b [u8])> {
        records(batches).filter_map(|(record, value)| match record {
            Record::Star(_, Change::Ready(stamp, Some(head))) => Some((head.key.into_owned(), stamp.effect()?, value)),
            _ => None,
        })
    }

    /// Lists, for tests, all values in these batches or snapshot states: their bytes, or else their references to the value log.
    #[cfg(feature = "planted-bugs")]
    pub fn recorded_values<'b>(
        batches: impl Iterator<Item = &'b [u8]>,
    ) -> Vec<(Key, Result<&'b [u8], star_core::store::ValueRef>)> {
        let mut found = Vec::new();
        for (record, mut values) in records(batches) {
            let Record::Star(_, change) = record else { continue };
            let (part, mut referenced) = match change {
                Change::Copied(part) => (part, BTreeMap::new()),
                Change::CopiedByReference(part, referenced) => (part, referenced),
                Change::Ready(_, Some(head)) => {
                    found.push((head.key.into_owned(), Ok(values)));
                    continue;
                }
                Change::ReadyByReference(_, head, reference) => {
                    found.push((head.key.into_owned(), Err(reference)));
                    continue;
                }
                _ => continue,
            };
            for (index, changed) in (0..).zip(&part.entries) {
                let Some(object) = changed.object else { continue };
                let reference = referenced.remove(&index).map(Err);
                let value = reference.or_else(|| values.split_off(..object.bytes as usize).map(Ok));
                found.extend(value.map(|value| (changed.key.clone(), value)));
            }
        }
        found
    }

    /// Iterates over the keys that these batches write after the snapshot of their star, in the order of a replay.
    pub fn replayed_keys<'b>(
        snapshots: impl Iterator<Item = &'b [u8]>,
        batches: impl Iterator<Item = &'b [u8]>,
    ) -> impl Iterator<Item = (StarId, Key)> {
        let mut skipped_until: BTreeMap<_, _> = snapshots.filter_map(|state| snapshot_id(state).ok()).collect();
        records(batches).flat_map(move |(record, _)| {
            let Record::Star(star, change) = &record else { return Vec::new() };
            match (skipped_until.get(star), change) {
                (Some(snapshot), Change::Snapshot(here)) if snapshot == here => {
                    skipped_until.remove(star);
                    Vec::new()
                }
                (Some(_), _) => Vec::new(),
                (None, Change::Copied(part) | Change::CopiedByReference(part, _)) => {
                    part.entries.iter().map(|changed| (*star, changed.key.clone())).collect()
                }
                (None, _) => key_of(&record).map(|key| (*star, key.clone())).into_iter().collect(),
            }
        })
    }

    /// Reads the cluster state and the incarnations from a journal's batches or snapshot states.
    pub fn inspect<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Result<Self, String> {
        let mut found = Self::default();
        for record in batches.flat_map(decode_all) {
            match record.map_err(|error| error.to_string())?.0 {
                Record::Run(incarnation) => found.redo_incarnation(incarnation),
                Record::Cluster(state) => found.redo_cluster(&state).map_err(|error| error.to_string())?,
                Record::Positions(incarnation, _) => found.confirm_incarnation(incarnation),
                Record::Star(..) => {}
            }
        }
        Ok(found)
    }
}
