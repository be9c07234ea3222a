//! Keeps the planner from replacing the other write threads of its own process after a pause.
//!
//! A pause ends the leases of all threads, and they acquire them again one after the other. To count a server as alive is always safe,
//! because a list of leases may be outdated anyway.

use std::{collections::BTreeSet, time::Duration};

use star_core::{ids::ServerId, time::Time};

use crate::{
    lease::LeaseConfig,
    view::{ClusterState, ServerRecord},
};

/// How many leases the other threads have to acquire theirs.
const GRACE_LEASES: u32 = 3;

/// Until when the other write threads count as alive.
#[derive(Debug, Default)]
pub(super) struct Siblings {
    grace_until: Time,
}

impl Siblings {
    /// With less than this left of its own lease, that of another thread may have expired: it may be one renewal behind.
    pub(super) fn remaining_min(lease: &LeaseConfig) -> Duration {
        lease.renew_every().saturating_sub(lease.drift_margin)
    }

    /// Records that this thread's lease has lapsed, or nearly so.
    pub(super) fn on_lapse(&mut self, now: Time, lease: &LeaseConfig) {
        self.grace_until = now + lease.ttl * GRACE_LEASES;
    }

    /// Adds the threads that count as alive without a lease. One that is drained or stops may have released it.
    pub(super) fn add_to(&self, alive: &mut BTreeSet<ServerId>, now: Time, state: &ClusterState, me: &ServerRecord) {
        let is_sibling = |server: &&ServerRecord| {
            server.id != me.id && server.machine_name() == me.machine_name() && server.pid == me.pid
        };
        if now < self.grace_until {
            let siblings = state.servers.iter().filter(is_sibling);
            alive.extend(siblings.filter(|server| server.standing.is_active()).map(|server| server.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_threads_of_this_process_count_and_only_after_a_lapse() {
        let mut state = ClusterState::new("test-1", 1);
        let servers = [("a", "", 7), ("a.1", "a", 7), ("a.2", "a", 6), ("b", "", 7)];
        for (id, (name, machine, pid)) in (0..).zip(servers) {
            let record = ServerRecord { name: name.into(), machine: machine.into(), pid, ..ServerRecord::default() };
            state.servers.push(ServerRecord { id: ServerId(id), ..record });
        }
        let lease = LeaseConfig::default();
        let at = |leases: u32| Time::ZERO + lease.ttl * leases;
        let added = |siblings: &Siblings, now| {
            let mut alive = BTreeSet::new();
            siblings.add_to(&mut alive, now, &state, &state.servers[0]);
            Vec::from_iter(alive)
        };
        let mut siblings = Siblings::default();
        assert_eq!(added(&siblings, at(0)), []);
        siblings.on_lapse(at(10), &lease);
        assert_eq!(added(&siblings, at(12)), [ServerId(1)]);
        assert_eq!(added(&siblings, at(13)), []);
    }
}
