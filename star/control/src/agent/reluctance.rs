//! Lets the lease expire when a server is asked to leave a shard, and does not.

use std::{collections::BTreeMap, time::Duration};

use star_core::{
    ids::{Epoch, ServerId, StarId},
    time::Time,
};

use crate::{
    lease::LeaseConfig,
    view::{ClusterState, View},
};

/// How many leases long a server may take to give way that is asked to, before its lease is let go instead.
const GIVE_WAY_LEASES: u32 = 10;
/// A demoted server has this long, or two leases, to be out of its views. Its fault may also block its writes to the control plane.
const DEMOTED_LEAVES_WITHIN: Duration = Duration::from_secs(3);

/// Whether a server does not give way although it was asked to. Its lease is let go then, so that the others can go on
/// without its word.
#[derive(Debug, Default)]
pub(super) struct Reluctance {
    /// The stars that it was asked to leave and still serves, as far as is known, and since when.
    asked: BTreeMap<StarId, Time>,
}

impl Reluctance {
    /// Whether the lease of `me` must not be kept any longer at `now`.
    pub(super) fn is_overdue(
        &mut self,
        now: Time,
        lease: &LeaseConfig,
        state: &ClusterState,
        me: ServerId,
        ready: &[(StarId, Epoch)],
    ) -> bool {
        let is_demoted = state.is_demoted(me);
        let asks =
            |view: &&View| view.leaving.contains(&me) && (is_demoted || !ready.contains(&(view.star, view.epoch)));
        let asked = state.stars.iter().filter(asks).map(|view| view.star);
        self.asked = asked.map(|star| (star, self.asked.get(&star).copied().unwrap_or(now))).collect();
        let limit = if is_demoted { DEMOTED_LEAVES_WITHIN.max(2 * lease.ttl) } else { lease.ttl * GIVE_WAY_LEASES };
        self.asked.values().any(|since| now.since(*since) >= limit)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use star_core::ids::Incarnation;

    use super::*;
    use crate::{plan::registered, view::ServerRecord};

    #[test]
    fn who_is_asked_to_leave_and_does_not_lets_its_lease_go() {
        let (lease, me) = (LeaseConfig::default(), ServerId(1));
        let mut state = ClusterState::new("test-1", 2);
        for name in ["a", "b"] {
            let record = ServerRecord { name: name.into(), incarnation: Incarnation(1), ..ServerRecord::default() };
            state = registered(&state, &record, &BTreeSet::new()).0;
        }
        let at = |leases: u32| Time::ZERO + lease.ttl * leases;
        let mut reluctance = Reluctance::default();
        let mut overdue =
            |now, state: &ClusterState, ready: &[(StarId, Epoch)]| reluctance.is_overdue(now, &lease, state, me, ready);
        assert!(!overdue(at(0), &state, &[]));
        state.stars[1].epoch = Epoch(4);
        state.stars[1].leaving = vec![me];
        assert!(!overdue(at(100), &state, &[]), "it was asked just now");
        state.stars[1].epoch = Epoch(5);
        assert!(!overdue(at(109), &state, &[(StarId(1), Epoch(4))]), "it speaks of an older epoch");
        assert!(overdue(at(110), &state, &[]), "another epoch is no new beginning");
        assert!(!overdue(at(110), &state, &[(StarId(1), Epoch(5))]), "it has given way");
        assert!(!overdue(at(111), &state, &[]));
        state.servers[1].demoted = true;
        assert!(!overdue(at(115), &state, &[(StarId(1), Epoch(5))]));
        assert!(overdue(at(116), &state, &[(StarId(1), Epoch(5))]), "it has given way, but cannot write that");
        state.stars[1].leaving.clear();
        assert!(!overdue(at(200), &state, &[]));
    }
}
