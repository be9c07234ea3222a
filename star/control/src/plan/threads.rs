//! Assigns shards to write threads, where every machine has every shard. With k threads, shard s belongs to thread s mod k of each machine.
//! So the threads form k disjoint sets of members.

use std::collections::{BTreeMap, BTreeSet};

use star_core::ids::{ServerId, StarId};

use super::join::takes_replicas;
use crate::view::{ClusterState, Standing};

/// The write threads of each machine that has several, all of which can take shards. Other machines are balanced by load.
pub(super) struct Threads(Vec<Vec<ServerId>>);

impl Threads {
    pub(super) fn new(state: &ClusterState, replicas: Option<usize>, alive: &BTreeSet<ServerId>) -> Self {
        let mut machines = BTreeMap::<&str, Vec<ServerId>>::new();
        for server in state.data_servers().filter(|server| server.standing != Standing::Draining) {
            machines.entry(server.machine_name()).or_default().push(server.id);
        }
        if !(2..=replicas.unwrap_or(usize::MAX)).contains(&machines.len()) {
            machines.clear();
        }
        let is_complete = |threads: &Vec<ServerId>| {
            threads.len() > 1 && threads.iter().all(|id| alive.contains(id) && takes_replicas(state, *id))
        };
        Self(machines.into_values().filter(is_complete).collect())
    }

    /// Returns the thread on the machine of `id` to which a shard belongs.
    pub(super) fn assigned(&self, star: StarId, id: ServerId) -> Option<ServerId> {
        let threads = self.0.iter().find(|threads| threads.contains(&id))?;
        Some(threads[usize::from(star.0) % threads.len()])
    }

    /// Returns whether a shard belongs to another thread on the machine of `id`.
    pub(super) fn is_misplaced(&self, star: StarId, id: ServerId) -> bool {
        self.assigned(star, id).is_some_and(|thread| thread != id)
    }
}
