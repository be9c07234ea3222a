//! Tests that real servers recover after a simulated power failure, from intact, damaged, missing and outdated journals (write-ahead logs).
//! Also tests `--lose-objects`, turning the journal off, and whether `star up` keeps objects.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use star_test_support::{Cluster, Place, Process, Signal, pause, wait_until};

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

fn journal(place: &Place, server: &str) -> PathBuf {
    place.path().join(".star/journal/test").join(server)
}

fn set_all(place: &Place, value: &str) {
    for key in KEYS {
        place.run(&["set", key, value]).expect(0);
    }
}

/// Asserts that every key has this value when read through each server.
fn assert_all_have(place: &Place, value: &str, what: &str) {
    for addr in &place.addrs {
        for key in KEYS {
            let got = place.run(&["get", key, "--connect", addr]).expect(0).stdout;
            assert_eq!(got.trim(), value, "{key} at {addr} after {what}");
        }
    }
}

/// Kills all servers, and removes their mapped stores.
fn simulate_power_failure(mut running: Cluster, place: &Place) {
    running.stop_all(Signal::KILL);
    fs::remove_dir_all(place.path().join("stores")).expect("the stores were there");
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        fs::copy(&path, to.join(path.file_name().expect("a name"))).expect("a copy");
    }
}

#[test]
fn a_damaged_missing_or_outdated_journal_causes_no_stale_read() {
    let place = Place::new(3);
    let c = journal(&place, "c");
    let old = place.path().join("old");
    let running = Cluster::serve(&place);
    set_all(&place, "0");
    simulate_power_failure(running, &place);
    copy(&c, &old);
    let running = Cluster::serve(&place);
    assert_all_have(&place, "0", "a power failure");
    set_all(&place, "1");
    simulate_power_failure(running, &place);

    let damage = || {
        let path = c.join("log-1");
        let mut bytes = fs::read(&path).expect("a log");
        bytes[4096 + 50] ^= 1;
        fs::write(path, bytes).expect("a log");
    };
    let empty = || fs::remove_dir_all(&c).expect("a journal");
    let outdated = || copy(&old, &c);
    let cases: [(&str, &dyn Fn()); 4] =
        [("nothing", &|| ()), ("damage", &damage), ("an empty disk", &empty), ("an old copy", &outdated)];
    for (number, (what, apply_fault)) in cases.into_iter().enumerate() {
        apply_fault();
        let running = Cluster::serve(&place);
        assert_all_have(&place, &(number + 1).to_string(), what);
        set_all(&place, &(number + 2).to_string());
        simulate_power_failure(running, &place);
    }
    assert!(!c.with_file_name("c.damaged-1").exists(), "a damaged journal is repaired, not set aside");
}

/// Servers acknowledge before they sync. Killing all processes loses nothing. Then all machines crash, and two of three disks
/// lack the last write.
#[test]
fn sync_soon_loses_a_write_only_if_no_disk_has_it() {
    let place = Place::new(3);
    let syncs_soon = |_: &str, command: &mut Command| {
        command.args(["--set", "journal.sync=soon"]);
    };
    let serve = || Cluster::serve_with(&place, syncs_soon);
    let running = serve();
    set_all(&place, "0");
    simulate_power_failure(running, &place);
    let running = serve();
    assert_all_have(&place, "0", "a kill of all processes");
    set_all(&place, "1");
    // A checkpoint covers only synced batches, so a disk that lacks the last batch has a checkpoint from before it.
    let with_checkpoint =
        |server| (server, fs::read(journal(&place, server).join("checkpoint")).expect("a checkpoint"));
    let servers = ["a", "b", "c"].map(with_checkpoint);
    place.run(&["set", "last", "1"]).expect(0);
    simulate_power_failure(running, &place);
    for (server, checkpoint) in servers {
        let journal = journal(&place, server);
        fs::write(journal.join("unsynced"), "an earlier boot id").expect("a writable journal");
        if server != "b" {
            lose_last_batch(&journal);
            fs::write(journal.join("checkpoint"), checkpoint).expect("a writable journal");
        }
    }
    let running = serve();
    assert_all_have(&place, "1", "a failure of all machines");
    place.run(&["get", "last"]).expect(0);
    set_all(&place, "2");
    simulate_power_failure(running, &place);
    let _running = serve();
    assert_all_have(&place, "2", "another kill of all processes");
}

