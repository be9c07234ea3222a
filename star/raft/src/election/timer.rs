//! The election timeout of one member. It grows with the delays that the member has seen. Pure: time is an argument.

use std::time::Duration;

use star_core::Time;

use crate::{
    contacts::Recent,
    options::RaftOptions,
    types::{Reign, StoreId},
};

/// How often elections without a result double the timeout.
const DOUBLINGS_MAX: u32 = 4;

/// A member that no other has called since its start may be unreachable. It waits this many times as long.
const UNCALLED_FACTOR: u32 = 4;

/// The most that a long lease adds to a follower's timeout before any heartbeat was late.
const INITIAL_EXTRA_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Timer {
    /// The timeout without any delay. Each member has another.
    base: Duration,
    /// The most that late heartbeats add to it, so that an election still fits into a lease.
    extra_max: Duration,
    heartbeat_interval: Duration,
    started: Time,
    /// The term of this member's vote, and its candidate.
    vote: Reign,
    /// The last heartbeat, if it is of that term.
    contact: Option<Time>,
    /// How late heartbeats have been.
    lateness: Recent,
    /// The votes since the last heartbeat.
    elections: u32,
    not_before: Time,
}

impl Timer {
    pub(super) fn new(now: Time, options: &RaftOptions, store: StoreId, vote: Reign) -> Self {
        Self {
            // A voter grants no vote within half of this after a heartbeat.
            base: options.election_timeouts(store).0 * 2,
            extra_max: (options.ttl_max / 3).saturating_sub(options.times.election_max * 2),
            heartbeat_interval: options.times.heartbeat_interval(),
            started: now,
            vote,
            contact: None,
            lateness: Recent::default(),
            elections: 0,
            not_before: Time::ZERO,
        }
    }

    pub(super) fn base(&self) -> Duration {
        self.base
    }

    pub(super) fn restart(&mut self, now: Time) {
        self.started = now;
    }

    /// Restarts the timer of a member that is no voter, or leads. Its heartbeats are rare or absent on purpose.
    pub(super) fn reset(&mut self, now: Time) {
        self.restart(now);
        self.contact = None;
        self.lateness = Recent::default();
        self.elections = 0;
    }

    /// Leaves the next election to the others.
    pub(super) fn abstain_until(&mut self, until: Time) {
        self.not_before = until;
    }

    pub(super) fn on_heartbeat(&mut self, now: Time, leader: Reign) {
        if let Some(last) = self.contact.filter(|_| leader == self.vote) {
            self.lateness.record(now, now.since(last).saturating_sub(self.heartbeat_interval));
        }
        self.restart(now);
        self.vote = leader;
        self.contact = Some(now);
        self.elections = 0;
        self.not_before = Time::ZERO;
    }

    /// Follows this member's vote. The timeout begins when a new one is on disk.
    pub(super) fn on_vote(&mut self, now: Time, vote: Reign, is_synced: bool) {
        if vote > self.vote {
            self.vote = vote;
            self.contact = None;
            self.elections += 1;
            self.restart(now);
        } else if !is_synced {
            self.restart(now);
        }
    }

    /// Returns when the last heartbeat arrived, unless this member has voted since.
    pub(super) fn contact(&self) -> Option<Time> {
        self.contact
    }

    fn follower_timeout(&self, now: Time) -> Duration {
        self.base + (self.lateness.longest(now) * 2).min(self.extra_max)
    }

    /// Returns whether the leader's last heartbeat is so recent that no candidate gets a vote.
    pub(super) fn has_leader(&self, now: Time) -> bool {
        self.contact.is_some_and(|contact| now.since(contact) < self.follower_timeout(now) / 2)
    }

    /// Returns when to campaign. `delay` is the longest recent response time.
    pub(super) fn due(&self, now: Time, delay: Duration, was_called: bool) -> Time {
        let timeout = match self.contact {
            // The first late heartbeats of an overload would otherwise start several elections, which can outlast even a long lease.
            Some(_) => self.follower_timeout(now).max(self.base + (self.extra_max / 3).min(INITIAL_EXTRA_MAX)),
            None if !was_called => self.base * UNCALLED_FACTOR,
            None if self.elections == 0 => self.base,
            // The candidate needs this member's response, a write of its own, and the way back.
            None => self.base * (1 << (self.elections - 1).min(DOUBLINGS_MAX)) + delay * 2,
        };
        (self.started + timeout).max(self.not_before)
    }
}
