//! Demotes a machine that its peers report as slow, and readmits it. A demoted server then leaves its views like a stopping one.
//!
//! It leaves by its own step or by the end of its lease, so a wrong verdict costs a copy, and never a stale read.

use std::collections::BTreeSet;

use star_core::{
    ids::ServerId,
    view::{Impairment, Symptom},
};

use super::{copies::needs_copy, leave::full_membership, machines};
use crate::view::{ClusterState, ServerRecord, View};

/// The report of one machine may be about its own link.
const REPORTERS_MIN: usize = 2;

/// A deliberate mistake in demotions. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemotionBug {
    /// Slow peers are not reported.
    SlowPeerIgnored,
    /// Peers that keep losing their lease are not reported.
    FlappingIgnored,
    /// A report is never withdrawn.
    NeverReadmitted,
    /// A server is demoted, however few replicas remain.
    MinimumIgnored,
}

impl DemotionBug {
    /// All of them.
    pub const ALL: [Self; 4] =
        [Self::SlowPeerIgnored, Self::FlappingIgnored, Self::NeverReadmitted, Self::MinimumIgnored];
}

/// Returns how many of a star's `wanted` members must remain after a demotion: a majority, and at least two.
pub(super) fn members_min(wanted: usize) -> usize {
    (wanted / 2 + 1).max(2)
}

/// Returns the state with one machine demoted or readmitted; `None` if nothing changes.
///
/// This is a step of its own, so that the next plan knows the server as absent, and waits for it before it copies its stars.
pub(crate) fn next_demotion(
    state: &ClusterState,
    replicas: Option<usize>,
    alive: &BTreeSet<ServerId>,
    bug: Option<DemotionBug>,
) -> Option<ClusterState> {
    if !state.present().any(ServerRecord::is_impaired) {
        return None;
    }
    let is_off = |server: &ServerRecord| alive.contains(&server.id) && server.reports(Impairment::DemotionOff);
    let is_allowed = !state.present().any(is_off);
    let names: BTreeSet<&str> = state.present().map(ServerRecord::machine_name).collect();
    names.into_iter().find_map(|machine| {
        let threads: Vec<&ServerRecord> = state.present().filter(|server| server.machine_name() == machine).collect();
        let was_demoted = threads.iter().any(|thread| thread.is_demoted());
        let is_demoted = is_allowed
            && threads.iter().any(|thread| is_reported(state, thread, was_demoted, alive))
            && (bug == Some(DemotionBug::MinimumIgnored) || is_dispensable(state, machine, replicas, alive));
        threads.iter().any(|thread| thread.is_demoted() != is_demoted).then(|| {
            let mut next = state.clone();
            threads.iter().for_each(|thread| next.servers[usize::from(thread.id.0)].demoted = is_demoted);
            next
        })
    })
}

/// Returns whether enough machines report a server. A new demotion needs most other members of one of its stars. The others may
/// get no writes. A leader's report of overdue acks suffices alone, because nothing commits without them.
fn is_reported(state: &ClusterState, server: &ServerRecord, was_demoted: bool, alive: &BTreeSet<ServerId>) -> bool {
    let counts = |id: &ServerId| alive.contains(id) && !state.share_machine(*id, server.id) && !state.is_demoted(*id);
    let reporters = machines(state, state.reporters_of(server.id).map(|(reporter, _)| reporter.id).filter(counts));
    let is_majority = |view: &View| {
        let peers = view.members.iter().copied().filter(counts);
        let reports = |id: &ServerId| state.server(*id).is_some_and(|peer| peer.symptom_of(server.id).is_some());
        2 * peers.clone().filter(reports).count() > peers.count()
    };
    let mut views = state.stars.iter().filter(|view| view.is_member(server.id)).peekable();
    let is_overdue = state.reporters_of(server.id).any(|(by, symptom)| symptom == Symptom::Overdue && counts(&by.id));
    let is_agreed = reporters >= REPORTERS_MIN && (was_demoted || views.peek().is_none() || views.any(is_majority));
    server.standing.is_active() && (is_overdue || is_agreed)
}

/// Returns whether enough other machines can hold each star, and no writes wait for a copy.
fn is_dispensable(state: &ClusterState, machine: &str, replicas: Option<usize>, alive: &BTreeSet<ServerId>) -> bool {
    let wanted = full_membership(state, replicas);
    let others = state.data_servers().filter(|server| server.machine_name() != machine).map(|server| server.id);
    let healthy = machines(state, others.filter(|id| alive.contains(id) && state.is_active(*id)));
    let least = members_min(wanted).max(state.min_copies);
    wanted > least && healthy >= least && !state.stars.iter().any(|view| needs_copy(state, view))
}

#[cfg(test)]
mod tests {
    use star_core::ids::Incarnation;

    use super::*;
    use crate::plan::{Placement, PlanConfig, plan_with, registered};

    struct Cluster {
        state: ClusterState,
        wanted: PlanConfig,
        alive: BTreeSet<ServerId>,
    }

