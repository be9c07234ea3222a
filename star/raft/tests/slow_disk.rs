//! Members whose real disk threads take long for every write. `simulation` checks that leases and the leader outlast such disks.

use std::time::Duration;

use bytes::Bytes;
use star_control::{CasOutcome, ControlPlane, Renewed, Revision, embedded::ClusterTimes};
use star_core::{Clock, Incarnation};
use star_raft::RaftTimes;
use star_test_support::time_limit;
use tokio::time::timeout;

use crate::support::{Cluster, LATE, Transport, answered, revision, set_for_sure};

/// How much longer each write to disk takes.
const SLOWER: Duration = Duration::from_millis(250);

/// A leader is missed after 0.6 s: sooner than two writes to disk are done, and not as soon as a busy machine is slow itself.
fn times() -> RaftTimes {
    RaftTimes {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_millis(200),
        election_max: Duration::from_millis(390),
        ..RaftTimes::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_in_memory_does_not_wait_for_a_write_to_a_stuck_disk() {
    let mut cluster = Cluster::new(1, Transport::Wires, RaftTimes { answer: LATE, ..times() });
    cluster.ttl = LATE;
    cluster.restart(0).await;
    let plane = cluster.client_with(patient_client());
    answered(|| plane.acquire("s", Incarnation(1), LATE)).await;
    // The first renewals are logged, until the member has logged the longest lease.
    let began = Clock.now();
    for expected in 0.. {
        assert!(Clock.now().since(began) < time_limit(), "every renewal waits for the disk");
        cluster.slow_disks[0].set(2 * LATE);
        let value = Bytes::from_static(b"v");
        let mut write = std::pin::pin!(set_for_sure(&plane, "k", expected, &value));
        assert!(timeout(SLOWER, &mut write).await.is_err(), "the disk is stuck");
        let renewed = timeout(SLOWER, plane.renew("s", Incarnation(1), LATE)).await;
        cluster.slow_disks[0].set(Duration::ZERO);
        write.await;
        if renewed == Ok(Ok(Renewed::Held)) {
            break;
        }
        tokio::time::sleep(SLOWER).await;
    }
}

/// Votes and the first entries of all wait for disks that take longer than a leader waits for an answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plane_is_founded_on_slow_disks() {
    let mut cluster = Cluster::new(3, Transport::Wires, times());
    cluster.slow_disks.iter().for_each(|disk| disk.set(Duration::from_millis(60)));
    for index in 0..3 {
        cluster.restart(index).await;
    }
    let plane = cluster.client_with(patient_client());
    set_for_sure(&plane, "k", 0, &Bytes::from_static(b"v")).await;
    assert_eq!(revision(&plane, "k").await, 1);
}

/// Raft goes ahead of the disk, and its members' words do not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_hears_of_a_write_before_it_is_on_the_disks_of_a_majority() {
    for (count, is_leader_slow) in [(1, true), (3, true), (3, false)] {
        let cluster = Cluster::start(count, Transport::Wires, times()).await;
        let plane = cluster.client_with(patient_client());
        let leader = cluster.leader().await;
        let slow = cluster.slow_disks.iter().enumerate().filter(|(index, _)| is_leader_slow || *index != leader);
        slow.for_each(|(_, disk)| disk.set(SLOWER));
        let began = Clock.now();
        let write = plane.compare_and_set("k", Revision::ABSENT, Bytes::from_static(b"v"), &[]);
        let read = async {
            while revision(&plane, "k").await == 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Clock.now()
        };
        let told = async { (write.await, Clock.now()) };
        let ((outcome, told), read) = tokio::join!(told, read);
        assert_eq!(outcome, Ok(CasOutcome::Done(Revision(1))));
        for at in [told, read] {
            assert!(at.since(began) >= SLOWER, "{count}, {is_leader_slow}: after {:?}", at.since(began));
        }
    }
}

/// As if it were stuck: the others are a majority, and the leader need not count itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_own_disk_is_stuck_goes_on_with_those_of_the_others() {
    let cluster = Cluster::start(3, Transport::Wires, times()).await;
    let plane = cluster.client_with(patient_client());
    let leader = cluster.leader().await;
    let stuck = Duration::from_mins(1);
    cluster.slow_disks[leader].set(stuck);
    let began = Clock.now();
    for expected in 0..10 {
        set_for_sure(&plane, "k", expected, &Bytes::from_static(b"v")).await;
    }
    assert_eq!(revision(&plane, "k").await, 10);
    assert!(Clock.now().since(began) < stuck, "{:?}", Clock.now().since(began));
    assert_eq!(cluster.leader().await, leader);
    cluster.slow_disks[leader].set(Duration::ZERO);
}

fn patient_client() -> ClusterTimes {
    ClusterTimes { answer: LATE, late: LATE, ..ClusterTimes::default() }
}
