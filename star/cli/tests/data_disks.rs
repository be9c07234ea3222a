//! Tests of real servers with several data disks, which are added, drained, damaged and lost.

mod moved;

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};
use star::BlockingClient;
use star_test_support::{Cluster, Place, Signal, Wire, pause, wait_until};

use crate::client::client_options;

/// More than the store of [`small_place`] holds.
const OBJECTS: usize = 150;
pub(crate) const VALUE_BYTES: usize = 200_000;

fn value(number: usize) -> Vec<u8> {
    number.to_le_bytes().repeat(VALUE_BYTES / 8)
}

pub(crate) fn fill(place: &Place, count: usize) {
    let client = BlockingClient::connect(&place.addrs[..1], client_options()).unwrap();
    (0..count).for_each(|number| _ = client.set(&format!("key-{number}"), value(number)).unwrap());
}

/// Reads all objects through one server.
pub(crate) fn check(addr: &str, count: usize) {
    let client = BlockingClient::connect(&[addr.to_owned()], client_options()).unwrap();
    for number in 0..count {
        let found = client.get(&format!("key-{number}")).unwrap().expect("the object");
        assert!(found.value == value(number), "key-{number}");
    }
}

pub(crate) fn disks(place: &Place, server: &str) -> Vec<Value> {
    place.status()["storage"]["disks"][server].as_array().cloned().unwrap_or_default()
}

fn state_of(place: &Place, server: &str, disk: &Path) -> Option<Value> {
    disks(place, server)
        .into_iter()
        .find(|found| found["directory"] == disk.to_str().unwrap())
        .map(|disk| disk["state"].clone())
}

/// Returns a configuration whose servers all have the data directories `one` and `two`.
fn small_place(servers: u16) -> Place {
    let place = Place::new(servers).with_capacity("16 MiB");
    let roots = ["one", "two"].map(|name| place.path().join(name));
    roots.iter().for_each(|root| fs::create_dir(root).unwrap());
    place.with(&format!("[journal]\ndata_directories = {roots:?}\n[limits]\nvalue_bytes_max = \"1 MiB\""))
}

/// Returns the directory with a server's value files on a disk.
fn data_directory(place: &Place, disk: &str, server: &str) -> PathBuf {
    let entries = fs::read_dir(place.path().join(disk).join("test").join(server)).unwrap();
    entries.map(|entry| entry.unwrap().path()).min().unwrap()
}

fn wait_until_repaired(place: &Place) {
    wait_until("nothing is damaged", || {
        pause();
        place.addrs.iter().all(|addr| {
            let status = Wire::ask_once(addr, &json!({"type": "STATUS"}));
            let kinds = ["damaged_values", "damaged_files"];
            status.is_some_and(|status| kinds.iter().all(|kind| status["server"]["journal"][kind] == 0))
        })
    });
}

/// Checks that a stopped server has every value itself.
fn check_own_copy(place: &Place, server: &str) {
    let run = place.run(&["store", "verify", &format!(".star/journal/test/{server}")]);
    assert_eq!(run.code, Some(0), "{run:#?}");
}

#[test]
fn a_disk_is_added_and_another_is_drained_while_the_server_runs() {
    let place = small_place(1);
    let mut running = Cluster::serve(&place);
    fill(&place, OBJECTS);
    let three = place.path().join("three");
    assert!(place.run(&["disk", "add", "three"]).expect(2).stderr.contains("mount the disk"));
    fs::create_dir(&three).unwrap();
    assert!(place.run(&["disk", "add", "three"]).expect(0).stderr.contains("is the disk mounted?"));
    std::os::unix::fs::symlink("one", place.path().join("link")).unwrap();
    assert!(place.run(&["disk", "add", "link"]).expect(2).stderr.contains("another name"));
    assert!(place.run(&["disk", "remove", "one"]).expect(1).stderr.contains("star disk drain"));
    assert!(place.run(&["disk", "drain", "one"]).expect(0).stdout.contains("is drained"));
    fs::remove_dir_all(place.path().join("one")).unwrap();
    let list = place.run(&["disk", "list"]).expect(0).stdout;
    assert!(list.contains("three") && !list.contains("/one"), "{list}");
    // The configuration still names the drained disk.
    running.restart("a");
    check(&place.addrs[0], OBJECTS);
    assert_eq!(state_of(&place, "a", &three).unwrap(), "active");
}

