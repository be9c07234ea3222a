//! Tracks the stars (shards) that are unavailable because no running server has their latest objects. Tells the operator what they wait
//! for, and times that wait for `--lose-objects`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::{
    ids::{Epoch, ServerId, StarId},
    time::Time,
};

use crate::{
    lease::LeaseConfig,
    plan::{Left, awaited, left},
    view::{ClusterState, View},
};

/// The number of lease periods that a star must be without a live holder before it is reported.
const REPORT_AFTER_LEASES: u32 = 2;

/// The number of lease periods that a star waits before it resumes without the missing data, if the operator has passed
/// `--lose-objects`. Servers that are started at the same time need a moment to register.
const GIVE_UP_AFTER_LEASES: u32 = 8;

/// The blocked stars, and since when each has been blocked.
#[derive(Debug, Default)]
pub(super) struct BlockedStars {
    waits: BTreeMap<StarId, Wait>,
    /// Since when every star has had a running server, as far as [`Self::has_recovered`] has seen.
    served_since: Option<Time>,
    /// The message for the operator; `None` if there is nothing to report.
    pub(super) message: Option<String>,
}

/// One outage of a shard.
#[derive(Clone, Copy, Debug)]
struct Wait {
    since: Time,
    /// The latest epoch in which the shard had members.
    epoch: Epoch,
}

impl Wait {
    /// Continues `earlier`, unless the shard has had another view with members. An agent that was paused or cut off may have missed a
    /// recovery, and the servers of the new outage must get their whole time to return.
    fn new(now: Time, view: &View, earlier: Option<Self>) -> Self {
        let views = view.past.iter().map(|past| (past.epoch, &past.members)).chain([(view.epoch, &view.members)]);
        let epoch = views.filter(|(_, members)| !members.is_empty()).map(|(epoch, _)| epoch).max().unwrap_or_default();
        earlier.filter(|earlier| earlier.epoch >= epoch).unwrap_or(Self { since: now, epoch })
    }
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
        let wait = |star: StarId| Wait::new(now, &state.stars[usize::from(star.0)], self.waits.get(&star).copied());
        self.waits = blocked.iter().map(|(star, _)| (*star, wait(*star))).collect();
        let mut due: BTreeMap<Cause, Vec<String>> = BTreeMap::new();
        for (star, cause) in
            blocked.into_iter().filter(|(star, _)| now.since(self.waits[star].since) >= ttl * REPORT_AFTER_LEASES)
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
            self.waits.is_empty() && state.stars.iter().all(|view| view.serving().any(|id| alive.contains(&id)));
        self.served_since = is_served.then(|| self.served_since.unwrap_or(now));
        self.served_since.is_some_and(|since| now.since(since) >= ttl * GIVE_UP_AFTER_LEASES)
    }

    /// Returns whether some star has been blocked for [`GIVE_UP_AFTER_LEASES`] lease periods.
    pub(super) fn has_timed_out(&self, now: Time, lease: &LeaseConfig) -> bool {
        self.waits.values().any(|wait| now.since(wait.since) >= lease.ttl * GIVE_UP_AFTER_LEASES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        plan::chronicled,
        view::{Held, ServerRecord},
    };

    const HOLDER: ServerId = ServerId(0);

    /// Returns whether the wait ends after eight leases, if the agent then sees the next view, which has these members.
    fn times_out_with(members: &[ServerId]) -> bool {
        let lease = LeaseConfig::default();
        let mut first = ClusterState::new("test", 1);
        first.servers.push(ServerRecord { id: HOLDER, journals: true, durable: true, ..ServerRecord::default() });
        first.stars[0] = View { epoch: Epoch(1), founded: Epoch(1), members: vec![HOLDER], ..first.stars[0].clone() };
        let mut next = first.clone();
        next.stars[0].epoch = Epoch(2);
        next.stars[0].members = members.to_vec();
        let mut next = chronicled(&first, next);
        next.stars[0].last_holders = vec![HOLDER];
        next.servers[0].held.insert(StarId(0), Held::default());

        let mut blocked = BlockedStars::default();
        blocked.update(Time::ZERO, lease.ttl, &first, &BTreeSet::new());
        let timeout = lease.ttl * GIVE_UP_AFTER_LEASES;
        blocked.update(Time::ZERO + timeout, lease.ttl, &next, &BTreeSet::new());
        assert!(blocked.has_timed_out(Time::ZERO + 2 * timeout, &lease), "the shard is blocked in both views");
        blocked.has_timed_out(Time::ZERO + timeout, &lease)
    }

    #[test]
    fn an_agent_that_has_missed_a_recovery_waits_again_before_it_discards_data() {
        assert!(!times_out_with(&[HOLDER]));
        assert!(times_out_with(&[]), "a view without members ends no outage");
    }
}
