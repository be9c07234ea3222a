//! Tests a starting server that has not yet read whether the cluster wants a key index.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use star_test_support::{Cluster, PausePoint, Place, Signal, Wire, wait_until};

use super::index;

const ENTRIES_MAX: usize = 128;

/// Writes more new keys than the store has entries, in one request. Returns the distinct results.
fn write_new_keys(place: &Place, round: &mut usize) -> BTreeSet<String> {
    *round += 1;
    let entries = (0..2 * ENTRIES_MAX).map(|number| json!({"key": format!("{round}/{number}"), "value": "v"}));
    let response = Wire::connect(&place.addrs[0]).ask(&json!({"type": "SET", "entries": entries.collect::<Value>()}));
    let results = response["results"].as_array().cloned().unwrap_or_else(|| vec![response]);
    results.iter().map(|result| result.get("code").unwrap_or(&result["status"]).as_str().unwrap().to_owned()).collect()
}

/// Starts the server, and fills its store while the choice is unread. Returns the pause that keeps it unread.
fn fill_before_the_choice(place: &Place, round: &mut usize) -> (Cluster, PausePoint) {
    let pause = PausePoint::new(place.path(), "index-choice");
    let running = Cluster::serve(place);
    let stars = index(&place.addrs[0])["stars"].clone();
    let mut results = BTreeSet::new();
    for _ in 0..5 {
        results.extend(write_new_keys(place, round));
    }
    // Clients retry `OVERLOADED`, but not `NO_SPACE`.
    assert!(results.contains("OVERLOADED") && !results.contains("NO_SPACE"), "{results:?}");
    assert_eq!(index(&place.addrs[0])["stars"], stars);
    (running, pause)
}

#[test]
fn a_full_store_asks_for_a_retry_until_it_knows_the_clusters_choice() {
    let place = Place::new(1).with_cluster("stars = 4");
    place.edit_config("[store]\n", &format!("[store]\nentries_max = {ENTRIES_MAX}\n"));
    let mut round = 0;

    let (mut running, pause) = fill_before_the_choice(&place, &mut round);
    place.run(&["index", "off"]).expect(0);
    drop(pause);
    wait_until("the server refuses keys", || write_new_keys(&place, &mut round).contains("NO_SPACE"));
    assert_eq!(index(&place.addrs[0])["stars"], json!([]));
    place.run(&["index", "on"]).expect(0);
    running.stop_all(Signal::KILL);

    // The first of these starts finds no index, and the second one does.
    for _ in 0..2 {
        let (mut running, pause) = fill_before_the_choice(&place, &mut round);
        drop(pause);
        wait_until("the server accepts keys", || {
            let results = write_new_keys(&place, &mut round);
            assert!(!results.contains("NO_SPACE"), "{results:?}");
            let index = index(&place.addrs[0]);
            results.contains("OK") && index["is_enabled"] == true && index["cold_keys"].as_u64() > Some(0)
        });
        running.stop_all(Signal::KILL);
    }
}
