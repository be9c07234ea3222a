//! Decides from the round trips of probes which peers are persistently slow.
//!
//! Three things must not count. *Distance* is the shortest round trip of an interval, and is subtracted. A *common load* shows in the
//! delays of the other servers, which raise the limit. A *single stall* ends in one burst of replies, which fills only one interval.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use star_core::{
    ids::{Incarnation, ServerId},
    time::Time,
};

/// Replies are grouped by their arrival into intervals of this length.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);
/// A verdict rests on this many intervals, which hold about 200 replies.
const WINDOW: usize = 10;
/// The most samples of one peer in an interval. A stall of a minute causes fewer.
const SAMPLES_MAX: usize = 1024;
/// A reply is late if it takes this much longer than the distance and the other servers explain.
const MARGIN: Duration = Duration::from_millis(50);
/// No distance on earth explains a longer round trip.
const DISTANCE_MAX: Duration = Duration::from_millis(500);
/// From this distance on, a link needs several round trips for large values, or is narrower than a local one.
const DISTANT: Duration = Duration::from_millis(5);
/// A peer is slow with so many late replies in the window, which is a tenth of them.
const LATE_REPLIES: usize = 20;
/// They must be spread over this many intervals.
const LATE_INTERVALS: usize = 4;

/// What one reply has shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) round_trip: Duration,
    /// The part of it that the peer spent waiting for its disk.
    pub(super) sync_wait: Duration,
    /// Whether large values were in flight.
    pub(super) is_behind_values: bool,
}

#[derive(Debug, Default)]
struct Interval {
    distance: Option<Duration>,
    /// The round trips, without the distance.
    delays: Vec<Duration>,
}

/// The recent samples of one server.
#[derive(Debug, Default)]
struct Series {
    current: Vec<Sample>,
    window: VecDeque<Interval>,
}

impl Series {
    fn record(&mut self, sample: Sample) {
        if self.current.len() < SAMPLES_MAX {
            self.current.push(sample);
        }
    }

    fn end_interval(&mut self) {
        let distance =
            self.current.iter().map(|one| one.round_trip.saturating_sub(one.sync_wait).min(DISTANCE_MAX)).min();
        let is_distant = self.window.iter().filter_map(|one| one.distance).chain(distance).min() >= Some(DISTANT);
        let delays = self.current.drain(..).map(|one| {
            let is_excused = is_distant && one.is_behind_values;
            if is_excused { one.sync_wait } else { one.round_trip.saturating_sub(distance.unwrap_or_default()) }
        });
        self.window.push_back(Interval { distance, delays: delays.collect() });
        if self.window.len() > WINDOW {
            self.window.pop_front();
        }
    }

    /// Returns the 95th percentile of its delays, or `None` without any.
    fn tail(&self) -> Option<Duration> {
        let mut delays: Vec<Duration> = self.window.iter().flat_map(|one| one.delays.iter().copied()).collect();
        delays.sort_unstable();
        delays.get(delays.len() * 95 / 100).copied()
    }

    /// `usual`: the delay that other servers also have. A peer that `was_slow` needs only half as many late replies to remain so.
    fn is_slow(&self, usual: Duration, was_slow: bool) -> bool {
        // A lost packet costs a distant peer one more round trip.
        let distance = self.window.iter().filter_map(|one| one.distance).min().unwrap_or_default();
        let limit = MARGIN + 2 * usual + distance;
        let late = self.window.iter().map(|one| one.delays.iter().filter(|delay| **delay > limit).count());
        let divisor = if was_slow { 2 } else { 1 };
        late.clone().sum::<usize>() >= LATE_REPLIES / divisor
            && late.filter(|count| *count > 0).count() >= LATE_INTERVALS / divisor
    }
}

#[derive(Debug, Default)]
struct Peer {
    incarnation: Incarnation,
    series: Series,
    is_slow: bool,
    /// Whether it has copied stars in the current interval.
    is_excused: bool,
}

