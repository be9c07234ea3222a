//! Turns the servers' published measurements into the planner's input, and waits briefly for those of servers that have just started.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::{
    ids::{Incarnation, ServerId},
    space::Space,
    time::Time,
};

use crate::{
    plan::{MoveBug, Spaces},
    view::ClusterState,
};

/// How long a server gets no star because its measurement is missing. One that is embedded in another program may never publish any.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Measurements {
    /// By the servers' names. `None` if space does not count.
    pub(super) published: Option<BTreeMap<String, Space>>,
    /// When each running incarnation was first seen without a measurement.
    missing_since: BTreeMap<(ServerId, Incarnation), Time>,
    pub(super) bug: Option<MoveBug>,
    /// This server's size in the latest plan; 0 if sizes did not count.
    pub(super) size_bytes: u64,
}

impl Measurements {
    pub(super) fn is_enabled(&self) -> bool {
        self.published.is_some()
    }

    /// Returns the planner's input.
    pub(super) fn update(&mut self, now: Time, state: &ClusterState, alive: &BTreeSet<ServerId>) -> Spaces {
        let mut spaces = self.published.as_ref().map_or_default(|published| Spaces::new(state, alive, published));
        spaces.bug = self.bug;
        let running = alive.iter().filter_map(|id| state.server(*id)).filter(|_| self.published.is_some());
        let missing = running.filter(|server| !spaces.is_known(server.id));
        let since = |key| (key, self.missing_since.get(&key).copied().unwrap_or(now));
        self.missing_since = missing.map(|server| since((server.id, server.incarnation))).collect();
        let awaited = self.missing_since.iter().filter(|(_, since)| now.since(**since) < MEASUREMENT_TIMEOUT);
        spaces.unmeasured = awaited.map(|((id, _), _)| *id).collect();
        spaces
    }
}
