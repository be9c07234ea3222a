//! Members that join, move, get another lease or lose their disks, and the recovery from a lost majority.

use std::time::Duration;

use bytes::Bytes;
use star_control::{
    Acquired, CasOutcome, ClusterState, ControlPlane, EmbeddedClient, Renewed, Revision, ServerRecord, Standing,
    Versioned, document::CLUSTER_KEY, embedded::ClusterTimes,
};
use star_core::{Clock, Incarnation, ServerId};
use star_raft::{MemberState, RaftTimes, recovery};
use star_test_support::time_limit;
use tokio::time::{sleep, timeout};

use crate::support::{
    Cluster, LATE, TTL_MAX, Transport, answered, client_times, patient_times, revision, set_for_sure,
};

const HOLDER: Incarnation = Incarnation(1);

/// Starts `count` members, of which only the first is in the configuration.
async fn grown(count: usize) -> Cluster {
    let mut cluster = Cluster::new(count, Transport::Wires, RaftTimes::default());
    cluster.founders = 1;
    cluster.restart(0).await;
    write(&cluster.client_at(0, client_times()), "k").await;
    for index in 1..count {
        cluster.restart(index).await;
    }
    cluster
}

async fn write(plane: &EmbeddedClient, key: &str) {
    write_value(plane, key, Bytes::new()).await;
}

async fn write_value(plane: &EmbeddedClient, key: &str, value: Bytes) {
    let before = revision(plane, key).await;
    assert_eq!(set_for_sure(plane, key, before, &value).await, CasOutcome::Done(Revision(before + 1)));
}

/// Writes a cluster document with all members, of which these are draining.
async fn register(cluster: &Cluster, draining: &[usize]) {
    let mut state = ClusterState::new("test-1", 1);
    for (id, member) in (0..).zip(&cluster.members) {
        let standing = if draining.contains(&usize::from(id)) { Standing::Draining } else { Standing::Active };
        let id = ServerId(id);
        let name = member.name.clone();
        let addr = member.addr.clone();
        state.servers.push(ServerRecord { id, name, addr, standing, ..ServerRecord::default() });
    }
    write_value(&cluster.client(), CLUSTER_KEY, state.encode()).await;
}

