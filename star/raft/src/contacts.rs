//! What a member's calls have shown about the others: which respond, and how long that takes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use star_core::{
    Time,
    status::{Warning, WarningKind},
};

use crate::{network::LIMIT_MAX, types::StoreId};

/// A measurement counts for one to two of these periods.
const PERIOD: Duration = Duration::from_secs(15);
/// The most servers that each table has.
const SERVERS_MAX: usize = 4096;

/// The shortest of fewer round trips may still include a handshake, or a stall of either process.
const ROUND_TRIPS_MIN: usize = 8;
/// A renewal takes two round trips, and is due three times in a lease.
const LEASE_ROUND_TRIPS_MIN: u32 = 6;
/// A lease of this length also outlasts an election.
const LEASE_ROUND_TRIPS: u32 = 12;
const LEASE_STEP_MS: u128 = 500;

/// The extremes of the durations that were recorded in the last two periods.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Recent([Option<Period>; 2]);

#[derive(Clone, Copy, Debug)]
struct Period {
    began: Time,
    count: usize,
    shortest: Duration,
    longest: Duration,
}

impl Recent {
    pub(crate) fn record(&mut self, now: Time, sample: Duration) {
        match &mut self.0[0] {
            Some(period) if now.since(period.began) < PERIOD => {
                period.count += 1;
                period.shortest = period.shortest.min(sample);
                period.longest = period.longest.max(sample);
            }
            _ => self.0 = [Some(Period { began: now, count: 1, shortest: sample, longest: sample }), self.0[0]],
        }
    }

    fn periods(&self, now: Time) -> impl Iterator<Item = &Period> {
        self.0.iter().flatten().filter(move |period| now.since(period.began) < 2 * PERIOD)
    }

    pub(crate) fn longest(&self, now: Time) -> Duration {
        self.periods(now).map(|period| period.longest).max().unwrap_or_default()
    }

    /// Returns `None` if there are too few samples.
    fn shortest(&self, now: Time) -> Option<Duration> {
        let count: usize = self.periods(now).map(|period| period.count).sum();
        self.periods(now).map(|period| period.shortest).min().filter(|_| count >= ROUND_TRIPS_MIN)
    }
}

/// The contacts of one member. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contacts(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// When each member last acknowledged this one as its leader, and when it last called this one.
    acks: BTreeMap<StoreId, Time>,
    calls: BTreeMap<StoreId, Time>,
    /// When each member last accepted this one's entries or heartbeat, unless it has rejected something since.
    successes: BTreeMap<StoreId, Time>,
    /// The times of all responses, including their waits for disks and CPUs.
    delays: Recent,
    /// By the server's name.
    round_trips: BTreeMap<String, Recent>,
    /// Why the last probe of a server failed, by its name.
    obstacles: BTreeMap<String, Obstacle>,
}

/// Why a server does not take part in the first start of the control plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It runs, but one side does not accept the other's keys or configuration.
    Refused(String),
    /// Its name does not resolve, or its machine does not respond.
    Unreachable(String),
}

/// Returns a table's entry. A full table is emptied, because running servers add their entries again.
fn entry<K: Ord, V>(table: &mut BTreeMap<K, V>, key: K) -> std::collections::btree_map::Entry<'_, K, V> {
    if table.len() >= SERVERS_MAX {
        table.clear();
    }
    table.entry(key)
}

fn since(table: &BTreeMap<StoreId, Time>, earliest: Time) -> BTreeSet<StoreId> {
    table.iter().filter(|(_, at)| **at >= earliest).map(|(store, _)| *store).collect()
}

impl Contacts {
    pub(crate) fn on_ack(&self, now: Time, from: StoreId, is_success: bool) {
        let mut state = self.lock();
        entry(&mut state.acks, from).insert_entry(now);
        if is_success {
            entry(&mut state.successes, from).insert_entry(now);
        } else {
            state.successes.remove(&from);
        }
    }

