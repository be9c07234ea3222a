//! Tests with real servers whose snapshots have holes that parity cannot correct, or whose value files lost a value that the log still has.

use std::{collections::BTreeMap, fs, ops::Range, os::unix::fs::FileExt, path::PathBuf, process::Command};

use bytes::Bytes;
use serde_json::json;
use star::{BlockingClient, Condition};
use star_test_support::{Cluster, Place, Signal, wait_until};

use crate::client::connect;

type Objects = BTreeMap<String, String>;

const JOURNALS: [&str; 3] = [".star/journal/test/a", ".star/journal/test/b", ".star/journal/test/c"];
const BLOCK: usize = 4096;

fn use_small_files(command: &mut Command) {
    command.env("TEST_STAR_SEGMENT_BYTES", "262144");
}

fn serve(place: &Place, flags: &[&str]) -> Cluster {
    Cluster::serve_with(place, |_, command| use_small_files(command.args(flags)))
}

/// Writes values that can be found in any file without knowing the format.
fn write(client: &BlockingClient, objects: &mut Objects, keys: impl Iterator<Item = String>, bytes: usize) {
    let entries: Vec<_> = keys.map(|key| (format!("<#{key}#>{}", ".".repeat(bytes)), key)).collect();
    for some in entries.chunks(50) {
        let some: Vec<_> = some.iter().map(|(value, key)| (key.as_str(), Bytes::from(value.clone()))).collect();
        client.set_many(&some).expect("they are written");
    }
    objects.extend(entries.into_iter().map(|(value, key)| (key, value)));
}

/// Fills a cluster of one star until snapshots have replaced its first log file, changes some objects, and stops it.
fn fill(place: &Place) -> Objects {
    let mut servers = serve(place, &[]);
    let client = connect(place);
    let mut objects = Objects::new();
    write(&client, &mut objects, (0..400).map(|number| format!("key-{number:03}")), 500);
    write(&client, &mut objects, (0..400).step_by(10).map(|number| format!("key-{number:03}-large")), 2_000);
    wait_until("snapshots have replaced the first log file", || {
        write(&client, &mut objects, ["filler".to_owned()].into_iter(), 30_000);
        JOURNALS.iter().all(|journal| !place.path().join(journal).join("log-1").exists())
    });
    write(&client, &mut objects, (0..400).step_by(7).map(|number| format!("key-{number:03}")), 300);
    for key in (0..400).step_by(13).map(|number| format!("key-{number:03}")) {
        client.delete(&key, Condition::Always).expect("it is deleted");
        objects.remove(&key);
    }
    servers.stop_all(Signal::TERM);
    objects
}

fn snapshot(place: &Place, server: usize) -> PathBuf {
    place.path().join(JOURNALS[server]).join("star-0")
}

/// Writes zeros over these blocks of a server's snapshot, as far as it has them.
fn punch(place: &Place, server: usize, blocks: Range<usize>) {
    let mut bytes = fs::read(snapshot(place, server)).expect("a snapshot");
    bytes.iter_mut().take(blocks.end * BLOCK).skip(blocks.start * BLOCK).for_each(|byte| *byte = 0);
    fs::write(snapshot(place, server), bytes).expect("written");
}

fn read_all(place: &Place) -> Objects {
    wait_until("the star is served", || place.run(&["get", "filler", "--timeout", "1s"]).code == Some(0));
    let client = connect(place);
    let read = |key: &str| client.get(key).expect("an answer").expect("an object").value.to_vec();
    let keys = place.run(&["ls"]).expect(0).stdout;
    keys.lines().map(|key| (key.into(), String::from_utf8(read(key)).expect("text"))).collect()
}

/// Restores the journals into a new cluster, and returns its objects.
fn restored(place: &Place, code: i32) -> Objects {
    place.run(&[&["store", "salvage", "--replace"][..], &JOURNALS, &["saved.bak"]].concat()).expect(code);
    let new = Place::new(1);
    let _server = Cluster::serve(&new);
    new.run(&["restore", place.path().join("saved.bak").to_str().expect("UTF-8")]).expect(code);
    read_all(&new)
}

