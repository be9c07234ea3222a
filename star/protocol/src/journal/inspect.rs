//! Reads the cluster's metadata and the list of server starts (incarnations) from a write-ahead log, without replaying its writes.

use star_core::ClusterState;

use super::{Record, Recovered, recover::next_record};

impl Recovered {
    /// Returns the first cluster state in these batches or snapshot states.
    pub fn first_cluster<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Option<ClusterState> {
        let mut records = batches.flat_map(|mut batch| std::iter::from_fn(move || next_record(&mut batch).ok()));
        records.find_map(|(record, _)| match record {
            Record::Cluster(state) => ClusterState::decode(&state).ok(),
            _ => None,
        })
    }

    /// Reads the cluster state and the incarnations from a journal's batches or snapshot states. The error describes what is unreadable.
    pub fn inspect<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Result<Self, String> {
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

    #[doc(hidden)]
    pub fn look<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Result<Self, String> {
        Self::inspect(batches)
    }
}
