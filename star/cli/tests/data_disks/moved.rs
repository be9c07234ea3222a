//! Tests of real servers whose data disks get other paths.

use std::{fs, os::unix::fs::FileExt};

use serde_json::json;
use star_test_support::{Cluster, Place, Signal, Wire, wait_until};

use super::{VALUE_BYTES, check, data_directory, disks, fill, small_place, state_of};

const OBJECTS: usize = 24;

/// Returns a server with two write threads, whose disks `one`, `two` and the added `three` have values.
fn filled() -> (Place, Cluster) {
    let place = small_place(1).with("[server]\nwriters = 2");
    let running = Cluster::serve(&place);
    wait_until("both threads lead stars", || {
        place.status()["stars"].as_array().is_some_and(|stars| stars.iter().any(|star| star["leader"] == "a.1"))
    });
    place.shell("mkdir three");
    place.run(&["disk", "add", "three"]).expect(0);
    wait_until("both threads use it", || place.shell("ls three/test/*/*").matches("generation-").count() == 2);
    fill(&place, OBJECTS);
    (place, running)
}

/// Starts the server, and checks that it has all objects, on exactly these data disks.
fn start_on(place: &Place, running: &mut Cluster, names: [&str; 3]) {
    running.start("a", &[]);
    running.wait_until_up();
    check(&place.addrs[0], OBJECTS);
    assert_eq!(disks(place, "a").len(), 4);
    for root in names.map(|name| place.path().join(name)) {
        assert_eq!(state_of(place, "a", &root).unwrap(), "active");
        for thread in ["a", "a.1"] {
            assert_eq!(fs::read_dir(root.join("test").join(thread)).unwrap().count(), 1);
        }
    }
}

#[test]
fn rotated_and_copied_disks_are_found_by_the_tools_and_by_the_server() {
    let (place, mut running) = filled();
    running.stop_all(Signal::TERM);
    place.shell("mv one x && mv two one && mv three two && mv x three && cp -a one larger && mv one unmounted");
    place.edit_config("/one\"", "/larger\"");
    place.run(&["store", "verify", ".star/journal/test/a", ".star/journal/test/a.1"]).expect(0);
    place.run(&["store", "salvage", ".star/journal/test/a", ".star/journal/test/a.1", "saved"]).expect(0);
    start_on(&place, &mut running, ["larger", "two", "three"]);

    // The original is back, and the setting names a link to the copy.
    running.stop_all(Signal::TERM);
    place.shell("mv unmounted one && cp -a one before && ln -s larger link");
    place.edit_config("/larger\"", "/link\"");
    start_on(&place, &mut running, ["link", "two", "three"]);
    assert!(place.run(&["disk", "add", "one"]).expect(1).stderr.contains("older or incomplete copy"));
    place.shell("diff -r one before");
}

#[test]
fn a_path_that_nothing_names_is_given_to_move_or_to_add() {
    let (place, mut running) = filled();
    place.shell("cp -a three early; mkdir empty");
    assert!(place.run(&["disk", "move", "three", "early"]).expect(1).stderr.contains("stop the server"));
    running.stop_all(Signal::TERM);
    place.shell("mv one elsewhere && cp -a three larger");
    assert!(place.run(&["disk", "add", "larger"]).expect(0).stdout.contains("has the disk that was at"));
    running.start("a", &[]);
    wait_until("the disk has failed", || place.run(&["status"]).stdout.contains("star disk remove"));
    let status = place.run(&["status"]).stdout;
    assert!(status.find("star disk move").unwrap() < status.find("star disk remove").unwrap(), "{status}");
    assert!(place.run(&["disk", "move", "one", "empty"]).expect(1).stderr.contains("its directory is not in"));
    for _ in 0..2 {
        assert!(place.run(&["disk", "move", "one", "elsewhere"]).expect(0).stdout.contains("must be restarted"));
    }
    wait_until("the server knows", || place.run(&["status"]).stdout.contains("it has moved to"));
    running.stop_all(Signal::TERM);
    // The setting still names `one`, which does not exist.
    start_on(&place, &mut running, ["elsewhere", "two", "larger"]);
}

