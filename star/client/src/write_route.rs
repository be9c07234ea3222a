//! Chooses the server for a small write: the leader, unless this client has measured a clearly lower latency at another member.
//!
//! A write takes two message delays at the leader, and four elsewhere. But the leader may be far from this client, or its link slow.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use star_core::{
    Key, Time,
    message::{Request, RequestBody},
};

use super::{
    StarClient,
    directory::{Directory, Server},
    names::is_write,
    throttle::Throttle,
};

/// Another member is preferred only if it saves this long, and a quarter of its own latency.
const MARGIN_NS: u64 = 500_000;

/// At most one of this many writes goes to a server that is not the best, to measure it again.
const WRITES_PER_TRIAL: usize = 32;
/// The shortest time between two such writes at the leader, so that a client returns there soon after a stall.
const LEADER_TRIAL_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time between two such writes at any other member.
const FOLLOWER_TRIAL_INTERVAL: Duration = Duration::from_secs(5);

/// The latency of a client's small writes at one server.
#[derive(Debug, Default)]
pub(super) struct WriteLatency {
    /// 0 before the first write.
    nanoseconds: AtomicU64,
    trial: Throttle,
}

impl WriteLatency {
    /// Records a write. The estimate falls at once and rises by at most a quarter, so that single stalls hardly count.
    pub(super) fn record(&self, took: Duration) {
        let took = (took.as_nanos() as u64).max(1);
        let before = self.nanoseconds.load(Relaxed);
        // Concurrent calls may lose a sample, which does no harm.
        self.nanoseconds.store(if before == 0 { took } else { took.min(before + before / 4) }, Relaxed);
    }

    fn estimate_ns(&self) -> u64 {
        self.nanoseconds.load(Relaxed)
    }
}

/// The routing of one client's small writes.
#[derive(Debug)]
pub(super) struct WriteRoute {
    writes: AtomicUsize,
}

impl WriteRoute {
    /// Creates a route. Clients differ in `start`, so that their first writes go to different members.
    pub(super) fn new(start: usize) -> Self {
        Self { writes: AtomicUsize::new(start) }
    }

    /// Returns the server for the first attempt of a write of `key`. `None` if the client knows no leader, or no member responds.
    pub(super) fn choose(&self, directory: &Directory, key: &Key, now: Time) -> Option<Arc<Server>> {
        let star = directory.star_of(key)?;
        let leader = directory.leader(star)?;
        let members = || directory.members(star).filter(|server| !server.health.is_silent());
        let count = self.writes.fetch_add(1, Relaxed);
        // The first writes measure all members. So a client with only one write does not always wait for a distant leader.
        let unmeasured = || members().filter(|server| server.health.write_latency.estimate_ns() == 0);
        if let Some(index) = count.checked_rem(unmeasured().count()) {
            return unmeasured().nth(index).cloned();
        }
        let cost = |server: &&Arc<Server>| match server.health.write_latency.estimate_ns() {
            latency if Arc::ptr_eq(server, leader) => latency,
            latency => latency + latency / 4 + MARGIN_NS,
        };
        let best = members().min_by_key(cost)?;
        let is_due = |server: &&Arc<Server>| {
            let interval = if Arc::ptr_eq(server, leader) { LEADER_TRIAL_INTERVAL } else { FOLLOWER_TRIAL_INTERVAL };
            !Arc::ptr_eq(server, best) && server.health.write_latency.trial.claim(now, interval)
        };
        let has_trial = count.is_multiple_of(WRITES_PER_TRIAL) && cost(&best) > MARGIN_NS;
        let trial = if has_trial { members().find(is_due) } else { None };
        Some(Arc::clone(trial.unwrap_or(best)))
    }
}

