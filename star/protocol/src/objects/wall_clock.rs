//! The wall-clock time of a star (shard): the latest time that the clocks of a majority of its members have reached.
//!
//! One wrong clock therefore neither expires objects early, nor gives new ones a deadline in the past.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::{ids::ServerId, protocol::Effects, store::Store, time::Time};

use super::ObjectBug;
use crate::{
    context::{Context, Io},
    message::{Body, Message},
    node::StarNode,
    replica::Replica,
};

/// How often a server sends its time to the other members of its stars.
const SEND_EVERY: Duration = Duration::from_secs(1);

/// How long such a report counts.
const VALID_FOR: Duration = Duration::from_secs(5);

/// The largest difference from the other servers' clocks that is not reported, in milliseconds.
const SKEW_MAX_MS: u64 = 5000;

/// A wall-clock time in milliseconds since 1970, and this server's monotonic time when it was read or received.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) unix_ms: u64,
    pub(super) taken_at: Time,
}

impl Reading {
    #[inline]
    pub(super) fn at(self, now: Time) -> u64 {
        self.unix_ms.saturating_add(now.0.saturating_sub(self.taken_at.0) / 1_000_000)
    }
}

/// What a server knows of its own wall clock and those of its peers.
#[derive(Debug, Default)]
pub(crate) struct WallClock {
    own: Option<Reading>,
    peers: BTreeMap<ServerId, Reading>,
    /// The peers that have been sent this server's time since `round_began`.
    informed: BTreeSet<ServerId>,
    round_began: Time,
    /// See [`StarNode::plant_set_without_time`].
    pub(super) omits_set_times: bool,
}

impl WallClock {
    /// Returns this server's time; 0 if it has not been set.
    pub(crate) fn own_ms(&self, now: Time) -> u64 {
        self.own.map_or(0, |own| own.at(now))
    }

    pub(crate) fn record(&mut self, now: Time, from: ServerId, unix_ms: u64) {
        self.peers.insert(from, Reading { unix_ms, taken_at: now });
    }

    /// Has this server's time sent to a peer again, which may have lost it with its link or its process.
    pub(crate) fn on_link_up(&mut self, peer: ServerId) {
        self.informed.remove(&peer);
    }

    /// Returns whether this server knows its own clock and those of all `peers`.
    pub(super) fn knows_all(&self, peers: &[ServerId]) -> bool {
        self.own.is_some() && peers.iter().all(|peer| self.peers.contains_key(peer))
    }

    /// Returns a warning if this server's clock is far from those of more than half of the peers that have reported lately.
    pub(crate) fn skew_warning(&self, now: Time) -> Option<String> {
        let own_ms = self.own?.at(now);
        let valid = self.peers.values().filter(|report| now.since(report.taken_at) < VALID_FOR);
        let mut ahead_ms: Vec<i64> = valid.filter_map(|report| own_ms.checked_signed_diff(report.at(now))).collect();
        ahead_ms.sort_unstable_by_key(|ahead_ms| ahead_ms.unsigned_abs());
        let median = *ahead_ms.get(ahead_ms.len().checked_sub(1)? / 2)?;
        let direction = if median > 0 { "ahead of" } else { "behind" };
        let seconds = (median.unsigned_abs() + 500) / 1000;
        (median.unsigned_abs() > SKEW_MAX_MS).then(|| {
            format!(
                "its clock is {seconds} s {direction} those of the other servers: synchronize the clocks, as with NTP"
            )
        })
    }

    /// Returns the times of this server and of those `peers` that have reported lately, the latest first.
    fn times(&self, now: Time, peers: &[ServerId]) -> Vec<u64> {
        let reports = peers.iter().filter_map(|peer| self.peers.get(peer));
        let valid = reports.filter(|report| now.since(report.taken_at) < VALID_FOR).chain(&self.own);
        let mut times: Vec<u64> = valid.map(|reading| reading.at(now)).collect();
        times.sort_unstable_by(|one, other| other.cmp(one));
        times
    }
}

impl Replica {
    /// Returns the time by which the leader deletes objects. `None` while it knows the clocks of no majority.
    pub(super) fn expiry_time_ms(&self, cx: &Context<'_, impl Io>) -> Option<u64> {
        if cx.config.has_bug(ObjectBug::OwnClockTrusted) {
            return Some(cx.shared.wall_clock.own_ms(cx.now));
        }
        cx.shared.wall_clock.times(cx.now, &self.peers).get(self.view.members.len() / 2).copied()
    }

    /// Returns the median of the known clocks, or the later of two medians, so that doubt prolongs a lifetime.
    pub(super) fn median_time_ms(&self, cx: &Context<'_, impl Io>) -> u64 {
        let peers = if cx.config.has_bug(ObjectBug::DeadlineByOwnClock) { &[][..] } else { &self.peers };
        let times = cx.shared.wall_clock.times(cx.now, peers);
        times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// Returns whether this server knows enough clocks to compute a deadline.
    pub(super) fn knows_time(&self, cx: &Context<'_, impl Io>) -> bool {
        self.expiry_time_ms(cx).is_some() || cx.config.has_bug(ObjectBug::DeadlineWithoutMajority)
    }
}

impl<S: Store> StarNode<S> {
    /// Tells the protocol that the wall clock showed `unix_ms`, in milliseconds since 1970, at `now`. Without this nothing expires.
    pub fn set_wall_clock(&mut self, now: Time, unix_ms: u64) {
        self.shared.wall_clock.own = Some(Reading { unix_ms, taken_at: now });
    }

    /// Sends this server's time to each peer once in [`SEND_EVERY`], and at once to a new one.
    pub(crate) fn send_wall_clock<E: Effects<Message>>(&mut self, effects: &mut E) {
        let now = self.shared.now;
        let clock = &mut self.shared.wall_clock;
        let Some(own) = clock.own.filter(|_| self.shared.cluster.is_some()) else { return };
        if now.since(clock.round_began) >= SEND_EVERY {
            clock.informed.clear();
            clock.round_began = now;
        }
        for replica in &self.replicas {
            for peer in &replica.peers {
                if clock.informed.insert(*peer) {
                    effects.send(*peer, &replica.message(Body::WallClock { unix_ms: own.at(now) }));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_server_whose_clock_differs_from_most_reports_it() {
        let warning = |own_s: u64, peers_s: &[u64], now| {
            let own = Some(Reading { unix_ms: own_s * 1000, taken_at: Time::ZERO });
            let mut clock = WallClock { own, ..WallClock::default() };
            (0..).zip(peers_s).for_each(|(id, peer_s)| clock.record(Time::ZERO, ServerId(id), peer_s * 1000));
            clock.skew_warning(now).unwrap_or_default()
        };
        assert!(warning(160, &[100, 100], Time::ZERO).contains("60 s ahead of"));
        assert!(warning(100, &[160], Time::ZERO).contains("60 s behind"));
        assert_eq!(warning(100, &[160, 101], Time::ZERO), "");
        assert_eq!(warning(160, &[100, 100], Time::ZERO + VALID_FOR), "");
        assert_eq!(warning(160, &[], Time::ZERO), "");
    }
}
