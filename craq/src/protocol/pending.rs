//! The log entry of a write that this CRAQ (chain replication) node has received but not yet committed.

use star_core::{
    store::{Hint, Place},
    time::Time,
};

use super::message::Entry;

/// An uncommitted write. Only the last one in a chain's log can have an incomplete value.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) entry: Entry,
    /// The location of the value in the store; `None` if the write has no value.
    pub(crate) place: Option<Place>,
    /// The position of the key in the store.
    pub(crate) hint: Hint,
    /// The length of the value's prefix that has been received.
    pub(crate) received_bytes: u32,
    /// When the write arrived.
    pub(crate) since: Time,
}

impl Pending {
    pub(crate) fn is_complete(&self) -> bool {
        self.received_bytes == self.entry.value_bytes
    }
}