/// Returns the key of a write whose values all travel through the leader. A batch follows its first key.
pub(super) fn key_of_small_write(request: &Request) -> Option<&Key> {
    let is_small = |bytes: usize| bytes <= StarClient::LEADER_VALUE_BYTES_MAX;
    match &request.body {
        RequestBody::SetMany { entries, .. } if entries.iter().all(|entry| is_small(entry.value_bytes as usize)) => {
            entries.first().map(|entry| &entry.key)
        }
        body => body.key().filter(|_| is_small(request.value.len()) && is_write(body)),
    }
}

#[cfg(test)]
mod tests {
    use star_core::{
        RequestId,
        message::{BatchAction, SetEntry},
        store::Encoding,
    };

    use super::*;
    use crate::directory::tests::directory;

    /// A client of the servers a, b and c, of which c is the leader.
    struct Client {
        directory: Directory,
        route: WriteRoute,
        now: Time,
    }

    impl Client {
        fn new() -> Self {
            Self { directory: directory(3, &[&[0, 1, 2]]), route: WriteRoute::new(0), now: Time(0) }
        }

        /// Sends writes one after another, which take so many microseconds at each server. Returns how many each got.
        fn write(&mut self, writes: usize, latencies_us: [u64; 3]) -> [usize; 3] {
            let mut counts = [0; 3];
            for _ in 0..writes {
                let server = self.route.choose(&self.directory, &Key::new("k"), self.now).expect("a server");
                let index = usize::from(server.name.as_bytes()[0] - b'a');
                let took = Duration::from_micros(latencies_us[index]);
                server.health.write_latency.record(took);
                counts[index] += 1;
                self.now = self.now + took;
            }
            counts
        }
    }

    #[test]
    fn small_writes_go_to_the_leader() {
        assert_eq!(Client::new().write(1000, [100, 100, 400]), [1, 1, 998], "a small difference does not count");
        assert_eq!(Client::new().write(1000, [6000, 6000, 4000]), [2, 2, 996]);
    }

    #[test]
    fn large_values_and_reads_rotate() {
        let entry = |value_bytes| SetEntry { key: Key::new("k"), encoding: Encoding::Raw, value_bytes, born: 0 };
        let batch = |sizes: &[u32]| RequestBody::SetMany {
            action: BatchAction::Set,
            entries: sizes.iter().copied().map(entry).collect(),
            request_id: RequestId::Unnamed,
        };
        let is_small = |body: RequestBody| key_of_small_write(&body.into()).is_some();
        assert!(is_small(batch(&[4096; 100])));
        assert!(!is_small(batch(&[1, 4097])));
        assert!(!is_small(RequestBody::Get { key: Key::new("k") }));
    }

    #[test]
    fn a_client_avoids_a_slow_leader_and_returns_when_it_has_recovered() {
        let mut client = Client::new();
        client.write(100, [400, 400, 200]);
        let at_leader = client.write(1000, [400, 400, 80_000])[2];
        assert!(
            at_leader <= 8 + 1000 / WRITES_PER_TRIAL,
            "eight writes raise the estimate, then only trials: {at_leader}"
        );
        client.write(300, [400, 400, 200]);
        assert_eq!(client.write(1000, [400, 400, 200]), [0, 0, 1000]);
    }

    #[test]
    fn one_stall_does_not_move_a_client() {
        let mut client = Client::new();
        client.write(10, [400, 400, 200]);
        client.write(1, [3_000_000; 3]);
        assert_eq!(client.write(100, [400, 400, 200]), [0, 0, 100]);
    }

    #[test]
    fn a_member_whose_first_write_stalled_is_measured_again() {
        let mut client = Client::new();
        client.write(3, [3_000_000, 3_000_000, 80_000]);
        client.write(32, [400, 400, 80_000]);
        let at_leader = client.write(1000, [400, 400, 80_000])[2];
        assert!(at_leader < 20, "{at_leader}");
    }

    #[test]
    fn a_silent_leader_gets_no_writes() {
        let mut client = Client::new();
        client.write(10, [400, 400, 200]);
        client.directory.all()[2].health.note_silence();
        assert_eq!(client.write(1000, [400, 400, 200])[2], 0);
    }
}