#[test]
fn a_hole_in_a_copied_disk_is_repaired_from_the_original() {
    let place = small_place(1);
    // A short log soon has no values.
    let mut running = Cluster::serve_with(&place, |_, command| _ = command.env("TEST_STAR_SEGMENT_BYTES", "65536"));
    fill(&place, OBJECTS);
    running.stop_all(Signal::TERM);
    place.shell("cp -a one copy && cp -a one before");
    let files = fs::read_dir(data_directory(&place, "copy", "a")).unwrap().map(|entry| entry.unwrap().path());
    let file = files.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    fs::File::options().write(true).open(file).unwrap().write_all_at(&vec![0xff; VALUE_BYTES], 4096).unwrap();
    place.run(&["disk", "move", "one", "copy"]).expect(0);
    place.run(&["store", "verify", ".star/journal/test/a"]).expect(1);
    running.start("a", &[]);
    running.wait_until_up();
    check(&place.addrs[0], OBJECTS);
    wait_until("nothing is damaged", || place.run(&["status"]).stdout.starts_with("All is well"));
    running.stop_all(Signal::TERM);
    let refusal = place.run(&["disk", "move", "copy", "one"]).expect(1).stderr;
    assert!(refusal.contains("keep both") && !refusal.contains("delete"), "{refusal}");
    place.shell("diff -r one before");

    // The original does not hide which disk is missing.
    place.shell("mv copy unmounted");
    running.start("a", &[]);
    let copy = place.path().join("copy");
    wait_until("the copy has failed", || state_of(&place, "a", &copy).is_some_and(|state| state == "failed"));
    let list = place.run(&["disk", "list"]).expect(0).stdout;
    assert!(list.contains(&format!("one has only an older copy, so mount {}", copy.display())), "{list}");
}

#[test]
fn the_original_also_repairs_values_that_the_copy_has_moved() {
    let place = small_place(1);
    let mut running = Cluster::serve_with(&place, |_, command| _ = command.env("TEST_STAR_SEGMENT_BYTES", "65536"));
    fill(&place, OBJECTS);
    running.stop_all(Signal::TERM);
    place.shell("cp -a one copy");
    place.run(&["disk", "move", "one", "copy"]).expect(0);
    running.start("a", &[]);
    running.wait_until_up();
    running.stop_all(Signal::TERM);
    // After a compaction, the original has the values in files whose numbers the copy has given up.
    let original = data_directory(&place, "one", "a");
    let copy = data_directory(&place, "copy", "a");
    let names = fs::read_dir(&original).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let numbers: Vec<String> = names.filter_map(|name| Some(name.strip_prefix("values-")?.to_owned())).collect();
    assert!(!numbers.is_empty());
    for number in numbers {
        fs::rename(original.join(format!("values-{number}")), original.join(format!("values-900{number}"))).unwrap();
        fs::remove_file(copy.join(format!("values-{number}"))).unwrap();
    }
    running.start("a", &[]);
    running.wait_until_up();
    check(&place.addrs[0], OBJECTS);
}

#[test]
fn the_first_read_of_a_lost_value_is_told_that_it_is_damaged() {
    const KEYS: usize = 1_500;
    let place = small_place(1);
    place.edit_config("[store]\n", "[store]\nentries_max = 1024\n");
    // A short log forgets the values, so the search for them finds nothing.
    let mut running = Cluster::serve_with(&place, |_, command| _ = command.env("TEST_STAR_SEGMENT_BYTES", "65536"));
    let mut wire = Wire::connect(&place.addrs[0]);
    let keys = (0..KEYS).map(|number| format!("key-{number}"));
    let keys: Vec<String> = keys.chain((0..1_500).map(|number| format!("filler-{}", number % 16))).collect();
    for batch in keys.chunks(64) {
        let mut entries: Vec<_> =
            batch.iter().map(|key| json!({"key": key, "value": format!("{key:>1100}")})).collect();
        wait_until("they are written", || {
            let answer = wire.ask(&json!({"type": "SET", "entries": entries}));
            let mut results = answer["results"].as_array().into_iter().flatten();
            entries.retain(|_| results.next().unwrap_or(&answer)["status"] != "OK");
            entries.is_empty()
        });
    }
    running.stop_all(Signal::TERM);
    place.shell("mv one gone-one && mv two gone-two");
    running.start("a", &[]);
    running.wait_until_up();
    let mut wire = Wire::connect(&place.addrs[0]);
    let answers =
        (0..KEYS).step_by(100).map(|number| wire.ask(&json!({"type": "GET", "key": format!("key-{number}")})));
    let refusals: Vec<_> = answers.filter(|answer| answer["status"] != "OK").collect();
    assert!(!refusals.is_empty() && refusals.iter().all(|answer| answer["code"] == "DAMAGED"), "{refusals:?}");
}