#[test]
fn a_disk_that_disappears_is_repaired_from_the_other_servers() {
    let place = small_place(3);
    let mut running = Cluster::serve(&place);
    fill(&place, OBJECTS);
    let one = place.path().join("one");
    fs::rename(data_directory(&place, "one", "b"), place.path().join("unmounted")).unwrap();
    check(&place.addrs[1], OBJECTS);
    wait_until("the disk has failed", || state_of(&place, "b", &one).is_some_and(|state| state == "failed"));
    assert!(place.run(&["status"]).stdout.contains("star disk remove"));
    wait_until_repaired(&place);
    place.run(&["disk", "remove", "one", "--name", "b"]).expect(0);
    assert_eq!(state_of(&place, "b", &one), None);
    running.stop_all(Signal::TERM);
    check_own_copy(&place, "b");
}

#[test]
fn the_only_copy_is_back_when_its_disk_is_mounted_again() {
    let place = small_place(1);
    let mut running = Cluster::serve(&place);
    fill(&place, OBJECTS);
    running.stop_all(Signal::TERM);
    let [one, unmounted] = ["one", "unmounted"].map(|name| place.path().join(name));
    fs::rename(&one, &unmounted).unwrap();
    fs::create_dir(&one).unwrap();
    running.start("a", &[]);
    wait_until("it serves without the disk", || place.run(&["set", "meanwhile", "1"]).code == Some(0));
    let codes: Vec<_> =
        (0..20).map(|number| place.run(&["get", &format!("key-{number}"), "--output", "/dev/null"])).collect();
    assert!(codes.iter().any(|run| run.code == Some(0)), "the other disk is served");
    assert!(codes.iter().any(|run| run.stderr.contains("damaged")), "{codes:#?}");
    assert!(place.run(&["status"]).stdout.lines().next().unwrap().contains("mount it and restart"));
    assert!(place.run(&["disk", "remove", "one"]).expect(1).stderr.contains("last copy"));
    running.stop_all(Signal::TERM);
    fs::rename(&unmounted, &one).unwrap();
    running.start("a", &[]);
    running.wait_until_up();
    wait_until_repaired(&place);
    check(&place.addrs[0], OBJECTS);
    place.run(&["get", "meanwhile"]).expect(0);
}

/// The damage matrix for the files that data disks add: each kind of damage, at one server and then at two, on different disks.
#[test]
fn damage_to_data_disks_and_their_list_is_repaired_after_a_full_stop() {
    let files_of = |directory: PathBuf| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let damages: [fn(&Path); 3] = [
        |path| fs::remove_file(path).unwrap(),
        |path| fs::File::options().write(true).open(path).unwrap().set_len(20).unwrap(),
        |path| fs::write(path, fs::read(path).unwrap().iter().map(|byte| !byte).collect::<Vec<u8>>()).unwrap(),
    ];
    let place = small_place(3);
    let mut running = Cluster::serve(&place);
    fill(&place, OBJECTS);
    let journal = |server: &str| place.path().join(".star/journal/test").join(server);
    for (round, damage) in damages.into_iter().enumerate() {
        running.stop_all(Signal::TERM);
        let [first, second, third] = [0, 1, 2].map(|offset| place.names[(round + offset) % 3].as_str());
        files_of(data_directory(&place, "two", first)).for_each(|path| damage(&path));
        damage(&journal(first).join("disks-copy"));
        damage(&journal(third).join("disks"));
        if round == 2 {
            ["disks", "disks-copy"].iter().for_each(|name| damage(&journal(second).join(name)));
        }
        place.names.iter().for_each(|name| running.start(name, &[]));
        running.wait_until_up();
        place.addrs.iter().for_each(|addr| check(addr, OBJECTS));
        wait_until_repaired(&place);
    }
}

