//! Tests that a server whose store is full restarts with all its objects.

use std::{collections::BTreeSet, time::Instant};

use serde_json::{Value, json};
use star_test_support::{Signal, wait_until};

use crate::damage_matrix::{
    cell::{Cell, mix},
    cluster::{CellCluster, TIMEOUT, place_for},
};

/// Writes new keys in large requests until half of a request is refused. Adds those that were acknowledged.
fn fill(cluster: &CellCluster, keys: &mut BTreeSet<String>, prefix: &str, bytes: usize) {
    let mut last_progress = Instant::now();
    for request in 0.. {
        let names: Vec<String> = (0..400).map(|number| format!("{prefix}-{request}-{number}")).collect();
        let entries: Vec<Value> = names.iter().map(|key| json!({"key": key, "value": ".".repeat(bytes)})).collect();
        let answer = cluster.ask(0, &json!({"type": "SET", "entries": entries})).unwrap_or_default();
        let before = keys.len();
        keys.extend(
            names.into_iter().enumerate().filter(|(at, _)| answer["results"][at]["status"] == "OK").map(|(_, key)| key),
        );
        if keys.len() < before + 200 && answer.to_string().contains("NO_SPACE") {
            return;
        } else if keys.len() > before {
            last_progress = Instant::now();
        }
        let status = || cluster.ask(0, &json!({"type": "STATUS"})).unwrap_or_default();
        assert!(
            last_progress.elapsed() < TIMEOUT,
            "writes are neither done nor refused: {:.300}\n{}",
            answer.to_string(),
            status()
        );
    }
}

#[test]
fn a_full_store_restarts_after_churn() {
    let cell = Cell::all()[0];
    let place = place_for(cell).without_key_index();
    let mut cluster = CellCluster::new(&place, cell);
    let mut keys = BTreeSet::new();
    cluster.start_all();
    for round in 0..3 {
        cluster.await_replicas();
        fill(&cluster, &mut keys, &format!("first-{round}"), [10, 150, 400, 700][mix(round) as usize % 4]);
        let deleted: Vec<String> = keys.iter().step_by(7).take(150).cloned().collect();
        for key in deleted {
            wait_until("a delete works", || {
                cluster.ask(0, &json!({"type": "DELETE", "key": key})).is_ok_and(|answer| answer["status"] != "ERROR")
            });
            keys.remove(&key);
        }
        fill(&cluster, &mut keys, &format!("second-{round}"), [10, 150, 400, 700][mix(round + 9) as usize % 4]);
        cluster.stop_all(Signal::KILL);
        cluster.start_all();
        cluster.await_replicas();
        let listed = place.run(&["ls", "--all"]).expect(0).stdout;
        let listed: BTreeSet<&str> = listed.lines().collect();
        assert!(keys.iter().all(|key| listed.contains(key.as_str())), "round {round}");
    }
}
