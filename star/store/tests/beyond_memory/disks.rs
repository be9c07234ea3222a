//! Tests of a store whose value files are on several disks, which are added, drained and lost while it runs.

use std::{
    fs,
    path::{Path, PathBuf},
};

use star_core::{
    storage::{DiskState, DiskStatus},
    store::prelude::*,
};
use star_journal::{DiskList, DiskRole};

use crate::beyond_memory::{
    damage::{repair, snapshot_all, usage},
    server::{Server, VALUE_BYTES},
};

const OBJECTS: usize = 1_200;
const ALL_BYTES: u64 = (OBJECTS * VALUE_BYTES) as u64;

fn root(server: &Server, name: &str) -> PathBuf {
    server.state.directory.path().join(name)
}

fn disk(server: &Server, root: &Path) -> Option<DiskStatus> {
    server.store.storage().unwrap().disks.into_iter().find(|disk| Path::new(&disk.directory) == root)
}

fn change(server: &Server, change: impl FnOnce(&mut DiskList)) {
    let mut list = DiskList::edit(&server.state.journal_path()).unwrap();
    change(&mut list);
    list.save().unwrap();
}

fn add(server: &mut Server, name: &str) -> PathBuf {
    let root = root(server, name);
    fs::create_dir(&root).unwrap();
    change(server, |list| list.add(&root).unwrap());
    server.idle_until("the disk is used", |server| {
        disk(server, &root).is_some_and(|disk| disk.state == DiskState::Active)
    });
    root
}

fn filled_on_three_disks() -> (Server, [PathBuf; 3]) {
    let mut server = Server::new();
    let roots = ["one", "two", "three"].map(|name| add(&mut server, name));
    let mut server = server.stop().start();
    server.fill(OBJECTS, 1);
    snapshot_all(&mut server);
    (server, roots)
}

#[test]
fn values_are_spread_over_the_data_disks_and_found_again() {
    let (server, roots) = filled_on_three_disks();
    let mut server = server.stop().start();
    assert_eq!(server.state.files("values-"), [] as [PathBuf; 0], "the log has its disk to itself");
    for root in &roots {
        assert!(disk(&server, root).unwrap().value_bytes > ALL_BYTES / 4, "{:?}", server.store.storage());
    }
    assert!(server.read_all() > OBJECTS / 2);
}

#[test]
fn a_drained_disk_is_empty_and_no_longer_needed() {
    let (mut server, [first, ..]) = filled_on_three_disks();
    change(&server, |list| list.set_role(&first, DiskRole::Draining));
    let mut version = 1;
    server.idle_until("the drain ends", |server| {
        version += 1;
        server.try_set("meanwhile", version, 100);
        disk(server, &first).is_none()
    });
    fs::remove_dir_all(&first).unwrap();
    server.read_all();
    let mut server = server.stop().start();
    assert_eq!(usage(&server).damaged_values, 0);
    server.read_all();
}

#[test]
fn the_values_beside_the_log_can_be_moved_to_a_new_disk() {
    let mut server = Server::new();
    server.fill(OBJECTS, 1);
    add(&mut server, "one");
    let journal = server.state.journal_path();
    change(&server, |list| list.set_role(&journal, DiskRole::Draining));
    server.idle_until("the drain ends", |server| server.state.files("values-").is_empty());
    server.stop().start().read_all();
}

#[test]
fn a_lost_disk_costs_only_its_own_evicted_values() {
    for is_running in [true, false] {
        let (mut server, [first, ..]) = filled_on_three_disks();
        let lost_bytes = disk(&server, &first).unwrap().value_bytes;
        let unmounted = root(&server, "unmounted");
        if is_running {
            fs::rename(&first, &unmounted).unwrap();
        } else {
            let stopped = server.stop();
            fs::rename(&first, &unmounted).unwrap();
            server = stopped.start();
        }
        server.idle_until("the failure is noticed", |server| usage(server).damaged_values > 0);
        assert_eq!(disk(&server, &first).unwrap().state, DiskState::Failed);
        server.set("afterwards", 1);

        let keys: Vec<String> = server.state.known.keys().cloned().collect();
        let failed = keys.iter().filter(|key| server.try_read(key).is_err()).count();
        assert!((failed * VALUE_BYTES) as u64 <= lost_bytes, "{failed} values are lost");
        for key in server.store.damaged_keys(None, usize::MAX) {
            assert!(repair(&mut server, &key));
            server.end_turn();
        }
        snapshot_all(&mut server);
        assert!(!first.exists(), "nothing is written in its place");
        server.stop().start().read_all();
    }
}

#[test]
fn a_store_without_its_only_data_disk_writes_beside_the_log_but_has_no_size() {
    let mut server = Server::new();
    let root = add(&mut server, "one");
    assert!(server.store.storage().unwrap().capacity_bytes > 0);
    fs::remove_dir_all(&root).unwrap();
    server.idle_until("the disk has failed", |server| disk(server, &root).unwrap().state == DiskState::Failed);
    assert_eq!(server.store.storage().unwrap().capacity_bytes, 0);
    server.fill(OBJECTS, 1);
    server.stop().start().read_all();
}
