//! Adapts the state in a snapshot whose key index has lost objects.

use super::{Change, Journal, Record, RecoverError, Recovered, decode_all};

impl Recovered {
    /// Returns a snapshot's state with a higher version floor, so that no key gets the version of a lost object again.
    pub fn state_after_loss(state: &[u8]) -> Result<Vec<u8>, RecoverError> {
        let mut adapted = Journal { is_on: true, ..Journal::default() };
        for record in decode_all(state) {
            let (mut record, value) = record?;
            if let Record::Star(_, Change::State(state)) = &mut record {
                state.version_floor = state.version_floor.after_loss();
            }
            adapted.add(&record, value);
        }
        Ok(adapted.records)
    }
}
