//! Tests real servers whose stores have few entries for keys.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use serde_json::{Value, json};
use star_test_support::{Cluster, Place, Signal, Wire, wait_until};

const ENTRIES_MAX: usize = 2_000;

/// Three servers get fewer keys than they have entries, but more than they can hold uncommitted.
const BURST: usize = 400;

fn place(servers: u16) -> Place {
    let place = Place::new(servers).without_key_index();
    place.edit_config("[store]\n", &format!("[store]\nentries_max = {ENTRIES_MAX}\n"));
    place
}

/// Writes keys in one request, and repeats it for those that may be retried. Returns the first final refusal.
fn write(addr: &str, mut keys: Vec<String>) -> Result<(), Value> {
    let mut wire = Wire::connect(addr);
    let mut refusal = None;
    wait_until("every write has a final response", || {
        let entries: Value = keys.iter().map(|key| json!({"key": key, "value": "v"})).collect();
        let response = wire.ask(&json!({"type": "SET", "entries": entries}));
        let results = response["results"].as_array().cloned().unwrap_or_else(|| vec![response; keys.len()]);
        let is_final = |result: &&Value| result["code"] == "NO_SPACE" || result["retry"] == false;
        refusal = results.iter().find(is_final).cloned();
        let mut results = results.iter();
        keys.retain(|_| results.next().is_some_and(|result| result["status"] != "OK"));
        keys.is_empty() || refusal.is_some()
    });
    refusal.map_or(Ok(()), Err)
}

fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}/{number}")).collect()
}

#[test]
fn bursts_at_all_servers_are_written_whole() {
    for servers in [1, 3] {
        let place = place(servers);
        let _running = Cluster::serve(&place);
        std::thread::scope(|scope| {
            for addr in &place.addrs {
                scope.spawn(|| assert_eq!(write(addr, keys(addr, BURST)), Ok(())));
            }
        });
        assert_eq!(place.run(&["ls", "--all"]).expect(0).stdout.lines().count(), BURST * place.addrs.len());
    }
}

/// A client that repeats a whole request must not find the same part refused each time.
#[test]
fn a_batch_beyond_the_servers_share_is_written_by_one_request() {
    for servers in [1, 3] {
        let place = place(servers);
        let _running = Cluster::serve(&place);
        let mut wire = Wire::connect(&place.addrs[0]);
        let entries: Value = keys("batch", BURST).iter().map(|key| json!({"key": key, "value": "v"})).collect();
        wait_until("one response acknowledges all keys", || {
            let response = wire.ask(&json!({"type": "SET", "entries": entries}));
            response["results"].as_array().is_some_and(|all| all.iter().all(|result| result["status"] == "OK"))
        });
        assert_eq!(place.run(&["ls", "--all"]).expect(0).stdout.lines().count(), BURST);
    }
}

#[test]
fn the_status_reports_a_store_without_free_entries_after_its_replay() {
    let place = place(1);
    let addr = &place.addrs[0];
    let mut running = Cluster::serve(&place);
    // A batch needs more entries than it keeps, so single keys take the last ones.
    for batch in [25, 1] {
        assert!((0..ENTRIES_MAX).any(|round| write(addr, keys(&format!("{batch}/{round}"), batch)).is_err()));
    }
    running.stop_all(Signal::KILL);
    std::fs::remove_file(place.stores().join("test/a")).unwrap();

    let _running = Cluster::serve(&place);
    assert_eq!(write(addr, keys("new", 1)).unwrap_err()["code"], "NO_SPACE");
    let is_reported = || place.run(&["status"]).stdout.starts_with("Degraded: the store of a has no entries left");
    wait_until("the status names the limit", is_reported);
}

#[test]
fn the_status_reports_a_lasting_overload_until_it_ends() {
    static IS_DONE: AtomicBool = AtomicBool::new(false);
    let place = place(1);
    let _running = Cluster::serve(&place);
    let entries: Value = keys("batch", BURST).iter().map(|key| json!({"key": key, "value": "v"})).collect();
    let request = json!({"type": "SET", "entries": entries});
    // After a failure, these end with their server.
    let writers = [(); 8].map(|()| {
        let (mut wire, request) = (Wire::connect(&place.addrs[0]), request.clone());
        std::thread::spawn(move || {
            while !IS_DONE.load(Relaxed) {
                wire.ask(&request);
            }
        })
    });
    let begins_with = |text: &str| place.run(&["status"]).stdout.starts_with(text);
    wait_until("the status names the overload", || begins_with("Degraded: most writes at a are refused as OVERLOADED"));
    IS_DONE.store(true, Relaxed);
    for writer in writers {
        writer.join().unwrap();
    }
    wait_until("the status is well again", || begins_with("All is well"));
}

/// The parts of such a copy fit only piece by piece, with a flush of the key index after each piece.
#[test]
fn a_server_that_joined_with_too_few_entries_has_every_object_after_a_crash() {
    let place = Place::new(3).with_cluster("stars = 4");
    let await_all_stars = || {
        wait_until("c serves all stars", || {
            let status = Wire::ask_once(&place.addrs[2], &json!({"type": "STATUS"})).unwrap_or_default();
            (0..4).all(|star| status["server"]["stars"][star]["serving"] == true)
        });
    };
    let mut running = Cluster::serve(&place);
    await_all_stars();
    running.stop("c", Signal::TERM);
    let keys = keys("key", BURST);
    assert_eq!(write(&place.addrs[0], keys.clone()), Ok(()));

    place.edit_config("[store]\n", "[store]\nentries_max = 160\n");
    running.start("c", &[]);
    await_all_stars();
    running.kill("c");
    running.start("c", &[]);
    await_all_stars();

    let mut wire = Wire::connect(&place.addrs[2]);
    for key in &keys {
        let mut response = Value::Null;
        wait_until("c answers the read", || {
            response = wire.ask(&json!({"type": "GET", "key": key}));
            response["status"] != "ERROR"
        });
        assert_eq!(response["value"], "v", "{key}: {response}");
    }
}
