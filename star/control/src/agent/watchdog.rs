//! Lets the lease expire when the thread that serves requests hangs or does not leave a shard, so that the other members continue without it.
//!
//! The agent has a thread of its own, which would otherwise renew the lease for ever. A wrong verdict costs what a pause of the whole
//! process costs: the server must join its stars again.

use std::{collections::BTreeMap, time::Duration};

use star_core::{
    ids::{Epoch, ServerId, StarId},
    planted::is_planted,
    time::Time,
};
use tracing::{error, info};

use crate::{
    lease::LeaseConfig,
    view::{ClusterState, View},
};

/// A thread hangs if it has had no tick for this many leases.
const SILENT_LEASES: u32 = 5;
/// With a short lease, it still has this long. A healthy thread may be busy for a second or two.
const SILENCE_MIN: Duration = Duration::from_secs(3);

/// What the agent has seen of the server thread's ticks.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// `None` if nobody reports them.
    ticks: Option<u64>,
    /// For how long the agent has run since that count changed.
    silence: Duration,
    checked_at: Time,
    withholds_lease: bool,
}

impl Watchdog {
    pub(super) fn record_ticks(&mut self, ticks: Option<u64>) {
        if std::mem::replace(&mut self.ticks, ticks) != ticks {
            self.silence = Duration::ZERO;
            if std::mem::take(&mut self.withholds_lease) {
                info!("the server's thread runs again; acquiring the lease");
            }
        }
    }

    pub(super) fn hangs(&self, lease: &LeaseConfig) -> bool {
        self.silence >= SILENCE_MIN.max(lease.ttl * SILENT_LEASES)
    }

    /// Returns whether the lease of server `me` must be neither renewed nor acquired.
    pub(super) fn withholds_lease(
        &mut self,
        now: Time,
        lease: &LeaseConfig,
        state: &ClusterState,
        me: ServerId,
    ) -> bool {
        let elapsed = now.since(std::mem::replace(&mut self.checked_at, now));
        if self.ticks.is_none() {
            return false;
        }
        // The agent runs with every renewal. A longer gap is a pause of the whole process, in which the thread could not run either.
        self.silence += elapsed.min(lease.renew_every());
        // This holds until the next tick. With a new lease, the server would be added to its stars again.
        if !self.withholds_lease
            && self.hangs(lease)
            && delays_others(state, me)
            && !is_planted("hung_server_keeps_lease")
        {
            self.withholds_lease = true;
            error!(
                silent_s = self.silence.as_secs(),
                "the server's thread hangs, so its lease will expire and the other servers continue without it. Check this machine's \
                 swap and disks, and restart the server if this lasts"
            );
        }
        self.withholds_lease
    }
}

/// Returns whether the server is in a star that another server can continue.
fn delays_others(state: &ClusterState, me: ServerId) -> bool {
    let is_in = |view: &&View| view.is_member(me) || view.learners.contains(&me);
    state.stars.iter().filter(is_in).any(|view| view.holders().any(|holder| holder != me))
}

// Lets the lease expire when a server is asked to leave a shard, and does not.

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

    const ME: ServerId = ServerId(0);
    const OTHER: ServerId = ServerId(1);
    /// The renewals in five default leases.
    const SILENT_RENEWALS: usize = 15;

    struct Scene {
        watchdog: Watchdog,
        lease: LeaseConfig,
        state: ClusterState,
        now: Time,
    }

    impl Scene {
        fn new(members: &[ServerId]) -> Self {
            let mut state = ClusterState::new("test-1", 1);
            state.stars[0].members = members.to_vec();
            let mut watchdog = Watchdog::default();
            watchdog.record_ticks(Some(0));
            Self { watchdog, lease: LeaseConfig::default(), state, now: Time::ZERO }
        }

        fn withholds_after(&mut self, time: Duration) -> bool {
            self.now = self.now + time;
            self.watchdog.withholds_lease(self.now, &self.lease, &self.state, ME)
        }

        /// Returns the number of the first renewal that is withheld, if one of 100 is.
        fn first_withheld(&mut self) -> Option<usize> {
            (1..=100).find(|_| self.withholds_after(self.lease.renew_every()))
        }
    }

    #[test]
    fn a_silent_thread_has_no_lease_until_its_next_tick() {
        let mut scene = Scene::new(&[ME, OTHER]);
        assert_eq!(scene.first_withheld(), Some(SILENT_RENEWALS));
        scene.state.stars[0].members = vec![OTHER];
        scene.watchdog.record_ticks(Some(0));
        assert_eq!(scene.first_withheld(), Some(1), "it was removed, and must not be added again");
        scene.state.stars[0].learners = vec![ME];
        scene.watchdog.record_ticks(Some(1));
        assert_eq!(scene.first_withheld(), Some(SILENT_RENEWALS));
    }

    #[test]
    fn the_lease_is_kept_if_nobody_can_take_over() {
        assert_eq!(Scene::new(&[ME]).first_withheld(), None);
        let mut scene = Scene::new(&[ME, OTHER]);
        scene.state.stars[0].joining = vec![OTHER];
        assert_eq!(scene.first_withheld(), None);
    }

    #[test]
    fn a_pause_of_the_process_and_an_ended_thread_are_no_hang() {
        let mut scene = Scene::new(&[ME, OTHER]);
        assert!(!scene.withholds_after(Duration::from_secs(600)));
        scene.watchdog.record_ticks(None);
        assert_eq!(scene.first_withheld(), None);
    }

    #[test]
    fn a_short_lease_does_not_shorten_the_time() {
        let mut scene = Scene::new(&[ME, OTHER]);
        scene.lease.ttl = Duration::from_millis(150);
        assert_eq!(scene.first_withheld(), Some(60));
    }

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
