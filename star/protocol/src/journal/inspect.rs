//! Reads the cluster's metadata, the list of server starts (incarnations) and the values from a write-ahead log, without a replay.

use star_core::{ClusterState, ids::Version, key::Key};

use super::{Change, Record, RecoverError, Recovered, recover::next_record};

impl Recovered {
    /// Returns the first cluster state in these batches or snapshot states.
    pub fn first_cluster<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Option<ClusterState> {
        let mut records = batches.flat_map(|mut batch| std::iter::from_fn(move || next_record(&mut batch).ok()));
        records.find_map(|(record, _)| match record {
            Record::Cluster(state) => ClusterState::decode(&state).ok(),
            _ => None,
        })
    }

    /// Iterates over the values that these batches contain, each with the key and version of its write.
    pub fn logged_values<'b>(
        batches: impl Iterator<Item = &'b [u8]>,
    ) -> impl Iterator<Item = (Key, Version, &'b [u8])> {
        let records = batches.flat_map(|mut batch| std::iter::from_fn(move || next_record(&mut batch).ok()));
        records.filter_map(|(record, value)| match record {
            Record::Star(_, Change::Ready(stamp, Some(head))) => Some((head.key.clone(), stamp.effect()?, value)),
            _ => None,
        })
    }

    /// Reads the cluster state and the incarnations from a journal's batches or snapshot states.
    pub fn try_inspect<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Result<Self, RecoverError> {
        let mut found = Self::default();
        for mut batch in batches {
            while !batch.is_empty() {
                match next_record(&mut batch)?.0 {
                    Record::Run(incarnation) => found.redo_incarnation(incarnation),
                    Record::Cluster(state) => found.redo_cluster(&state)?,
                    Record::Positions(incarnation, _) => found.confirm_incarnation(incarnation),
                    Record::Star(..) => {}
                }
            }
        }
        Ok(found)
    }

    /// Calls [`Self::try_inspect`], and returns its error as text.
    pub fn inspect<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Result<Self, String> {
        Self::try_inspect(batches).map_err(|error| error.to_string())
    }

    #[doc(hidden)]
    pub fn look<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Result<Self, String> {
        Self::inspect(batches)
    }
}
