//! Adapts the state in a snapshot whose key index has lost objects.

use super::{Change, Journal, Record, RecoverError, Recovered, recover::next_record};

impl Recovered {
    /// Returns a snapshot's state with a higher version floor, so that no key gets the version of a lost object again.
    pub fn state_after_loss(mut state: &[u8]) -> Result<Vec<u8>, RecoverError> {
        let mut adapted = Journal { is_on: true, ..Journal::default() };
        while !state.is_empty() {
            let (mut record, value) = next_record(&mut state)?;
            if let Record::Star(_, Change::State(state)) = &mut record {
                state.version_floor = state.version_floor.after_loss();
            }
            adapted.add(&record, value);
        }
        Ok(adapted.records)
    }
}
