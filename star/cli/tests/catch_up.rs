//! A new server joins a cluster of real processes while a client writes as fast as it can.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use star::{BlockingClient, Options};
use star_test_support::{Cluster, Place, free_addr, wait_until};

use crate::client::client_options;

const OBJECTS: usize = 20_000;
const BATCH: usize = 200;
/// The first objects have values that fill a part of a catch-up.
const LARGE_OBJECTS: usize = 16;
/// The scan takes seconds, in which each star has far more than `sessions_max` writes.
const SETTINGS: [&str; 4] =
    ["--set", "replication.sessions_max=64", "--set", "replication.copy_bytes_per_second=524288"];

/// Stops the writer, also when an assertion fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn write(
    client: &BlockingClient,
    numbers: impl Iterator<Item = usize>,
    byte: u8,
    written: &mut BTreeMap<String, Bytes>,
) {
    let value = |number| Bytes::from(vec![byte; if number < LARGE_OBJECTS { 256 << 10 } else { 100 }]);
    let objects: Vec<(String, Bytes)> = numbers.map(|number| (format!("key {number}"), value(number))).collect();
    let borrowed: Vec<(&str, Bytes)> = objects.iter().map(|(key, value)| (key.as_str(), value.clone())).collect();
    wait_until("the objects are written", || client.set_many(&borrowed).is_ok());
    written.extend(objects);
}

#[test]
fn a_new_server_joins_under_load_and_its_progress_never_falls() {
    let place = Place::new(3);
    let mut servers = Cluster::serve_with(&place, |_, command| {
        command.args(SETTINGS);
    });
    let client = BlockingClient::connect(&place.addrs, client_options()).expect("a server answers");
    let mut written = BTreeMap::new();
    (0..OBJECTS).step_by(BATCH).for_each(|first| write(&client, first..first + BATCH, 0, &mut written));

    let addr = free_addr();
    let is_stopped = AtomicBool::new(false);
    let mut progress = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (1_usize..).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                // The second half of the keys never changes, so only the scan can copy it.
                let first = BATCH + round * BATCH % (OBJECTS / 2);
                write(&client, (0..LARGE_OBJECTS).chain(first..first + BATCH), round as u8, &mut written);
            }
        });
        let _stop = Stop(&is_stopped);
        servers.add("x", &addr, &SETTINGS);
        wait_until("the new server serves every star", || {
            let status = place.status();
            let list = |name: &str| status[name].as_array().cloned().unwrap_or_default();
            progress
                .extend(list("arriving").iter().filter(|one| one["server"] == "x").map(|one| one["objects"].as_u64()));
            list("servers").iter().any(|server| server["name"] == "x" && server["state"] == "up")
        });
    });
    assert!(!progress.is_empty() && progress.is_sorted(), "{progress:?}");

    let new = BlockingClient::connect(&[addr], Options::one_server()).expect("the new server answers");
    let written: Vec<(&String, &Bytes)> = written.iter().collect();
    for some in written.chunks(BATCH) {
        let keys: Vec<&str> = some.iter().map(|(key, _)| key.as_str()).collect();
        let mut found = Vec::new();
        wait_until("the new server answers", || new.get_many(&keys).map(|objects| found = objects).is_ok());
        for ((key, value), object) in some.iter().zip(found) {
            assert!(object.map(|object| Bytes::from(object.value)).as_ref() == Some(*value), "{key} differs");
        }
    }
}

#[test]
fn a_server_whose_store_is_too_small_says_so_starts_again_and_joins_once_the_objects_fit() {
    let place = Place::new(1).without_journals().with_capacity("64 MiB").with("[limits]\nvalue_bytes_max = \"1 MiB\"");
    let mut servers = Cluster::serve(&place);
    let client = BlockingClient::connect(&place.addrs, client_options()).expect("a server answers");
    let keys: Vec<String> = (0..100).map(|number| format!("key {number}")).collect();
    for key in &keys {
        wait_until("the object is written", || client.set(key, Bytes::from(vec![1; 256 << 10])).is_ok());
    }
    // Its measurement is wrong, so the planner gives it all stars.
    let mut add = star_test_support::star(place.path(), &["server", "add", "x", &free_addr()]);
    servers.spawn("x", add.args(["--set", "store.capacity_bytes=12MiB"]).env("STAR_PLANTED_BUG", "SpaceOverstated"));
    let summary = || place.status()["health"]["summary"].as_str().unwrap_or_default().to_owned();
    wait_until("the status names the cause", || summary().contains("because its store is full"));

    wait_until("the drain names the cause", || {
        place.run(&["server", "drain", "a", "--timeout", "1s"]).stderr.contains("because its store is full")
    });
    let epochs = || -> u64 {
        let status = place.status();
        status["stars"].as_array().into_iter().flatten().filter_map(|star| star["epoch"].as_u64()).sum()
    };
    let before = epochs();
    wait_until("the join starts again", || place.log("x").contains("restarting a join") && epochs() > before);

    for key in &keys {
        wait_until("the object is deleted", || client.delete(key, star::Condition::Always).is_ok());
    }
    place.run(&["server", "drain", "a"]).expect(0);
}
