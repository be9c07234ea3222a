//! Tracks the stars (shards) that are unavailable because no running server has their latest objects. Tells the operator what they wait
//! for, and times that wait for `--lose-objects`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::{
    ids::{ServerId, StarId},
    time::Time,
};

use crate::{
    lease::LeaseConfig,
    plan::{Left, awaited, left},
    view::ClusterState,
};

/// The number of lease periods that a star must be without a live holder before it is reported.
const REPORT_AFTER_LEASES: u32 = 2;

/// The number of lease periods that a star waits before it resumes without the missing data, if the operator has passed
/// `--lose-objects`. Servers that are started at the same time need a moment to register.
const GIVE_UP_AFTER_LEASES: u32 = 8;

/// The blocked stars, and since when each has been blocked.
#[derive(Debug, Default)]
pub(super) struct BlockedStars {
    since: BTreeMap<StarId, Time>,
    /// Since when every star has had a running server, as far as [`Self::has_recovered`] has seen.
    served_since: Option<Time>,
    /// The message for the operator; `None` if there is nothing to report.
    pub(super) message: Option<String>,
}

/// The reason why a star is blocked.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// These servers are down, and no other server has its latest objects.
    HoldersDown(BTreeSet<ServerId>),
    /// Its last holders restarted without their stores, and these servers have older objects.
    OnlyOlderCopies(BTreeSet<ServerId>),
    /// Its journals are damaged or missing, for this reason.
    DamagedJournals(String),
}

impl Cause {
    fn of(state: &ClusterState, star: usize, alive: &BTreeSet<ServerId>) -> Option<Self> {
        let servers = awaited(state, star, alive);
        if !servers.is_empty() {
            return Some(Self::HoldersDown(servers));
        }
        match left(state, star, alive) {
            Left::Older(servers) if state.stars[star].is_lost() => Some(Self::OnlyOlderCopies(servers)),
            Left::Blocked => {
                let why = state.why_blocked(&state.stars[star]);
                Some(Self::DamagedJournals(
                    why.unwrap_or_else(|| "no copy is complete; --lose-objects resumes them with data loss".to_owned()),
                ))
            }
            _ => None,
        }
    }

    fn describe(&self, state: &ClusterState, stars: &str) -> String {
        match self {
            Self::HoldersDown(servers) => format!(
                "stars {stars} are waiting for servers that are down: {names}. Start them, or discard the objects that \
                 only they have with `star server remove NAME --lose-objects`",
                names = state.names(servers.iter().copied())
            ),
            Self::DamagedJournals(why) => format!("stars {stars} are not served: {why}"),
            Self::OnlyOlderCopies(servers) => format!(
                "stars {stars} are not served: the servers with their latest objects restarted without their stores. \
                 Restore those stores, or start a server with --lose-objects to resume from the older copies on {names}",
                names = state.names(servers.iter().copied())
            ),
        }
    }
}

impl BlockedStars {
    /// Updates the set of blocked stars. Returns whether the message has changed.
    pub(super) fn update(
        &mut self,
        now: Time,
        ttl: Duration,
        state: &ClusterState,
        alive: &BTreeSet<ServerId>,
    ) -> bool {
        let blocked: Vec<(StarId, Cause)> = (0..state.stars.len())
            .filter_map(|star| Some((state.stars[star].star, Cause::of(state, star, alive)?)))
            .collect();
        self.since = blocked.iter().map(|(star, _)| (*star, self.since.get(star).copied().unwrap_or(now))).collect();
        let mut due: BTreeMap<Cause, Vec<String>> = BTreeMap::new();
        for (star, cause) in
            blocked.into_iter().filter(|(star, _)| now.since(self.since[star]) >= ttl * REPORT_AFTER_LEASES)
        {
            due.entry(cause).or_default().push(star.to_string());
        }
        let messages: Vec<String> = due.iter().map(|(cause, stars)| cause.describe(state, &stars.join(" "))).collect();
        let text = (!messages.is_empty()).then(|| messages.join("; "));
        let has_changed = self.message != text;
        self.message = text;
        has_changed
    }

    /// Returns whether every star has been served for [`GIVE_UP_AFTER_LEASES`] lease periods. A loss after that is a new one, which the
    /// operator has not accepted.
    pub(super) fn has_recovered(
        &mut self,
        now: Time,
        ttl: Duration,
        state: &ClusterState,
        alive: &BTreeSet<ServerId>,
    ) -> bool {
        let is_served =
            self.since.is_empty() && state.stars.iter().all(|view| view.serving().any(|id| alive.contains(&id)));
        self.served_since = is_served.then(|| self.served_since.unwrap_or(now));
        self.served_since.is_some_and(|since| now.since(since) >= ttl * GIVE_UP_AFTER_LEASES)
    }

    /// Returns whether some star has been blocked for [`GIVE_UP_AFTER_LEASES`] lease periods.
    pub(super) fn has_timed_out(&self, now: Time, lease: &LeaseConfig) -> bool {
        self.since.values().any(|since| now.since(*since) >= lease.ttl * GIVE_UP_AFTER_LEASES)
    }
}
