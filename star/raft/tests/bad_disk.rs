//! Members whose disks fail for a moment, whose files are removed, or are damaged.

use std::{fs, time::Duration};

use bytes::Bytes;
use star_raft::{MemberState, RaftHost, RaftTimes, StartError};
use star_test_support::time_limit;
use tokio::time::timeout;

use crate::support::{self, Cluster, Transport, patient_times, revision, set_for_sure};

/// What the system says: no space left, an I/O error, a file system that is read-only.
const ERRORS: [i32; 3] = [28, 5, 30];

async fn count_up(cluster: &Cluster, expected: u64) {
    set_for_sure(&cluster.client(), "k", expected, &Bytes::from(expected.to_string())).await;
}

async fn failed(cluster: &Cluster, index: usize) -> String {
    let mut state = cluster.host(index).state();
    let failed = timeout(time_limit(), state.wait_for(|state| matches!(state, MemberState::Failed { .. }))).await;
    match &*failed.expect("in time").expect("a state") {
        MemberState::Failed { why } => why.clone(),
        state => panic!("{state:?}"),
    }
}

async fn takes_part(cluster: &Cluster, index: usize) {
    let mut state = cluster.host(index).state();
    let member = timeout(time_limit(), state.wait_for(|state| *state == MemberState::Member)).await;
    member.expect("in time").expect("a state");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_member_goes_on_when_its_disk_works_again() {
    let mut cluster = Cluster::start(1, Transport::Wires, patient_times()).await;
    let mut writes = 0;
    for error in ERRORS {
        count_up(&cluster, writes).await;
        writes += 1;
        cluster.slow_disks[0].fail(Some(error));
        let late = cluster.client();
        let late = tokio::spawn(async move { set_for_sure(&late, "k", writes, &Bytes::from_static(b"late")).await });
        let why = failed(&cluster, 0).await;
        assert!(why.contains("control.redb") && why.contains("control.directory"), "{why}");
        assert!(why.contains(&format!("os error {error}")), "{why}");
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.slow_disks[0].fail(None);
        timeout(time_limit(), late).await.expect("in time").expect("an outcome");
        writes += 1;
        assert_eq!(revision(&cluster.client(), "k").await, writes);
        takes_part(&cluster, 0).await;
    }
    cluster.stop(0);
    cluster.restart(0).await;
    assert_eq!(revision(&cluster.client(), "k").await, writes, "all of it was on disk");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_disk_fails_comes_back_and_counts_again() {
    let mut cluster = Cluster::start(3, Transport::Wires, RaftTimes::default()).await;
    count_up(&cluster, 0).await;
    let leader = cluster.leader().await;
    cluster.slow_disks[leader].fail(Some(ERRORS[0]));
    count_up(&cluster, 1).await;
    failed(&cluster, leader).await;
    let inside = cluster.client_at(leader, support::client_times());
    assert_eq!(revision(&inside, "k").await, 2, "its server is a client of the others");
    count_up(&cluster, 2).await;
    cluster.slow_disks[leader].fail(None);
    takes_part(&cluster, leader).await;
    // Nothing is decided without it now.
    cluster.stop((leader + 1) % 3);
    count_up(&cluster, 3).await;
    assert_eq!(revision(&inside, "k").await, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_was_removed_is_made_anew_with_all_that_was_in_it() {
    let mut cluster = Cluster::start(1, Transport::Wires, patient_times()).await;
    count_up(&cluster, 0).await;
    let directory = cluster.options(0).directory;
    fs::remove_dir_all(&directory).expect("removed");
    count_up(&cluster, 1).await;
    assert!(directory.exists());
    cluster.stop(0);
    cluster.restart(0).await;
    assert_eq!(revision(&cluster.client(), "k").await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_damaged_file_leaves_it_alone_and_its_server_is_a_client() {
    let mut cluster = Cluster::start(3, Transport::Wires, RaftTimes::default()).await;
    count_up(&cluster, 0).await;
    cluster.stop(0);
    let file = cluster.options(0).directory.join("control.redb");
    let whole = fs::read(&file).expect("a file");
    for damaged in [Vec::new(), whole[..whole.len() / 2].to_vec(), vec![0; whole.len()]] {
        fs::write(&file, &damaged).expect("written");
        cluster.restart(0).await;
        let why = failed(&cluster, 0).await;
        assert!(why.contains("is damaged") && why.contains("control.directory"), "{why}");
        assert_eq!(revision(&cluster.client_at(0, support::client_times()), "k").await, 1);
        cluster.stop(0);
        assert!(fs::read(&file).expect("a file") == damaged, "it was written to");
    }
    fs::write(&file, whole).expect("written");
    cluster.restart(0).await;
    takes_part(&cluster, 0).await;
}

/// Nobody else could say what was decided.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_member_does_not_start_with_a_damaged_file() {
    let mut cluster = Cluster::start(1, Transport::Wires, patient_times()).await;
    cluster.stop(0);
    fs::write(cluster.options(0).directory.join("control.redb"), "").expect("written");
    assert!(matches!(RaftHost::start(cluster.options(0)), Err(StartError::Damaged { .. })));
}
