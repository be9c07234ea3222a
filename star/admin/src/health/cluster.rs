//! An index of the status responses of one cluster.

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    status::{PlaneStatus, ServerStatus, Warning, WarningKind},
    view::{ClusterState, Impairment, ServerRecord, Standing, View},
};

use crate::status::{ClusterStatus, LOADING, ServerLine, newest};

/// Returns the most recent cluster state that these servers report. If they are of several clusters, the one with most servers wins.
pub fn newest_state<'a>(statuses: impl Iterator<Item = &'a ServerStatus>) -> Option<&'a ClusterState> {
    let known: Vec<_> = statuses.filter_map(|own| Some((own.lease_ms > 0, own.cluster.as_ref()?))).collect();
    // A status has no revision. A server with a lease follows the control plane, and epochs only grow.
    let newest = known.iter().max_by_key(|(has_lease, state)| {
        let agreeing = known.iter().filter(|(_, other)| other.cluster == state.cluster).count();
        (
            *has_lease,
            agreeing,
            state.stars.iter().map(|view| u128::from(view.epoch.0)).sum::<u128>(),
            state.servers.len(),
        )
    });
    newest.map(|(_, state)| *state)
}

/// The responses by server name, and the newest cluster state among them.
pub(super) struct Cluster<'a> {
    pub(super) status: &'a ClusterStatus,
    pub(super) state: Option<&'a ClusterState>,
    /// The responses, except those of `foreign`.
    pub(super) answers: BTreeMap<&'a str, &'a ServerStatus>,
    /// The servers that respond, but belong to another cluster.
    pub(super) foreign: Vec<&'a str>,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(status: &'a ClusterStatus) -> Self {
        let state = newest(&status.servers);
        let mut answers = BTreeMap::new();
        let mut foreign = Vec::new();
        for (name, own) in status.servers.iter().filter_map(|line| Some((line.name.as_str(), line.own.as_ref()?))) {
            if own.cluster.as_ref().zip(state).is_some_and(|(its, ours)| its.cluster != ours.cluster) {
                foreign.push(name);
            } else {
                answers.insert(name, own);
            }
        }
        Self { status, state, answers, foreign }
    }

    /// Returns all servers that were asked.
    pub(super) fn lines(&self) -> std::slice::Iter<'a, ServerLine> {
        self.status.servers.iter()
    }

    pub(super) fn views(&self) -> &'a [View] {
        self.state.map_or(&[], |state| &state.stars)
    }

    /// Returns the records of the servers that are not removed.
    pub(super) fn records(&self) -> impl Iterator<Item = &'a ServerRecord> + use<'a> {
        self.state.into_iter().flat_map(ClusterState::present)
    }

    pub(super) fn record(&self, name: &str) -> Option<&'a ServerRecord> {
        self.state?.server_named(name)
    }

    /// Returns the name of the server that runs this write thread.
    pub(super) fn machine(&self, name: &'a str) -> &'a str {
        self.record(name).map_or(name, ServerRecord::machine_name)
    }

    pub(super) fn plane(&self, name: &str) -> Option<&'a PlaneStatus> {
        self.answers.get(name).copied()?.plane.as_ref()
    }

    pub(super) fn role(&self, name: &str) -> Option<&'a str> {
        self.plane(name).map(|plane| plane.role.as_str())
    }

    pub(super) fn note(&self, name: &str) -> Option<String> {
        self.plane(name)?.note()
    }

    pub(super) fn warnings(&self, name: &str) -> &'a [Warning] {
        self.plane(name).map_or(&[], |plane| &plane.warnings)
    }

    pub(super) fn warns_of(&self, name: &str, kind: WarningKind) -> bool {
        self.plane(name).is_some_and(|plane| plane.warns_of(kind))
    }

    /// Returns whether a server reports that it is a working voter.
    pub(super) fn votes(&self, name: &str) -> bool {
        self.role(name) == Some("member")
    }

    pub(super) fn has_lease(&self, name: &str) -> bool {
        self.answers.get(name).is_some_and(|own| own.lease_ms > 0)
    }

    pub(super) fn has_any_lease(&self) -> bool {
        self.answers.values().any(|own| own.lease_ms > 0)
    }

    /// Returns whether the registered incarnation of a server responds and holds a lease.
    pub(super) fn is_alive(&self, record: &ServerRecord) -> bool {
        let own = self.answers.get(record.name.as_str());
        own.is_some_and(|own| own.lease_ms > 0 && own.incarnation == record.incarnation)
    }

    /// Returns whether a server responds, or has only refused the request.
    pub(super) fn is_running(&self, name: &str) -> bool {
        self.answers.contains_key(name) || self.lines().any(|line| line.name == name && line.error.is_some())
    }

    pub(super) fn has_timed_out(&self, name: &str) -> bool {
        self.lines().any(|line| line.name == name && line.has_timed_out())
    }

    /// Returns the servers that are loading their journals, without additional write threads.
    pub(super) fn loading(&self) -> Vec<&'a str> {
        self.servers_of(self.lines().filter(|line| line.state == LOADING).map(|line| line.name.as_str()))
    }

    /// Returns the servers that run these write threads, sorted.
    pub(super) fn servers_of(&self, threads: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
        threads.map(|name| self.machine(name)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns whether every star has had members.
    pub(super) fn is_created(&self) -> bool {
        !self.views().is_empty() && self.views().iter().all(|view| !view.members.is_empty() || view.is_lost())
    }

    /// Returns the servers that should respond and do not. Once the cluster exists, its own list counts, and not the configuration.
    pub(super) fn silent(&self) -> BTreeSet<&'a str> {
        let is_created = self.is_created();
        let configured = self.lines().filter(|line| !is_created && line.own.is_none());
        let names = self.records().map(|record| record.name.as_str()).chain(configured.map(|line| line.name.as_str()));
        names.filter(|name| !self.answers.contains_key(name)).collect()
    }

    /// Returns the live members that serve a star.
    pub(super) fn replicas(&self, view: &View) -> Vec<&'a ServerRecord> {
        view.serving().filter_map(|id| self.state?.server(id)).filter(|record| self.is_alive(record)).collect()
    }

    /// Returns the number of damaged values that a server reports.
    pub(super) fn damaged_values(&self, record: &ServerRecord) -> u64 {
        self.answers.get(record.name.as_str()).and_then(|own| own.journal).map_or(0, |journal| journal.damaged_values)
    }

    /// Returns whether a server may have the last intact copy of some objects.
    pub(super) fn may_have_last_copy(&self, name: &str) -> bool {
        // A status shows damage a moment before the cluster's state does.
        let counts = |other: &ServerRecord| self.is_alive(other) && self.damaged_values(other) == 0;
        self.state.zip(self.record(name)).is_some_and(|(state, it)| !state.shards_relying_on(it.id, counts).is_empty())
    }

    /// Returns the number of stars of which a server is a member or a learner.
    pub(super) fn memberships(&self, record: &ServerRecord) -> usize {
        self.views().iter().filter(|view| view.is_member(record.id) || view.learners.contains(&record.id)).count()
    }

    /// Returns whether a server was asked to drain, and has left all stars.
    pub(super) fn is_drained(&self, record: &ServerRecord) -> bool {
        record.standing == Standing::Draining && self.memberships(record) == 0
    }

    /// Returns whether a server that does not respond is known to run.
    pub(super) fn is_blocked(&self, record: &ServerRecord) -> bool {
        // Servers report only lease holders as unreachable, and the write threads of a process end together.
        self.records().filter(|other| self.is_alive(other)).any(|other| {
            other.reports(Impairment::Link(record.id))
                || (other.machine_name() == record.machine_name() && other.pid == record.pid)
        })
    }

    /// Returns the names of the witnesses, sorted.
    pub(super) fn witnesses(&self) -> Vec<&'a str> {
        self.servers_of(self.records().filter(|record| record.is_witness()).map(|record| record.name.as_str()))
    }

    /// Returns the servers of each zone, without additional write threads.
    pub(super) fn zones(&self) -> BTreeMap<String, Vec<String>> {
        let mut zones = BTreeMap::<String, Vec<String>>::new();
        for record in self.records().filter(|record| record.machine.is_empty()) {
            zones.entry(record.zone_name().to_owned()).or_default().push(record.name.clone());
        }
        zones.values_mut().for_each(|names| names.sort());
        zones
    }
}