#[test]
fn holes_at_the_start_in_the_middle_and_at_the_end_are_merged_twice_in_a_row() {
    let place = Place::new(3).with_cluster("stars = 1");
    let objects = fill(&place);
    // No two servers cover all keys without the third.
    let holes = [[0..12, 24..30], [24..30, 44..999], [14..17, 44..999]];
    for (server, holes) in holes.into_iter().enumerate() {
        holes.into_iter().for_each(|blocks| punch(&place, server, blocks));
    }
    assert!(restored(&place, 0) == objects);
    let mut servers = serve(&place, &[]);
    assert!(read_all(&place) == objects);
    let client = connect(&place);
    let has_time = |key: &String| client.stat(key).expect("an answer").is_some_and(|info| info.modified_ms.is_some());
    assert!(objects.keys().all(has_time));
    wait_until("all servers serve", || place.run(&["status", "--check"]).code == Some(0));
    servers.stop_all(Signal::KILL);

    // These snapshots are from the repair: from before the star resumed, or from a learner.
    (0..3).for_each(|server| punch(&place, server, 10 + 12 * server..12 + 12 * server));
    let _servers = serve(&place, &[]);
    assert!(read_all(&place) == objects);
}

#[test]
fn a_common_hole_blocks_the_star_and_costs_only_the_objects_in_it() {
    let place = Place::new(3).with_cluster("stars = 1");
    let objects = fill(&place);
    (0..3).for_each(|server| punch(&place, server, 10 + 4 * server..20 + 4 * server));
    let files: Vec<_> = (0..3).map(|server| fs::read(snapshot(&place, server)).expect("a snapshot")).collect();
    let is_intact = |value: &String| files.iter().any(|file| memchr::memmem::find(file, value.as_bytes()).is_some());
    let saved = restored(&place, 1);
    assert!(saved.iter().all(|(key, value)| objects.get(key) == Some(value)), "an old or deleted object is back");
    let lost: Vec<_> = objects.iter().filter(|(key, _)| !saved.contains_key(*key)).collect();
    assert!((1..20).contains(&lost.len()), "{} objects are lost", lost.len());
    // A large value is of no use without its record, and the hole may end in the header of another record.
    assert!(lost.iter().filter(|(_, value)| value.len() < 1024 && is_intact(value)).count() <= 1);

    let mut servers = Cluster::new(&place);
    place.names.iter().for_each(|name| servers.start_with(name, use_small_files));
    wait_until("status names the star", || {
        place.run(&["status"]).stdout.contains("are damaged, and no running server")
    });
    place.run(&["get", "filler", "--timeout", "2s"]).expect(1);
    servers.stop_all(Signal::TERM);
    let _servers = serve(&place, &["--lose-objects"]);
    assert!(read_all(&place) == saved);
}

/// Writes zeros over the start of the victim's value in the first value file of server a.
fn erase_victim(place: &Place) {
    let path = place.path().join(JOURNALS[0]).join("values-1");
    let has_victim = |bytes: Vec<u8>| memchr::memmem::find(&bytes, b"<#victim#>").is_some();
    wait_until("the value is in its file", || fs::read(&path).is_ok_and(has_victim));
    let file = fs::File::options().write(true).open(&path).expect("a value file");
    let at = memchr::memmem::find(&fs::read(&path).expect("a value file"), b"<#victim#>").expect("the value");
    file.write_all_at(&[0; 100], at as u64).expect("written");
}

#[test]
fn a_server_repairs_an_evicted_value_from_its_log() {
    let place = Place::new(1).with_capacity("1 MiB").with("[limits]\nvalue_bytes_max = \"64 KiB\"");
    let _server = Cluster::serve(&place);
    let client = connect(&place);
    let mut objects = Objects::new();
    for key in ["victim".to_owned()].into_iter().chain((0..300).map(|number| format!("later-{number}"))) {
        write(&client, &mut objects, [key].into_iter(), 8_000);
    }
    erase_victim(&place);
    assert!(client.get("victim").expect("an answer").expect("an object").value == objects["victim"].as_bytes());
    assert!(place.log("a").contains("a value on disk is damaged"));
}

#[test]
fn salvage_takes_a_value_from_a_log_that_a_snapshot_has_replaced() {
    let place = Place::new(1).with_cluster("stars = 1");
    let first_log = place.path().join(JOURNALS[0]).join("log-1");
    let mut server = serve(&place, &[]);
    let client = connect(&place);
    let mut objects = Objects::new();
    write(&client, &mut objects, ["victim".to_owned()].into_iter(), 8_000);
    let log = fs::read(&first_log).expect("a log");
    wait_until("a snapshot has replaced the first log file", || {
        write(&client, &mut objects, ["filler".to_owned()].into_iter(), 30_000);
        !first_log.exists()
    });
    server.stop_all(Signal::TERM);
    erase_victim(&place);
    let salvage = || place.run(&["store", "salvage", "--json", "--replace", JOURNALS[0], "saved.bak"]).json();
    assert_eq!(salvage()["unreadable_keys"], json!(["victim"]));
    // Another star may need a log file for much longer.
    fs::write(&first_log, log).expect("written");
    assert_eq!((&salvage()["unreadable_keys"], &salvage()["objects"]), (&json!([]), &json!(2)));
}
