//! What stars wait for that nobody living has the latest objects of, as sentences for people.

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

/// For how many leases a star must have had no living holder before people are told what it waits for.
const AWAITED_LEASES: u32 = 2;

/// For how many leases a star must have waited before it goes on without what is missing, where people have given that up:
/// servers that are started at the same time need a moment.
const GIVE_UP_LEASES: u32 = 8;

/// Which stars wait for servers that have ended.
#[derive(Debug, Default)]
pub(super) struct Awaiting {
    since: BTreeMap<StarId, Time>,
    /// A sentence for people; nothing if no star waits for anybody.
    pub(super) told: Option<String>,
}

/// What a star waits for.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Awaited {
    /// These servers have ended, and nobody else has its latest objects.
    Servers(BTreeSet<ServerId>),
    /// Its last holders came back without their stores, and these servers have older objects.
    Newer(BTreeSet<ServerId>),
    /// Its journals are damaged or missing, for this reason.
    Repair(String),
}

impl Awaited {
    fn by(state: &ClusterState, star: usize, alive: &BTreeSet<ServerId>) -> Option<Self> {
        let servers = awaited(state, star, alive);
        if !servers.is_empty() {
            return Some(Self::Servers(servers));
        }
        match left(state, star, alive) {
            Left::Older(who) if state.stars[star].is_lost() => Some(Self::Newer(who)),
            Left::Blocked => {
                let why = state.why_blocked(&state.stars[star]);
                Some(Self::Repair(why.unwrap_or_else(|| "no copy is complete: see --lose-objects".to_owned())))
            }
            _ => None,
        }
    }

    fn sentence(&self, state: &ClusterState, stars: &str) -> String {
        match self {
            Self::Servers(whom) => format!(
                "the objects of stars {stars} are with servers that have not come back: {names}; start them, or give up what \
                 only they have: star server remove NAME --lose-objects",
                names = state.names(whom.iter().copied())
            ),
            Self::Repair(why) => format!("stars {stars} are not served: {why}"),
            Self::Newer(who) => format!(
                "the servers that had the latest objects of stars {stars} came back without their stores, and {names} have only \
                 older ones; bring those stores back, or start a server with --lose-objects to go on with the older objects",
                names = state.names(who.iter().copied())
            ),
        }
    }
}

impl Awaiting {
    /// Looks again; true if what people are to be told is another thing now.
    pub(super) fn look(&mut self, now: Time, ttl: Duration, state: &ClusterState, alive: &BTreeSet<ServerId>) -> bool {
        let waits: Vec<(StarId, Awaited)> = (0..state.stars.len())
            .filter_map(|star| Some((state.stars[star].star, Awaited::by(state, star, alive)?)))
            .collect();
        self.since = waits.iter().map(|(star, _)| (*star, self.since.get(star).copied().unwrap_or(now))).collect();
        let mut due: BTreeMap<Awaited, Vec<String>> = BTreeMap::new();
        for (star, what) in waits.into_iter().filter(|(star, _)| now.since(self.since[star]) >= ttl * AWAITED_LEASES) {
            due.entry(what).or_default().push(star.to_string());
        }
        let sentences: Vec<String> = due.iter().map(|(what, stars)| what.sentence(state, &stars.join(" "))).collect();
        let text = (!sentences.is_empty()).then(|| sentences.join("; "));
        let is_news = self.told != text;
        self.told = text;
        is_news
    }

    /// Whether a star has waited for so long that nobody will come.
    pub(super) fn is_in_vain(&self, now: Time, lease: &LeaseConfig) -> bool {
        self.since.values().any(|since| now.since(*since) >= lease.ttl * GIVE_UP_LEASES)
    }
}
