//! The log entries that a renewal in memory depends on. Only these must be durable before the renewal is answered.
//!
//! A new leader restarts every lease that its log has. So a renewal survives the loss of all later entries, and a slow disk does not
//! delay it while the control plane writes something else.

use std::collections::BTreeMap;

use star_control::Machine;
use star_core::Incarnation;

use crate::types::LogId;

#[derive(Clone, Debug, Default)]
pub(super) struct Grants {
    /// The entry at which the leader restarted all leases, or the last one of the snapshot.
    base: Option<LogId>,
    /// For each lease that is held, the last entry after `base` that acquired or renewed it.
    entries: BTreeMap<String, (Incarnation, Option<LogId>)>,
}

impl Grants {
    /// Every lease depends on the entries up to `base`.
    pub(super) fn since(base: Option<LogId>) -> Self {
        Self { base, entries: BTreeMap::new() }
    }

    /// Records that `entry` was applied. `request` is its lease and holder, if it acquires or renews one.
    pub(super) fn on_applied(&mut self, entry: Option<LogId>, request: Option<(&str, Incarnation)>, machine: &Machine) {
        if let Some((name, holder)) = request.filter(|(name, holder)| machine.lease_end(name, *holder).is_some()) {
            self.entries.insert(name.to_owned(), (holder, entry));
        }
        self.entries.retain(|name, (holder, _)| machine.lease_end(name, *holder).is_some());
    }

    /// Returns the last entry that a renewal of this lease depends on.
    pub(super) fn last_entry(&self, name: &str) -> Option<LogId> {
        self.entries.get(name).map_or(self.base, |(_, entry)| *entry)
    }
}
