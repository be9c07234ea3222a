//! Times the absence of servers on the agent's own clock, and turns it and the operator's settings into the planner's [`Placement`].

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::{ids::ServerId, storage::Wait, time::Time};

use crate::{
    plan::{Leaders, Placement},
    view::{ClusterState, ServerRecord, Standing},
};

/// A further write thread is expected for this many leases after its process has returned.
const THREAD_LEASES: u32 = 5;

/// The settings of placement. The default replaces absent members at once, and treats all servers as equal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementPolicy {
    /// How long a member may be absent before it is replaced.
    pub replace_after: Duration,
    /// When the announced maintenance of each machine ends.
    pub maintenance: BTreeMap<String, Time>,
    /// The machines during whose maintenance even a star with only one copy left waits.
    pub no_copy: BTreeSet<String>,
    /// Whether the announced maintenance has yet to be read. With a limited number of replicas, the agent starts no copy until then.
    pub is_unread: bool,
    /// The size of each server by its name, or 0 if it has none. `None` if sizes do not count.
    pub capacities: Option<BTreeMap<String, u64>>,
    /// Which shards share a leader.
    pub leaders: Leaders,
}

#[derive(Debug, Default)]
pub(super) struct Absences {
    pub(super) policy: PlacementPolicy,
    /// Whether each server is absent, and since when that is so.
    presence: BTreeMap<ServerId, (bool, Time)>,
    pub(super) waits: Vec<Wait>,
}

/// Returns whether a server cannot be a member of some stars for now.
fn is_absent(state: &ClusterState, server: &ServerRecord, alive: &BTreeSet<ServerId>) -> bool {
    !alive.contains(&server.id)
        || !state.is_active(server.id)
        || alive.iter().any(|other| !state.reach(server.id, *other))
}

impl Absences {
    /// Records who is absent now, and returns the planner's input.
    pub(super) fn update(
        &mut self,
        now: Time,
        lease: Duration,
        (state, replicas): (&ClusterState, Option<usize>),
        alive: &BTreeSet<ServerId>,
    ) -> Placement {
        for server in &state.servers {
            let is_absent = is_absent(state, server, alive);
            if self.presence.get(&server.id).is_none_or(|(was_absent, _)| *was_absent != is_absent) {
                self.presence.insert(server.id, (is_absent, now));
            }
        }
        let deadlines: BTreeMap<ServerId, Time> = state
            .servers
            .iter()
            .filter_map(|server| Some((server.id, self.deadline(state, server, lease).filter(|end| *end > now)?)))
            .collect();
        let waits_at_all = !self.policy.replace_after.is_zero() || !self.policy.maintenance.is_empty();
        let mut placement =
            Placement { expected: waits_at_all.then(|| deadlines.keys().copied().collect()), ..Placement::default() };
        placement.leaders = self.policy.leaders;
        let forbids_copy = |machine: &str| {
            self.policy.no_copy.contains(machine) && self.policy.maintenance.get(machine).is_some_and(|end| *end > now)
        };
        placement.no_copy =
            state.present().filter(|server| forbids_copy(server.machine_name())).map(|server| server.id).collect();
        placement.adds_no_members = self.policy.is_unread && replicas.is_some();
        self.add_capacities(&mut placement, state, alive);

        let mut waits = BTreeMap::<&str, Wait>::new();
        let mut add = |machine, end: Time, stars: &[_]| {
            let wait = waits.entry(machine).or_default();
            machine.clone_into(&mut wait.server);
            wait.stars.extend(stars);
            wait.stars.sort_unstable();
            wait.remaining_ms = wait.remaining_ms.max(end.since(now).as_millis() as u64);
            wait.is_maintenance = self.policy.maintenance.get(machine).is_some_and(|until| *until >= end);
            wait.no_copy = forbids_copy(machine);
            wait.maintenance_ms =
                self.policy.maintenance.get(machine).map_or(0, |until| until.since(now).as_millis() as u64);
        };
        self.policy
            .maintenance
            .iter()
            .filter(|(_, end)| **end > now)
            .for_each(|(name, end)| add(name.as_str(), *end, &[]));
        let after_maintenance = Placement { expected: placement.expected.clone(), ..Placement::default() };
        let still_waiting = after_maintenance.waiting_stars(state, replicas, alive);
        for (id, stars) in placement.waiting_stars(state, replicas, alive) {
            if let Some((server, end)) = state.server(id).zip(deadlines.get(&id)) {
                // A star with only one copy waits no longer than the maintenance lasts.
                let ends_early = placement.no_copy.contains(&id) && still_waiting.get(&id) != Some(&stars);
                let until = self.policy.maintenance.get(server.machine_name()).filter(|_| ends_early);
                add(server.machine_name(), *until.unwrap_or(end).min(end), &stars);
            }
        }
        self.waits = waits.into_values().collect();
        placement
    }

    /// Returns until when an absent server is expected. One that is drained, removed or a witness is not.
    fn deadline(&self, state: &ClusterState, server: &ServerRecord, lease: Duration) -> Option<Time> {
        let (_, since) = self.presence.get(&server.id).filter(|(is_absent, _)| *is_absent)?;
        if matches!(server.standing, Standing::Draining | Standing::Removed) || server.is_witness() {
            return None;
        }
        let announced = self.policy.maintenance.get(server.machine_name()).copied().unwrap_or_default();
        let deadline = announced.max(*since + self.policy.replace_after);
        // The process may have returned with fewer write threads.
        let process = state.server_named(&server.machine).and_then(|first| self.presence.get(&first.id));
        let process_limit =
            process.filter(|(is_absent, _)| !is_absent).map(|(_, back)| *back.max(since) + lease * THREAD_LEASES);
        Some(process_limit.map_or(deadline, |limit| deadline.min(limit)))
    }

    fn add_capacities(&self, placement: &mut Placement, state: &ClusterState, alive: &BTreeSet<ServerId>) {
        let Some(sizes) = &self.policy.capacities else { return };
        let running = || alive.iter().filter_map(|id| state.server(*id));
        if running().any(|server| sizes.get(&server.name) == Some(&0)) {
            return;
        }
        placement.lacks_capacities = running().any(|server| !sizes.contains_key(&server.name));
        if !placement.lacks_capacities {
            placement.capacities =
                state.servers.iter().filter_map(|server| Some((server.id, *sizes.get(&server.name)?))).collect();
        }
    }
}