#[test]
fn a_disk_that_has_failed_for_one_write_thread_is_drained_for_the_others() {
    let place = small_place(1).with("[server]\nwriters = 2");
    let mut running = Cluster::serve(&place);
    wait_until("both threads lead stars", || {
        place.status()["stars"]
            .as_array()
            .is_some_and(|stars| stars.iter().filter(|star| star["leader"] == "a.1").count() == 4)
    });
    fs::remove_dir_all(data_directory(&place, "one", "a.1")).unwrap();
    wait_until("the disk has failed", || {
        state_of(&place, "a", &place.path().join("one")).is_some_and(|state| state == "failed")
    });
    fill(&place, OBJECTS);
    assert!(place.run(&["disk", "remove", "one"]).expect(1).stderr.contains("it works for server a"));
    for _ in 0..2 {
        assert!(place.run(&["disk", "drain", "one"]).expect(1).stderr.contains("star disk remove"));
    }
    place.run(&["disk", "remove", "one"]).expect(0);
    fs::remove_dir_all(place.path().join("one")).unwrap();
    running.restart("a");
    check(&place.addrs[0], OBJECTS);
}

#[test]
fn a_removal_that_the_server_does_not_apply_fails() {
    let place = small_place(1);
    let mut running = Cluster::serve(&place);
    running.stop_all(Signal::TERM);
    assert_eq!(place.shell("cp -a .star/journal copy"), "");
    running.start("a", &[]);
    let one = place.path().join("one");
    wait_until("the server uses the disk", || state_of(&place, "a", &one).is_some());
    let failed = place.run(&["disk", "remove", "one", "--force", "--set", "journal.directory=copy"]).expect(1);
    assert!(failed.stderr.contains("server a still has it"), "{failed:#?}");
    assert!(state_of(&place, "a", &one).is_some_and(|state| state == "active"));
}

#[test]
fn older_and_empty_journals_of_several_write_threads_leave_the_data_disks_to_the_newest() {
    let place = small_place(1).with("[server]\nwriters = 2");
    let [journals, older, newest] = [".star/journal", "older", "newest"].map(|name| place.path().join(name));
    let mut running = Cluster::serve(&place);
    wait_until("both threads lead stars", || {
        place.status()["stars"].as_array().is_some_and(|stars| stars.iter().any(|star| star["leader"] == "a.1"))
    });
    fill(&place, 10);
    running.stop_all(Signal::TERM);
    place.shell("cp -a .star/journal older");
    running.start("a", &[]);
    running.wait_until_up();
    fill(&place, 40);
    running.stop_all(Signal::TERM);
    fs::rename(&journals, &newest).unwrap();
    fs::rename(&older, &journals).unwrap();
    running.start("a", &[]);
    wait_until("the stars wait", || place.run(&["status"]).stdout.contains("older than the last run"));
    assert_eq!(place.log("a").matches("a newer journal has written to its data disks").count(), 2);
    running.stop_all(Signal::TERM);
    fs::rename(&journals, &older).unwrap();
    // An empty journal gets directories of its own on the disks.
    running.start("a", &[]);
    wait_until("the stars wait", || place.run(&["status"]).stdout.contains("older than the last run"));
    running.stop_all(Signal::TERM);
    fs::remove_dir_all(&journals).unwrap();
    fs::rename(&newest, &journals).unwrap();
    running.start("a", &[]);
    running.wait_until_up();
    check(&place.addrs[0], 40);
}

#[test]
fn a_journal_and_control_directory_from_before_the_data_disks_are_refused() {
    let place = Place::new(1).with_capacity("16 MiB").with("[limits]\nvalue_bytes_max = \"1 MiB\"");
    let mut running = Cluster::serve(&place);
    fill(&place, 5);
    running.stop_all(Signal::TERM);
    drop(running);
    place.shell("cp -a .star older && mkdir one");
    let roots = [place.path().join("one")];
    let place = place.with(&format!("[journal]\ndata_directories = {roots:?}"));
    let mut running = Cluster::serve(&place);
    fill(&place, 10);
    running.stop_all(Signal::TERM);
    place.shell("mv .star newest && mv older .star");
    let run = place.run(&["serve", "--name", "a"]);
    assert!(run.code != Some(0) && run.stderr.contains("from before a newer journal created"), "{run:#?}");
    assert_eq!(fs::read_dir(place.path().join("one/test/a")).unwrap().count(), 1);
    place.shell("mv .star older && mv newest .star");
    running.start("a", &[]);
    running.wait_until_up();
    check(&place.addrs[0], 10);
}