/// The recent delays of a server's peers, and of itself.
#[derive(Debug, Default)]
pub(super) struct Delays {
    own: Series,
    peers: BTreeMap<ServerId, Peer>,
    interval_began: Time,
}

impl Delays {
    pub(super) fn record(&mut self, peer: ServerId, incarnation: Incarnation, sample: Sample) {
        self.peers.entry(peer).or_insert_with(|| Peer { incarnation, ..Peer::default() }).series.record(sample);
    }

    /// Records a reply that says nothing about the peer's speed. An interval with only such replies leaves the verdict as it is.
    pub(super) fn excuse(&mut self, peer: ServerId) {
        self.peers.entry(peer).and_modify(|peer| peer.is_excused = true);
    }

    /// Records how late this server's own thread and disk were.
    pub(super) fn record_own(&mut self, delay: Duration) {
        self.own.record(Sample { round_trip: delay, sync_wait: delay, is_behind_values: false });
    }

    /// Keeps only the peers that still run in the same incarnation.
    pub(super) fn retain(&mut self, is_current: impl Fn(ServerId, Incarnation) -> bool) {
        self.peers.retain(|id, peer| is_current(*id, peer.incarnation));
    }

    pub(super) fn slow_peers(&self) -> impl Iterator<Item = ServerId> {
        self.peers.iter().filter(|(_, peer)| peer.is_slow).map(|(id, _)| *id)
    }

    /// Judges all peers at the end of each interval. The write threads of one machine do not excuse each other.
    pub(super) fn on_tick(&mut self, now: Time, share_machine: impl Fn(ServerId, ServerId) -> bool) {
        if now.since(self.interval_began) < INTERVAL {
            return;
        }
        self.interval_began = now;
        self.own.end_interval();
        for peer in self.peers.values_mut() {
            if !std::mem::take(&mut peer.is_excused) || !peer.series.current.is_empty() {
                peer.series.end_interval();
            }
        }
        let tails: BTreeMap<ServerId, Duration> =
            self.peers.iter().filter_map(|(id, peer)| Some((*id, peer.series.tail()?))).collect();
        self.peers.retain(|id, _| tails.contains_key(id));
        let own_tail = self.own.tail().unwrap_or_default();
        for (id, peer) in &mut self.peers {
            let others = tails.iter().filter(|(other, _)| !share_machine(**other, *id)).map(|(_, tail)| *tail);
            let mut others: Vec<Duration> = others.chain([own_tail]).collect();
            others.sort_unstable();
            // The upper median: among five servers, a second slow one hides nothing.
            peer.is_slow = peer.series.is_slow(others[others.len() / 2].max(own_tail), peer.is_slow);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the round trip in ms of a probe that is sent at this ms.
    type Latency<'a> = &'a dyn Fn(u64) -> u64;

    const FAST: Latency<'static> = &|_| 1;

    /// Stops for `pause` ms in every `period`.
    fn paused(pause: u64, period: u64) -> impl Fn(u64) -> u64 {
        move |ms| 1 + pause.saturating_sub(ms % period)
    }

    /// Probes for two minutes, and returns the seconds in which each peer counts as slow.
    fn slow_seconds(own: Latency<'_>, peers: &[Latency<'_>]) -> Vec<Vec<u64>> {
        slow_seconds_with(false, own, peers)
    }

    fn slow_seconds_with(is_behind_values: bool, own: Latency<'_>, peers: &[Latency<'_>]) -> Vec<Vec<u64>> {
        let mut delays = Delays::default();
        let mut replies = BTreeMap::<u64, Vec<(u16, u64)>>::new();
        let mut seconds = vec![Vec::new(); peers.len()];
        for ms in 0..120_000 {
            if ms % 101 == 0 {
                delays.record_own(Duration::from_millis(own(ms)));
                (0..).zip(peers).for_each(|(id, peer)| replies.entry(ms + peer(ms)).or_default().push((id, peer(ms))));
            }
            for (id, round_trip) in replies.remove(&ms).unwrap_or_default() {
                let sample = Sample {
                    round_trip: Duration::from_millis(round_trip),
                    sync_wait: Duration::ZERO,
                    is_behind_values,
                };
                delays.record(ServerId(id), Incarnation(1), sample);
            }
            delays.on_tick(Time::ZERO + Duration::from_millis(ms), |one, other| one == other);
            if ms % 1_000 == 0 {
                delays.slow_peers().for_each(|id| seconds[usize::from(id.0)].push(ms / 1_000));
            }
        }
        seconds
    }