async fn wait_for_state(cluster: &Cluster, index: usize, is_wanted: impl FnMut(&MemberState) -> bool) {
    timeout(time_limit(), cluster.host(index).state().wait_for(is_wanted)).await.expect("in time").expect("a state");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plane_grows_from_one_member_and_outlives_it() {
    let mut cluster = grown(3).await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    write(&cluster.client(), "k").await;
    cluster.stop(0);
    assert_eq!(revision(&cluster.client_at(1, client_times()), "k").await, 2);

    // Its configuration lists only itself, yet it must not bootstrap a second plane.
    cluster.lose_store(0);
    cluster.restart(0).await;
    assert_eq!(revision(&cluster.client_at(0, client_times()), "k").await, 2);
    cluster.wait_for_voters(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drained_voters_are_replaced_also_the_leader() {
    let mut cluster = grown(6).await;
    register(&cluster, &[5]).await;
    cluster.wait_for_voters(&[0, 1, 2, 3, 4]).await;
    register(&cluster, &[0, 1, 2]).await;
    cluster.wait_for_voters(&[3, 4, 5]).await;
    write(&cluster.client(), "k").await;
    (0..4).for_each(|index| cluster.stop(index));
    assert_eq!(revision(&cluster.client_at(4, client_times()), "k").await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_addresses_and_the_lease_change_while_the_members_are_stopped() {
    let mut cluster = Cluster::start(3, Transport::Wires, RaftTimes::default()).await;
    write(&cluster.client(), "k").await;
    (0..3).for_each(|index| cluster.stop(index));
    // Each takes the old address of another.
    let mut addrs: Vec<_> = cluster.members.iter().map(|member| member.addr.clone()).collect();
    addrs.rotate_left(1);
    cluster.members.iter_mut().zip(addrs).for_each(|(member, addr)| member.addr = addr);
    cluster.ttl = TTL_MAX * 3;
    for index in 0..3 {
        cluster.restart(index).await;
    }
    cluster.wait_for_voters(&[0, 1, 2]).await;
    let plane = cluster.client();
    assert_eq!(revision(&plane, "k").await, 1);
    assert_eq!(answered(|| plane.acquire("s", HOLDER, cluster.ttl)).await, Acquired::Held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_need_no_disk_and_outlast_the_leader() {
    let mut cluster = Cluster::new(3, Transport::Wires, patient_times());
    // Long enough for any delay of a busy machine.
    cluster.ttl = LATE * 5;
    for index in 0..3 {
        cluster.restart(index).await;
    }
    let plane = cluster.client();
    let began = Clock.now();
    assert_eq!(answered(|| plane.acquire("s", HOLDER, cluster.ttl)).await, Acquired::Held);
    let files = |cluster: &Cluster| std::fs::read(cluster.options(0).directory.join("control.redb")).ok();
    let renewed = loop {
        let before = files(&cluster);
        let sent = Clock.now();
        for _ in 0..10 {
            sleep(Duration::from_millis(30)).await;
            assert_eq!(answered(|| plane.renew("s", HOLDER, cluster.ttl)).await, Renewed::Held);
        }
        if files(&cluster) == before {
            break sent;
        }
        assert!(Clock.now().since(began) < time_limit(), "renewals are written to disk");
    };
    let leader = cluster.leader().await;
    cluster.stop(leader);
    let Acquired::Refused { remaining, .. } = answered(|| plane.acquire("s", Incarnation(2), cluster.ttl)).await else {
        panic!("the lease has a second holder");
    };
    assert!(Clock.now() + remaining >= renewed + cluster.ttl, "{remaining:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_plane_admits_survivors_and_rejects_the_others() {
    let mut cluster = grown(3).await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    write(&cluster.client(), "k").await;
    register(&cluster, &[]).await;
    sleep(Duration::from_millis(200)).await;
    let options = cluster.options(cluster.leader().await);
    let survivor = cluster.members.iter().position(|member| member.name == options.me).expect("a member");
    let kept = (survivor + 1) % 3;
    let lost = (survivor + 2) % 3;
    assert!(recovery::read(&options).is_err(), "it is running");
    (0..3).for_each(|index| cluster.stop(index));

    let stored = recovery::read(&options).expect("a store");
    assert_eq!(stored.voters, cluster.members);
    let document = Versioned { revision: Revision(1000), ..stored.document.expect("a document") };
    let old_file = recovery::rewrite(&options, document, &[cluster.members[kept].name.clone()]).expect("a new plane");
    assert!(old_file.exists());
    cluster.restart(survivor).await;
    cluster.restart(kept).await;
    let plane = cluster.client_at(kept, client_times());
    assert_eq!((revision(&plane, "k").await, revision(&plane, CLUSTER_KEY).await), (2, 1000));

    cluster.restart(lost).await;
    wait_for_state(&cluster, lost, |state| matches!(state, MemberState::Stranger { .. })).await;
    assert!(cluster.client_at(lost, ClusterTimes::default()).get("k").await.is_err());
    cluster.stop(lost);
    let unchanged = recovery::read(&cluster.options(lost)).expect("its old store");
    assert_eq!(unchanged.voters.len(), 3);

    cluster.lose_store(lost);
    cluster.restart(lost).await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_that_lists_only_itself_joins_the_recovered_plane() {
    let mut cluster = grown(3).await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    register(&cluster, &[]).await;
    (0..3).for_each(|index| cluster.stop(index));
    let document = |index| recovery::read(&cluster.options(index)).expect("a store").document;
    let (survivor, document) = (1..3).find_map(|index| Some((index, document(index)?))).expect("a majority has it");
    let document = Versioned { revision: Revision(1000), ..document };
    recovery::rewrite(&cluster.options(survivor), document, &["m0".to_owned()]).expect("a new plane");
    cluster.restart(survivor).await;
    cluster.restart(0).await;
    assert_eq!(revision(&cluster.client_at(0, client_times()), CLUSTER_KEY).await, 1000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_put_first_in_the_list_waits_for_the_one_that_has_the_plane() {
    let mut cluster = Cluster::new(2, Transport::Wires, RaftTimes::default());
    cluster.founders = 1;
    cluster.restart(0).await;
    write(&cluster.client_at(0, client_times()), "k").await;
    cluster.stop(0);
    cluster.swap(0, 1);
    cluster.seeds = cluster.members.clone();
    cluster.restart(0).await;
    // Longer than a server listens before it bootstraps alone.
    sleep(Duration::from_secs(3)).await;
    assert_eq!(*cluster.host(0).state().borrow(), MemberState::Founding { missing: vec!["m0".into()] });
    cluster.restart(1).await;
    assert_eq!(revision(&cluster.client_at(0, client_times()), "k").await, 1);
}
