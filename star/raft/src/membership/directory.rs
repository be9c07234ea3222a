//! The servers that have recently announced themselves to this one, and their current addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use star_control::clock::PlaneClock;
use star_core::Time;

use super::announcement::Announcement;
use crate::types::{Site, StoreId};

/// How long an announcement counts. Servers repeat theirs several times within it.
pub(crate) const LIVE_FOR: Duration = Duration::from_millis(1500);
const SERVERS_MAX: usize = 4096;

/// A server that is running.
#[derive(Clone, Debug)]
pub(crate) struct Live {
    pub(crate) site: Site,
    pub(crate) ttl: Duration,
    /// Since when it has announced itself without a gap.
    pub(crate) since: Time,
    pub(crate) last: Time,
}

/// The directory of one member. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    live: BTreeMap<StoreId, Live>,
    learners: BTreeSet<StoreId>,
    registered: Vec<Site>,
}

impl Directory {
    pub(crate) fn record(&self, from: &Announcement) {
        let now = PlaneClock::now();
        let mut state = self.lock();
        state.live.retain(|_, live| now.since(live.last) < LIVE_FOR);
        let has_space = state.live.len() < SERVERS_MAX;
        match state.live.get_mut(&from.store) {
            // A copy of a running server's disk must not get that server's Raft calls.
            Some(live) if live.site.addr != from.addr => {}
            Some(live) => {
                live.ttl = from.ttl;
                live.last = now;
            }
            None if has_space => {
                let site = Site { name: from.name.clone(), addr: from.addr.clone() };
                state.live.insert(from.store, Live { site, ttl: from.ttl, since: now, last: now });
            }
            None => {}
        }
    }

    pub(crate) fn live(&self) -> BTreeMap<StoreId, Live> {
        let now = PlaneClock::now();
        let mut live = self.lock().live.clone();
        live.retain(|_, live| now.since(live.last) < LIVE_FOR);
        live
    }

    /// Returns the address that the member has announced, or else `logged`. A call names the store that it is for, so a wrong
    /// address only makes it fail.
    pub(crate) fn addr(&self, store: StoreId, logged: &str) -> String {
        let state = self.lock();
        let live = state.live.get(&store).filter(|live| PlaneClock::now().since(live.last) < LIVE_FOR);
        live.map_or(logged, |live| &live.site.addr).to_owned()
    }

    /// Returns whether a running server with another store than `store` has announced this address as its own.
    pub(crate) fn has_other(&self, addr: &str, store: Option<StoreId>) -> bool {
        self.live().iter().any(|(other, live)| Some(*other) != store && live.site.addr == addr)
    }

    /// Sets the members that need no regular heartbeats, because they never start an election.
    pub(crate) fn set_learners(&self, learners: BTreeSet<StoreId>) {
        self.lock().learners = learners;
    }

    pub(crate) fn is_learner(&self, store: StoreId) -> bool {
        self.lock().learners.contains(&store)
    }

    /// Sets the servers of the cluster document.
    pub(crate) fn set_registered(&self, servers: Vec<Site>) {
        self.lock().registered = servers;
    }

    pub(crate) fn registered(&self) -> Vec<Site> {
        self.lock().registered.clone()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
