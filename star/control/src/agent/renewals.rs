//! Records when each server last proved to be running, by renewing its lease.
//!
//! To hold a lease proves less: a new leader of the control plane extends all leases, also those of servers that have died.

use std::collections::BTreeMap;

use star_core::time::Time;

use crate::{plan::SeenRenewed, plane::Lease};

/// The renewals that successive lists of leases have shown.
#[derive(Debug, Default)]
pub(super) struct Renewals {
    seen: SeenRenewed,
    /// When the previous list was requested.
    previous_request: Time,
    /// For each server name, a time that precedes its latest known renewal.
    renewed_after: BTreeMap<String, Time>,
}

impl Renewals {
    /// Records a list of leases that was requested at `requested`.
    pub(super) fn update(&mut self, requested: Time, leases: &[Lease]) {
        let counts: Vec<u32> = leases.iter().map(|lease| self.seen.renewals(&lease.name)).collect();
        self.seen.look(leases);
        for (Lease { name, .. }, count) in leases.iter().zip(counts) {
            if self.seen.renewals(name) > count {
                self.renewed_after.insert(name.clone(), self.previous_request);
            }
        }
        self.previous_request = requested;
    }

    /// Returns whether the server is known to have renewed its lease after `time`.
    pub(super) fn has_renewed_after(&self, name: &str, time: Time) -> bool {
        self.renewed_after.get(name).is_some_and(|after| *after >= time)
    }
}