    /// Returns whether the member's last response to this leader was a success, and no earlier than `earliest`.
    pub(crate) fn follows_since(&self, member: StoreId, earliest: Time) -> bool {
        self.lock().successes.get(&member).is_some_and(|at| *at >= earliest)
    }

    /// Records a call on a connection that the other member has opened.
    pub(crate) fn on_call(&self, now: Time, from: StoreId) {
        entry(&mut self.lock().calls, from).insert_entry(now);
    }

    pub(crate) fn on_delay(&self, now: Time, delay: Duration) {
        self.lock().delays.record(now, delay);
    }

    /// Records the response to an announcement.
    ///
    /// A round trip beyond the `limit` of calls includes a stall of this process, which says nothing about later responses.
    pub(crate) fn on_round_trip(&self, now: Time, server: &str, round_trip: Duration, limit: Duration) {
        let mut state = self.lock();
        state.delays.record(now, round_trip.min(limit));
        entry(&mut state.round_trips, server.to_owned()).or_default().record(now, round_trip);
    }

    pub(crate) fn set_obstacle(&self, server: &str, obstacle: Option<Obstacle>) {
        let obstacles = &mut self.lock().obstacles;
        obstacles.remove(server);
        obstacles.extend(obstacle.map(|obstacle| (server.to_owned(), obstacle)));
    }

    pub(crate) fn obstacle(&self, server: &str) -> Option<Obstacle> {
        self.lock().obstacles.get(server).cloned()
    }

    pub(crate) fn acked_since(&self, earliest: Time) -> BTreeSet<StoreId> {
        since(&self.lock().acks, earliest)
    }

    pub(crate) fn called_since(&self, earliest: Time) -> BTreeSet<StoreId> {
        since(&self.lock().calls, earliest)
    }

    /// Returns the longest time that a response has recently taken. A stall of this process counts as no more than a call's timeout.
    pub(crate) fn delay(&self, now: Time) -> Duration {
        self.lock().delays.longest(now).min(LIMIT_MAX)
    }

    /// Returns what an operator should change: a lease that is too short for the network.
    pub(crate) fn warnings(&self, now: Time, lease: Duration) -> Vec<Warning> {
        let state = self.lock();
        let round_trips = state.round_trips.iter().filter_map(|(server, recent)| Some((recent.shortest(now)?, server)));
        let farthest = round_trips.max().filter(|(round_trip, _)| lease < *round_trip * LEASE_ROUND_TRIPS_MIN);
        let of_lease = farthest.map(|(round_trip, server)| {
            let wanted_ms = (round_trip * LEASE_ROUND_TRIPS).as_millis().next_multiple_of(LEASE_STEP_MS);
            format!(
                "the lease of {} ms is too short for the round trip of {} ms to {server}: set [control] lease_ttl_ms to \
                 {wanted_ms} at all servers",
                lease.as_millis(),
                round_trip.as_millis()
            )
        });
        Vec::from_iter(of_lease.map(|text| WarningKind::ShortLease.with(text)))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_millis(600);

    #[test]
    fn only_a_round_trip_that_is_always_long_needs_a_longer_lease() {
        let contacts = Contacts::default();
        let now = Time::ZERO + PERIOD;
        let record = |ms| contacts.on_round_trip(now, "b", Duration::from_millis(ms), LIMIT_MAX);
        (1..ROUND_TRIPS_MIN).for_each(|_| record(250));
        assert!(contacts.warnings(now, LEASE).is_empty());
        record(900);
        assert!(contacts.warnings(now, LEASE)[0].text.contains("250 ms to b: set [control] lease_ttl_ms to 3000"));
        assert!(contacts.warnings(now, 5 * LEASE).is_empty());
        assert!(contacts.warnings(now + 2 * PERIOD, LEASE).is_empty());
        record(1);
        assert!(contacts.warnings(now, LEASE).is_empty());
        assert_eq!(contacts.delay(now), Duration::from_millis(900));
    }
}
