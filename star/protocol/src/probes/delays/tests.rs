use super::*;

/// Returns the round trip in ms of a probe that is sent at this ms.
type Latency<'a> = &'a dyn Fn(u64) -> u64;

const FAST: Latency<'static> = &|_| 1;

/// Stops for `pause` ms in every `period`.
fn paused(pause: u64, period: u64) -> impl Fn(u64) -> u64 {
    move |ms| 1 + pause.saturating_sub(ms % period)
}

/// What all servers do beside the probes.
#[derive(Clone, Copy, Default)]
struct Load {
    is_behind_values: bool,
    is_copying: bool,
    /// The wait for each disk, in ms.
    sync_ms: u64,
    /// Whether the peers' threads cause their delays, and not the network.
    threads_stall: bool,
}

const LARGE_WRITES: Load = Load { is_behind_values: true, is_copying: false, sync_ms: 600, threads_stall: false };

/// Probes for two minutes, and returns the seconds in which each peer counts as slow.
fn slow_seconds(own: Latency<'_>, peers: &[Latency<'_>]) -> Vec<Vec<u64>> {
    slow_seconds_with(Load::default(), own, peers)
}

fn slow_seconds_with(load: Load, own: Latency<'_>, peers: &[Latency<'_>]) -> Vec<Vec<u64>> {
    let mut delays = Delays::default();
    let mut replies = BTreeMap::<u64, Vec<(u16, u64)>>::new();
    let mut seconds = vec![Vec::new(); peers.len()];
    let sync_wait = Duration::from_millis(load.sync_ms);
    for ms in 0..120_000 {
        if ms % 101 == 0 {
            delays.record_own(Duration::from_millis(own(ms)) + sync_wait, sync_wait);
            (0..).zip(peers).for_each(|(id, peer)| replies.entry(ms + peer(ms)).or_default().push((id, peer(ms))));
        }
        for (id, delay) in replies.remove(&ms).unwrap_or_default() {
            let delay = Duration::from_millis(delay);
            let sample = Sample {
                round_trip: delay + sync_wait,
                sync_wait,
                stall: if load.threads_stall { delay } else { Duration::ZERO },
                is_behind_values: load.is_behind_values,
                is_copying: load.is_copying,
                is_unanswered: false,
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
fn a_copy_does_not_end_the_verdict_on_a_disk_and_silence_does() {
    let mut delays = Delays::default();
    let late = Sample { round_trip: INTERVAL, sync_wait: INTERVAL, ..Sample::default() };
    for number in 1..=60 {
        match number {
            ..=10 => (0..20).for_each(|_| delays.record(ServerId(1), Incarnation(1), late)),
            11..=40 => delays.record(ServerId(1), Incarnation(1), Sample { is_copying: true, ..Sample::default() }),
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
fn large_writes_and_copies_hide_no_stalled_thread_at_any_distance() {
    for (distance, is_copying) in [(0, false), (40, false), (0, true)] {
        let load = Load { threads_stall: true, is_copying, ..LARGE_WRITES };
        let seconds = slow_seconds_with(load, FAST, &[FAST, &|ms| distance + paused(250, 400)(ms)]);
        assert_eq!(seconds, [vec![], (8..120).collect()], "{distance} ms away, copying: {is_copying}");
    }
}

#[test]
fn large_writes_explain_a_short_queue_nearby_and_a_long_one_far_away() {
    let is_slow = |peer| !slow_seconds_with(LARGE_WRITES, FAST, &[FAST, peer])[1].is_empty();
    let short = paused(140, 200);
    let long = paused(400, 500);
    let distant = |ms| 40 + long(ms);
    assert!(!is_slow(&short) && !is_slow(&distant));
    assert!(is_slow(&long));
}

#[test]
fn a_stall_of_another_server_neither_ends_a_verdict_nor_delays_it_for_long() {
    let stalls_at = |at: u64| move |ms: u64| if (at..at + 2_000).contains(&ms) { at + 2_000 - ms } else { 1 };
    let sick = paused(250, 400);
    assert_eq!(slow_seconds(FAST, &[&stalls_at(31_000), &sick]), [vec![], (8..120).collect()]);
    assert_eq!(slow_seconds(FAST, &[&stalls_at(1_000), &sick]), [vec![], (14..120).collect()]);
}

#[test]
fn a_load_on_all_servers_or_on_this_one_blames_nobody() {
    assert!(is_nobody_slow(&paused(150, 400), &[&paused(250, 500), &paused(300, 700)]));
    assert!(is_nobody_slow(&paused(200, 400), &[&paused(300, 500)]));
    assert!(is_nobody_slow(FAST, &[&paused(700, 5_000), &|ms| paused(700, 5_000)(ms + 2_500)]), "at other times");
    assert!(is_nobody_slow(FAST, &[&paused(300, 500), &paused(300, 700)]), "its own link is slow");
}