/// Zeroes the last batch of the log, as if it had never been synced.
fn lose_last_batch(journal: &Path) {
    const BLOCK: usize = 4096;
    let logs = (1..9).rev().map(|number| journal.join(format!("log-{number}")));
    let path = logs.into_iter().find(|path| path.exists()).expect("a log");
    let mut bytes = fs::read(&path).expect("a log");
    let begins = |at: &usize| bytes[*at..].starts_with(b"STARJRN1");
    let last = (BLOCK..bytes.len()).step_by(BLOCK).rfind(begins).expect("a batch");
    bytes[last..].fill(0);
    fs::write(path, bytes).expect("a log");
}

/// Kills the only server, takes its journal away, and starts it on the mapped store that it left. Returns where the journal is.
fn start_without_the_disk(place: &Place) -> PathBuf {
    let mut running = Cluster::serve(place);
    set_all(place, "here");
    running.kill("a");
    let disk = place.path().join("disk");
    fs::rename(journal(place, "a"), &disk).expect("a journal");
    running.start("a", &[]);
    wait_until("the server waits for its disk", || place.run(&["status"]).stdout.contains("journals of a are missing"));
    place.run(&["status"]).expect(1);
    // Snapshots that could replace the store would begin within a few turns.
    (0..20).for_each(|_| pause());
    assert_eq!(running.stop("a", Signal::TERM), Some(0));
    disk
}

#[test]
fn a_mapped_store_does_not_outdate_a_disk_that_is_mounted_late() {
    let place = Place::new(1);
    let disk = start_without_the_disk(&place);
    copy(&disk, &journal(&place, "a"));
    let _running = Cluster::serve(&place);
    assert_all_have(&place, "here", "a late mount");
}

#[test]
fn with_lose_objects_a_mapped_store_replaces_a_lost_journal() {
    let place = Place::new(1);
    start_without_the_disk(&place);
    let _running = Cluster::serve_with(&place, |_, command| {
        command.arg("--lose-objects");
    });
    wait_until("all stars are served", || KEYS.iter().all(|key| place.run(&["get", key]).code == Some(0)));
    assert_all_have(&place, "here", "the loss of the journal");
}

#[test]
fn with_lose_objects_a_mapped_store_that_lacks_evicted_values_keeps_its_other_objects() {
    let place = Place::new(1);
    let small = ["--set", "store.capacity_bytes=1048576", "--set", "limits.value_bytes_max=65536"];
    let mut running = Cluster::serve_with(&place, |_, command| {
        command.args(small);
    });
    set_all(&place, "here");
    for number in 0..40 {
        place.run(&["set", &format!("large-{number}"), &".".repeat(50_000)]).expect(0);
    }
    running.kill("a");
    fs::remove_dir_all(journal(&place, "a")).expect("a journal");
    let _running = Cluster::serve_with(&place, |_, command| {
        command.args(small).arg("--lose-objects");
    });
    wait_until("all stars are served", || place.run(&["status"]).code == Some(0));
    assert_all_have(&place, "here", "the loss of the journal");
}

#[test]
fn a_server_stops_reporting_its_wait_once_the_logs_are_compared() {
    let place = Place::new(3);
    let running = Cluster::serve(&place);
    set_all(&place, "0");
    simulate_power_failure(running, &place);
    let _running = Cluster::serve(&place);
    wait_until("no server reports a wait", || !place.run(&["status"]).stdout.contains("to compare its journal"));
}

#[test]
fn turning_the_journal_off_is_refused_while_it_holds_objects() {
    let place = Place::new(1);
    let running = Cluster::serve(&place);
    set_all(&place, "here");
    simulate_power_failure(running, &place);
    let refused = place.run(&["serve", "--name", "a", "--set", "journal.sync=off"]).expect(1).stderr;
    assert!(refused.contains("[journal] sync = \"off\"") && refused.contains("--lose-objects"), "{refused}");
    let _running = Cluster::serve(&place);
    assert_all_have(&place, "here", "a refused start");
}

#[test]
fn a_data_directory_of_star_up_is_apart_from_a_temporary_cluster() {
    let place = Place::new(3);
    let stop = |mut running: Process| assert_eq!(running.stop(Signal::TERM), Some(0));
    assert!(place.run(&["up", "--temporary", "--set", "journal.directory=data"]).expect(2).stderr.contains("--data"));
    let running = place.up(&["--data", "data"]);
    set_all(&place, "kept");
    stop(running);
    let running = place.up(&[]);
    place.run(&["get", "a"]).expect(3);
    stop(running);
    let _running = place.up(&["--data", "data"]);
    assert_all_have(&place, "kept", "another run");
}
