//! Tests that a server with a fixed store restarts: with a log that is larger than the store, and beside a client that maps the old store.

use std::{fs, path::Path};

use star::{BlockingClient, Options};
use star_test_support::{Cluster, Place, Signal, run_on_tmpfs, time_limit, wait_until};

fn connect(place: &Place) -> BlockingClient {
    let options = Options { give_up_after: time_limit(), ..Options::default() };
    BlockingClient::connect(&place.addrs, options).expect("a client")
}

fn object(number: usize) -> (String, Vec<u8>) {
    (format!("photos/{number:040}"), format!("{number:08}").repeat(250).into_bytes())
}

fn journal_bytes(place: &Place) -> u64 {
    let files = fs::read_dir(place.path().join(".star/journal/test/a")).expect("a journal").flatten();
    files.map(|file| file.metadata().map_or(0, |found| found.len())).sum()
}

#[test]
fn a_log_of_several_stores_is_replayed_once_and_with_progress() {
    const COUNT: usize = 6_000;
    let place = Place::new(1).with_capacity("4 MiB").with("[limits]\nvalue_bytes_max = \"256 KiB\"");
    let mut running = Cluster::serve(&place);
    let client = connect(&place);
    for first in (0..COUNT).step_by(100) {
        let writes = (first..first + 100).map(object).map(|(key, value)| {
            let client = client.client().expect("a client").clone();
            async move { client.set(&key, value).await }
        });
        client.wait(futures_util::future::try_join_all(writes)).expect("a runtime").expect("the writes");
    }
    let written = journal_bytes(&place);
    for signal in [Signal::TERM, Signal::KILL, Signal::TERM] {
        running.stop("a", signal);
        place.remove_log("a");
        running.start_with("a", |command| _ = command.env("TEST_STAR_LOG_EACH_STEP", "1"));
        running.wait_until_up();
        let log = place.log("a");
        assert!(!log.contains("needs a larger store"), "{log}");
        // An optimized build ignores the variable.
        assert!(log.contains("loading the journal: replaying the log, ") || !cfg!(debug_assertions), "{log}");
        wait_until("the files of earlier replays are removed", || journal_bytes(&place) < written + (8 << 20));
    }
    for (key, value) in (0..COUNT).step_by(13).map(object) {
        assert!(*client.get(&key).expect("a read").expect("an object").value == *value, "{key}");
    }
}

#[test]
fn a_server_restarts_beside_an_idle_client_on_a_small_disk() {
    run_on_tmpfs("start::restart_with_space_for_one_store", 110);
}

#[test]
#[ignore = "child process"]
fn restart_with_space_for_one_store() {
    let place = Place::new(1);
    let small = std::env::var("STAR_TEST_SMALL").expect("a directory");
    place.edit_config(&place.stores().to_string_lossy(), &Path::new(&small).join("stores").to_string_lossy());
    let mut running = Cluster::serve(&place);
    let client = connect(&place);
    client.set("key", vec![1; 100_000]).expect("a write");
    for signal in [Signal::TERM, Signal::KILL] {
        let mut held = None;
        wait_until("the client reads in place", || {
            held = client.get_ref("key").expect("a read");
            held.as_ref().is_some_and(|object| object.place().is_some())
        });
        running.stop("a", signal);
        place.remove_log("a");
        running.start("a", &[]);
        wait_until("the server waits", || place.log("a").contains("to unmap the previous store"));
        let status = place.run(&["status", "--timeout", "200ms"]).expect(1);
        assert!(status.stdout.starts_with("Unavailable: a is starting; wait until"), "{status:#?}");
        assert!(!status.stderr.contains("no server answers"), "{status:#?}");
        assert!(*held.expect("an object") == *vec![1; 100_000]);
        running.wait_until_up();
    }
}