    impl Cluster {
        fn new(servers: u16, replicas: Option<usize>) -> Self {
            let mut state = ClusterState::new("test-1", 1);
            for number in 0..servers {
                let name = format!("s{number}");
                let record = ServerRecord { name, incarnation: Incarnation(1), ..ServerRecord::default() };
                state = registered(&state, &record, &BTreeSet::new()).0;
            }
            let wanted = PlanConfig { stars: 1, initial_servers: 1, replicas, follow_alive: true };
            let mut cluster = Self { state, wanted, alive: (0..servers).map(ServerId).collect() };
            cluster.settle();
            cluster
        }

        fn report(&mut self, reporters: &[usize], impairment: Impairment) {
            for reporter in reporters {
                self.state.servers[*reporter].report(impairment);
            }
        }

        /// Returns the demoted servers, once nothing changes any more.
        fn settle(&mut self) -> Vec<u16> {
            let expected = Some(self.state.servers.iter().map(|server| server.id).collect());
            let placement = Placement { expected, ..Placement::default() };
            while let Some(next) = next_demotion(&self.state, self.wanted.replicas, &self.alive, None)
                .or_else(|| plan_with(&self.state, &self.wanted, &self.alive, &placement))
            {
                self.state = next;
            }
            self.state.servers.iter().filter(|server| server.is_demoted()).map(|server| server.id.0).collect()
        }
    }

    fn slow(id: u16) -> Impairment {
        Impairment::Peer(ServerId(id), Symptom::Slow)
    }

    #[test]
    fn most_peers_demote_a_server_and_it_is_asked_to_leave() {
        let mut cluster = Cluster::new(5, None);
        cluster.report(&[1, 2], slow(0));
        assert_eq!(cluster.settle(), [0; 0], "two of four");
        cluster.report(&[3], slow(0));
        assert_eq!(cluster.settle(), [0]);
        let view = &cluster.state.stars[0];
        assert!(view.is_member(ServerId(0)) && view.leaving == [ServerId(0)] && view.leader != ServerId(0));
        cluster.state.servers[3].set_impairments([]);
        assert_eq!(cluster.settle(), [0], "two reports keep it out");
        cluster.state.servers[2].set_impairments([]);
        assert_eq!(cluster.settle(), [0; 0]);
    }

    #[test]
    fn one_report_of_overdue_acks_demotes_one_end_of_a_link() {
        let mut cluster = Cluster::new(5, None);
        cluster.report(&[0], Impairment::Peer(ServerId(2), Symptom::Overdue));
        assert_eq!(cluster.settle(), [2]);
        cluster.report(&[2], Impairment::Peer(ServerId(0), Symptom::Overdue));
        assert_eq!(cluster.settle(), [2]);
    }

    #[test]
    fn a_majority_of_the_replicas_and_at_least_two_remain() {
        for (servers, replicas, most) in [(2, None, 0), (4, Some(2), 0), (3, None, 1), (4, None, 1), (5, None, 2)] {
            let mut cluster = Cluster::new(servers, replicas);
            let everybody: Vec<usize> = (0..servers.into()).collect();
            (0..servers).for_each(|id| cluster.report(&everybody, slow(id)));
            assert_eq!(cluster.settle().len(), most, "{servers} servers, {replicas:?} replicas");
            assert_eq!(cluster.state.stars[0].leaving.len(), most);
        }
    }

    #[test]
    fn a_star_keeps_a_demoted_member_that_it_needs() {
        let mut cluster = Cluster::new(5, Some(3));
        cluster.report(&[3, 4], slow(0));
        cluster.state.servers[0].demoted = true;
        cluster.alive.remove(&ServerId(1));
        assert_eq!(cluster.settle(), [0]);
        let view = &cluster.state.stars[0];
        assert!(view.serving().eq([0, 2].map(ServerId)) && !view.learners.is_empty(), "{view:?}");
    }

    #[test]
    fn another_failure_and_the_setting_each_readmit_it() {
        let changes: [fn(&mut Cluster); 3] = [
            |cluster| cluster.alive.retain(|id| id.0 != 3),
            |cluster| cluster.report(&[3], Impairment::Disk),
            |cluster| cluster.report(&[1], Impairment::DemotionOff),
        ];
        for change in changes {
            let mut cluster = Cluster::new(4, None);
            cluster.report(&[1, 2, 3], slow(0));
            assert_eq!(cluster.settle(), [0]);
            change(&mut cluster);
            assert_eq!(cluster.settle(), [0; 0]);
        }
    }

    #[test]
    fn the_write_threads_of_a_machine_count_once_and_are_demoted_together() {
        let mut cluster = Cluster::new(5, None);
        cluster.state.servers[3].machine = "s0".into();
        cluster.state.servers[4].machine = "s1".into();
        cluster.report(&[1, 4], slow(3));
        assert_eq!(cluster.settle(), [0; 0]);
        cluster.report(&[2], slow(3));
        assert_eq!(cluster.settle(), [0, 3]);
    }
}
