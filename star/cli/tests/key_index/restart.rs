//! Tests a starting server that has not yet read whether the cluster wants a key index.

use std::collections::BTreeSet;

use serde_json::json;
use star_test_support::{Cluster, PausePoint, Place, Signal, Wire, wait_until};

use super::index;

const ENTRIES_MAX: usize = 128;

/// Writes more new keys than the store has entries, one at a time. Returns the distinct results.
fn write_new_keys(place: &Place, round: &mut usize) -> BTreeSet<String> {
    *round += 1;
    let mut wire = Wire::connect(&place.addrs[0]);
    let write = |number| wire.ask(&json!({"type": "SET", "key": format!("{round}/{number}"), "value": "v"}));
    let results = (0..=ENTRIES_MAX).map(write);
    results.map(|result| result.get("code").unwrap_or(&result["status"]).as_str().unwrap().to_owned()).collect()
}

/// Starts the server, and fills its store while the choice is unread. Returns the pause that keeps it unread.
fn fill_before_the_choice(place: &Place, round: &mut usize) -> (Cluster, PausePoint) {
    let pause = PausePoint::new(place.path(), "index-choice");
    let running = Cluster::serve(place);
    let stars = index(&place.addrs[0])["stars"].clone();
    // Clients retry `OVERLOADED`, but not `NO_SPACE`. An existing index may take all the keys.
    wait_until("the store is full, or has an index", || {
        let results = write_new_keys(place, round);
        assert!(!results.contains("NO_SPACE"), "{results:?}");
        results.contains("OVERLOADED") || stars != json!([])
    });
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
