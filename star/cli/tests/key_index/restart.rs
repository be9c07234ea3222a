//! Tests a server that starts with a full store.

use std::collections::BTreeSet;

use serde_json::json;
use star_test_support::{Cluster, Place, Signal, Wire, wait_until};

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

#[test]
fn a_store_that_got_full_without_an_index_takes_keys_after_a_restart() {
    let place = Place::new(1).with_cluster("stars = 4");
    place.edit_config("[store]\n", &format!("[store]\nentries_max = {ENTRIES_MAX}\n"));
    let mut round = 0;

    // The key index does not support keys of that size.
    let mut running = Cluster::serve_with(&place, |_, command| _ = command.arg("--set=limits.key_bytes_max=65536"));
    wait_until("the server refuses keys", || write_new_keys(&place, &mut round).contains("NO_SPACE"));
    assert_eq!(index(&place.addrs[0])["stars"], json!([]));
    running.stop_all(Signal::KILL);

    // The first of these starts finds no index, and the second one does.
    for _ in 0..2 {
        let mut running = Cluster::serve(&place);
        wait_until("the server accepts keys", || {
            let results = write_new_keys(&place, &mut round);
            // Clients retry `OVERLOADED`, but not `NO_SPACE`.
            assert!(!results.contains("NO_SPACE"), "{results:?}");
            let index = index(&place.addrs[0]);
            results.contains("OK") && index["is_enabled"] == true && index["cold_keys"].as_u64() > Some(0)
        });
        running.stop_all(Signal::KILL);
    }
}