    fn is_nobody_slow(own: Latency<'_>, peers: &[Latency<'_>]) -> bool {
        slow_seconds(own, peers).iter().all(Vec::is_empty)
    }

    #[test]
    fn a_peer_is_slow_from_eight_seconds_of_pauses_until_they_leave_the_window() {
        let for_a_minute = |ms| if ms < 60_000 { paused(300, 500)(ms) } else { 1 };
        assert_eq!(slow_seconds(FAST, &[FAST, &for_a_minute]), [vec![], (8..78).collect()]);
        assert_eq!(slow_seconds(FAST, &[&for_a_minute])[0].first(), Some(&8), "also the only peer");
        for (pause, period) in [(100, 200), (200, 1_000), (700, 5_000), (3_000, 4_000)] {
            let first = slow_seconds(FAST, &[FAST, &paused(pause, period)])[1].first().copied();
            assert!(first.is_some_and(|second| second <= 20), "{pause} ms of {period}: {first:?}");
        }
    }

    #[test]
    fn a_copy_does_not_end_a_verdict_and_silence_does() {
        let mut delays = Delays::default();
        let late = Sample { round_trip: INTERVAL, sync_wait: INTERVAL, is_behind_values: false };
        for number in 1..=60 {
            match number {
                ..=10 => (0..20).for_each(|_| delays.record(ServerId(1), Incarnation(1), late)),
                11..=40 => delays.excuse(ServerId(1)),
                _ => {}
            }
            delays.on_tick(Time::ZERO + INTERVAL * number, |one, other| one == other);
            assert_eq!(delays.slow_peers().count(), usize::from((4..49).contains(&number)), "{number}");
        }
    }

    #[test]
    fn two_slow_peers_of_four_are_both_found() {
        let slow = paused(300, 500);
        let seconds = slow_seconds(FAST, &[FAST, &slow, FAST, &slow]);
        assert!(seconds.iter().map(Vec::is_empty).eq([true, false, true, false]));
    }

    #[test]
    fn a_single_stall_and_rare_ones_are_not_persistent() {
        assert!(is_nobody_slow(FAST, &[FAST, &paused(30_000, 1_000_000)]));
        assert!(is_nobody_slow(FAST, &[FAST, &paused(1_000, 10_000)]));
    }

    #[test]
    fn distance_is_not_slowness_even_if_it_changes() {
        assert!(is_nobody_slow(FAST, &[FAST, &|ms| 300 + ms % 97]));
        assert!(is_nobody_slow(FAST, &[FAST, &|ms| if ms < 31_000 { 1 } else { 200 }]));
        assert!(!is_nobody_slow(FAST, &[FAST, &|_| 2_000]), "no distance explains that");
    }

    #[test]
    fn large_values_excuse_only_a_distant_peer() {
        let near = paused(400, 500);
        assert!(slow_seconds_with(true, FAST, &[FAST, &|ms| 40 + near(ms)])[1].is_empty());
        assert!(!slow_seconds_with(true, FAST, &[FAST, &near])[1].is_empty());
    }

    #[test]
    fn a_load_on_all_servers_or_on_this_one_blames_nobody() {
        assert!(is_nobody_slow(&paused(150, 400), &[&paused(250, 500), &paused(300, 700)]));
        assert!(is_nobody_slow(&paused(200, 400), &[&paused(300, 500)]));
        assert!(is_nobody_slow(FAST, &[&paused(300, 500), &paused(300, 700)]), "its own link is slow");
    }
}
