//! Tests a real server whose memory budget is small: stores that are mostly keys, and responses that exceed the budget.

use std::fs;

use serde_json::{Value, json};
use star_test_support::{Cluster, Place, Wire, wait_until};

const BUDGET: &str = "[limits]\nmemory_bytes_max = \"128 MiB\"";

/// That budget lets a server copy 8 MiB together.
const OBJECT_BYTES: usize = 9 << 20;

fn ask_until_final(wire: &mut Wire, request: &Value) -> Value {
    let mut response = Value::Null;
    wait_until("the response is final", || {
        response = wire.ask(request);
        let results = response["results"].as_array().into_iter().flatten();
        results.chain([&response]).all(|result| result["retry"] != true)
    });
    response
}

/// Writes 500 keys of 1,000 bytes. Returns the error code of one that is refused.
fn write_keys(wire: &mut Wire, batch: usize) -> Option<Value> {
    let entry = |number| json!({"key": format!("{batch:04}/{number:03}/{}", "k".repeat(991)), "value": "v"});
    let response = wire.ask(&json!({"type": "SET", "entries": (0..500).map(entry).collect::<Value>()}));
    let results = response["results"].as_array().into_iter().flatten();
    results.chain([&response]).find(|result| result["status"] != "OK").map(|result| result["code"].clone())
}

#[test]
fn keys_that_cannot_move_to_disk_do_not_shrink_the_store() {
    let place = Place::new(1).with_capacity("0").with(BUDGET).without_key_index();
    let mut running = Cluster::serve(&place);
    let mut wire = Wire::connect(&place.addrs[0]);
    // They take 37 MiB of the heap, and more than that of the store's 64 MiB.
    (0..74).for_each(|batch| wait_until("the keys are accepted", || write_keys(&mut wire, batch).is_none()));
    running.restart("a");
    let mut wire = Wire::connect(&place.addrs[0]);
    wait_until("further keys are accepted", || write_keys(&mut wire, 74).is_none());
}

#[test]
fn the_status_reports_a_store_that_refuses_writes() {
    for sync in ["always", "off"] {
        let settings = format!("[limits]\nvalue_bytes_max = \"64 KiB\"\n[journal]\nsync = \"{sync}\"");
        let place = Place::new(1).with_capacity("2 MiB").with(&settings).without_key_index();
        let _running = Cluster::serve(&place);
        let mut wire = Wire::connect(&place.addrs[0]);
        assert_eq!(
            (0..10).filter_map(|batch| write_keys(&mut wire, batch)).collect::<Vec<_>>().pop(),
            Some(json!("NO_SPACE"))
        );
        let text = place.run(&["status", "--check"]).expect(5).stdout;
        assert!(text.starts_with("Degraded: the memory of a is full") && text.contains("; delete objects"), "{text}");
        place.run(&["delete", "--prefix", "000", "--all"]).expect(0);
        wait_until("all is well", || place.run(&["status", "--check"]).code == Some(0));
    }
}

#[test]
fn a_store_without_free_entries_names_that_limit() {
    let place = Place::new(1).without_key_index();
    place.edit_config("[store]\n", "[store]\nentries_max = 64\n");
    let _running = Cluster::serve(&place);
    let mut wire = Wire::connect(&place.addrs[0]);
    let mut set = |number: u32| wire.ask(&json!({"type": "SET", "key": format!("key-{number}"), "value": "v"}));
    wait_until("a key is accepted", || set(0)["status"] == "OK");
    let refusal = (1..200).map(set).find(|answer| answer["status"] != "OK").expect("a refusal").to_string();
    assert!(refusal.contains("no entries left") && refusal.contains("raise [store] entries_max"), "{refusal}");
    assert!(!refusal.contains("memory"), "{refusal}");
}

#[test]
fn json_clients_read_objects_that_exceed_the_budget() {
    let place = Place::new(1).with(BUDGET);
    let _running = Cluster::serve(&place);
    let text = format!("\"\n\0{}", "x".repeat(OBJECT_BYTES));
    fs::write(place.path().join("file"), &text).unwrap();
    place.run(&["cp", "file", "star://long"]).expect(0);
    place.run(&["set", "short", "value"]).expect(0);
    let get = json!({"type": "GET", "key": "long"});

    let read_whole = || assert!(ask_until_final(&mut Wire::connect(&place.addrs[0]), &get)["value"] == text);
    std::thread::scope(|scope| {
        scope.spawn(read_whole);
        read_whole();
    });

    let mut wire = Wire::connect(&place.addrs[0]);
    let read = ask_until_final(&mut wire, &json!({"type": "READ", "key": "long", "offset": 1}));
    assert!(read["value"] == text[1..]);
    let many = ask_until_final(&mut wire, &json!({"type": "GET", "keys": ["short", "long", "none", "long"]}));
    let results = &many["results"];
    assert!(results[0]["value"] == "value" && results[2]["status"] == "NOT_FOUND");
    assert!(results[1]["value"] == text && results[3]["value"] == text);
}
