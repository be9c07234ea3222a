//! What a journal says of its server, without the objects: for people.

use star_core::ClusterState;

use super::{Record, Recovered, recover::next_record};

impl Recovered {
    /// The first state of the cluster in these batches or snapshot states.
    pub fn first_cluster<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Option<ClusterState> {
        let mut records = batches.flat_map(|mut batch| std::iter::from_fn(move || next_record(&mut batch).ok()));
        records.find_map(|(record, _)| match record {
            Record::Cluster(state) => ClusterState::decode(&state).ok(),
            _ => None,
        })
    }

    /// Reads the batches of a journal, or the states in its snapshots. The error says what cannot be read.
    pub fn look<'b>(batches: impl Iterator<Item = &'b [u8]>) -> Result<Self, String> {
        let mut found = Self::default();
        for mut batch in batches {
            while !batch.is_empty() {
                match next_record(&mut batch)?.0 {
                    Record::Run(run) => found.redo_run(run),
                    Record::Cluster(state) => found.redo_cluster(&state)?,
                    Record::Positions(run, _) => found.confirm_run(run),
                    Record::Star(..) => {}
                }
            }
        }
        Ok(found)
    }
}
