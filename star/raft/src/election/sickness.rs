//! Decides which members should not lead, because their servers are sick. Such a member keeps its vote.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use star_control::{ClusterState, Revision, Versioned};
use star_core::{Incarnation, Time};

/// A single reporter may be the sick server itself, or have a bad link.
const REPORTERS_MIN: usize = 2;

/// A server keeps losing its lease if it requests it this often within [`LAPSES_WITHIN_LEASES`] leases.
const LAPSES_MIN: usize = 3;
const LAPSES_WITHIN_LEASES: u32 = 50;

/// What a member knows about the health of the servers.
#[derive(Debug)]
pub(super) struct Sickness {
    /// Whether the thread that accepts this member's connections hangs.
    hangs: Arc<AtomicBool>,
    /// The machines that are demoted or reported, according to the cluster document of this revision.
    reported: BTreeSet<String>,
    revision: Revision,
}

impl Sickness {
    pub(super) fn new(hangs: Arc<AtomicBool>) -> Self {
        Self { hangs, reported: BTreeSet::new(), revision: Revision::ABSENT }
    }

    /// Follows the cluster document. One that cannot be decoded reports nobody.
    pub(super) fn update(&mut self, document: &Versioned) {
        if std::mem::replace(&mut self.revision, document.revision) != document.revision {
            self.reported = ClusterState::decode(&document.value).as_ref().map_or_default(reported_machines);
        }
    }

    pub(super) fn hangs(&self) -> bool {
        self.hangs.load(Relaxed)
    }

    pub(super) fn is_reported(&self, member: &str) -> bool {
        self.reported.contains(member)
    }
}

fn reported_machines(state: &ClusterState) -> BTreeSet<String> {
    let mut reporters = BTreeMap::<&str, BTreeSet<&str>>::new();
    for server in state.present() {
        let machine = server.machine_name();
        let others = state.reporters_of(server.id).map(|(reporter, _)| reporter.machine_name());
        reporters.entry(machine).or_default().extend(others.filter(|other| *other != machine));
    }
    let reported = reporters.into_iter().filter(|(_, by)| by.len() >= REPORTERS_MIN).map(|(machine, _)| machine);
    let demoted = state.present().filter(|server| server.is_demoted()).map(|server| server.machine_name());
    reported.chain(demoted).map(ToOwned::to_owned).collect()
}

/// When the voters' servers have requested their leases from this leader. A server that holds its lease only renews it.
#[derive(Debug, Default)]
pub(super) struct Lapses(BTreeMap<String, (Incarnation, Vec<Time>)>);

impl Lapses {
    /// Records a request. Repetitions within one lease count once, and a restart of the server clears the count.
    pub(super) fn record(&mut self, now: Time, server: &str, holder: Incarnation, ttl: Duration) {
        let (known, times) = self.0.entry(server.to_owned()).or_default();
        if std::mem::replace(known, holder) != holder {
            times.clear();
        }
        if times.last().is_none_or(|last| now.since(*last) >= ttl) {
            times.retain(|time| now.since(*time) < ttl * LAPSES_WITHIN_LEASES);
            times.push(now);
        }
    }

    pub(super) fn keeps_losing_lease(&self, now: Time, server: &str, ttl: Duration) -> bool {
        let is_recent = |time: &&Time| now.since(**time) < ttl * LAPSES_WITHIN_LEASES;
        self.0.get(server).is_some_and(|(_, times)| times.iter().filter(is_recent).count() >= LAPSES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use star_control::ServerRecord;
    use star_core::{
        ServerId,
        view::{Impairment, Symptom},
    };

    use super::*;

    #[test]
    fn a_machine_is_sick_if_it_is_demoted_or_two_others_report_one_of_its_threads() {
        let mut state = ClusterState::new("test-1", 1);
        for (id, (name, machine)) in (0..).zip([("a", ""), ("a.1", "a"), ("b", ""), ("b.1", "b"), ("c", "")]) {
            let record = ServerRecord { name: name.into(), machine: machine.into(), ..ServerRecord::default() };
            state.servers.push(ServerRecord { id: ServerId(id), ..record });
        }
        for reporter in [0, 2, 3, 4] {
            assert!(reported_machines(&state).is_empty());
            let server = &mut state.servers[reporter];
            server.set_impairments([Impairment::Peer(ServerId(1), Symptom::Slow)]);
        }
        state.servers[3].demoted = true;
        assert_eq!(Vec::from_iter(reported_machines(&state)), ["a", "b"]);
    }

    #[test]
    fn retries_restarts_and_rare_lapses_do_not_count() {
        let ttl = Duration::from_secs(1);
        let keeps_losing = |requests: [(u64, u64); 3]| {
            let mut lapses = Lapses::default();
            let mut now = Time::ZERO;
            for (at_ms, incarnation) in requests {
                now = Time::ZERO + Duration::from_millis(at_ms);
                lapses.record(now, "a", Incarnation(incarnation), ttl);
            }
            lapses.keeps_losing_lease(now, "a", ttl)
        };
        assert!(keeps_losing([(0, 1), (1000, 1), (40_000, 1)]));
        assert!(!keeps_losing([(0, 1), (900, 1), (40_000, 1)]));
        assert!(!keeps_losing([(0, 1), (1000, 2), (40_000, 2)]));
        assert!(!keeps_losing([(0, 1), (1000, 1), (50_000, 1)]));
    }
}
