//! Tests that real servers plan with one value of `replicas` and `replace_after_ms`, whatever their own configurations say.

use serde_json::{Value, json};
use star_test_support::{Cluster, Place, RedisServer, Signal, ask_redis, pause, wait_until};

use crate::zones::wait_for_members;

const REPLICAS: &str = "cluster.replicas";

fn with_redis(place: Place, redis: &RedisServer) -> Place {
    place.with(&format!("[control]\nbackend = \"redis\"\nredis_url = \"{}\"", redis.url()))
}

fn settings(place: &Place) -> Value {
    place.status()["settings"].clone()
}

fn restart_with(running: &mut Cluster, name: &str, replicas: u16) {
    running.stop(name, Signal::TERM);
    running.start(name, &["--set", &format!("{REPLICAS}={replicas}")]);
}

/// Waits until all servers have reported, and `differing` are the files that differ. The cluster's value must stay `replicas`.
#[track_caller]
fn wait_for_files(place: &Place, replicas: u16, differing: &Value) {
    wait_until("the servers have reported their files", || {
        pause();
        let settings = settings(place);
        assert!(settings.is_null() || settings["values"][REPLICAS] == replicas, "{settings}");
        settings["unreported"] == json!([]) && settings["differing"][REPLICAS] == *differing
    });
}

#[track_caller]
fn wait_for_copies(place: &Place, copies: usize) {
    wait_for_members(place, &format!("each star has {copies} members"), |members| members.len() == copies);
    wait_until("all is well", || place.run(&["status", "--check"]).code == Some(0));
}

fn files_change_the_value_only_together(place: Place) {
    let place = place.with_cluster("replicas = 3\nstars = 2");
    let mut running = Cluster::new(&place);
    for (name, replicas) in [("a", "cluster.replicas=1"), ("b", "cluster.replicas=3"), ("c", "cluster.replicas=1")] {
        running.start(name, &["--set", replicas]);
    }
    wait_for_copies(&place, 3);
    wait_for_files(&place, 3, &json!({ "a": 1, "c": 1 }));
    place.run(&["set", "key", "value"]).expect(0);
    let text = place.run(&["status"]).stdout;
    assert!(text.contains("differs, with 1 on a c") && text.contains("star server settings --replicas"), "{text}");
    assert!(place.log("a").contains(REPLICAS));

    restart_with(&mut running, "a", 2);
    wait_for_copies(&place, 3);
    restart_with(&mut running, "c", 2);
    wait_for_files(&place, 3, &json!({ "a": 2, "c": 2 }));
    wait_for_copies(&place, 3);
    running.stop("b", Signal::TERM);
    wait_for_copies_without_b(&place);
    assert_eq!(place.run(&["server", "settings", "--json"]).expect(0).json()["settings"]["values"][REPLICAS], 3);
    running.start("b", &["--set", "cluster.replicas=2"]);
    wait_until("the cluster has the new value", || settings(&place)["values"][REPLICAS] == 2);
    wait_for_copies(&place, 2);
    assert_eq!(settings(&place)["differing"], json!({}));
    assert_eq!(place.run(&["get", "key"]).expect(0).stdout.trim(), "value");
}

fn wait_for_copies_without_b(place: &Place) {
    wait_for_members(place, "b has left its stars", |members| !members.contains(&1));
}

#[test]
fn files_change_the_value_only_together_with_the_embedded_plane() {
    files_change_the_value_only_together(Place::new(3));
}

#[test]
fn files_change_the_value_only_together_on_redis() {
    let redis = RedisServer::start("");
    files_change_the_value_only_together(with_redis(Place::new(3), &redis));
}

fn the_command_outlasts_restarts(place: Place) {
    let place = place.with_cluster("replicas = 1\nstars = 3");
    let mut running = Cluster::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    place.run(&["server", "settings", "--replicas", "65"]).expect(2);
    let shown = place.run(&["server", "settings", "--replicas", "3", "--replace-after", "1h"]).expect(0).stdout;
    assert!(shown.starts_with("cluster.replicas = 3\nreplication.replace_after_ms = 1h\n"), "{shown}");
    wait_for_copies(&place, 3);

    running.stop_all(Signal::TERM);
    place.names.iter().for_each(|name| running.start(name, &[]));
    running.wait_until_up();
    wait_for_files(&place, 3, &json!({ "a": 1, "b": 1, "c": 1 }));
    wait_for_copies(&place, 3);

    let refusal = place.run(&["server", "drain", "c"]).expect(1).stderr;
    assert!(refusal.contains("cluster.replicas is 3, but only 2"), "{refusal}");
    running.stop("c", Signal::TERM);
    place.run(&["server", "remove", "c"]).expect(0);
    wait_for_files(&place, 3, &json!({ "a": 1, "b": 1 }));
    assert_eq!(place.run(&["get", "key"]).expect(0).stdout.trim(), "value");
}

#[test]
fn the_command_outlasts_restarts_with_the_embedded_plane() {
    the_command_outlasts_restarts(Place::new(3));
}

#[test]
fn the_command_outlasts_restarts_on_redis() {
    let redis = RedisServer::start("");
    the_command_outlasts_restarts(with_redis(Place::new(3), &redis));
}

#[test]
fn a_server_that_would_not_wait_for_an_absent_one_uses_the_clusters_time() {
    let place = Place::new(4).with_cluster("replicas = 3\nstars = 4").with("[replication]\nreplace_after_ms = 0");
    let mut running = Cluster::serve(&place);
    place.run(&["server", "settings", "--replace-after", "1h"]).expect(0);
    for name in &place.names {
        wait_until("each server has the value", || place.log(name).contains("replication.replace_after_ms"));
    }
    running.stop("d", Signal::TERM);
    wait_until("the stars wait", || place.run(&["status"]).stdout.contains("d is absent: copying"));
    place.run(&["server", "settings", "--replace-after", "0s"]).expect(0);
    wait_for_members(&place, "d is replaced", |members| members.len() == 3 && !members.contains(&3));
}

#[test]
fn a_running_server_restores_lost_settings_on_redis() {
    let redis = RedisServer::start("");
    let place = with_redis(Place::new(1), &redis).with_cluster("replicas = 1\nstars = 8");
    let _running = Cluster::serve(&place);
    place.run(&["server", "settings", "--replicas", "3"]).expect(0);
    wait_until("the server has the value", || settings(&place)["values"][REPLICAS] == 3);
    let keys = ask_redis(redis.port, "KEYS *settings-*").expect("a response");
    let key = keys.lines().find(|line| line.contains("settings-")).expect("the document");
    assert!(ask_redis(redis.port, &format!("DEL {key}")).expect("a response").starts_with(":1"));
    wait_until("the document is back", || {
        let shown = place.run(&["server", "settings", "--json"]).expect(0).json();
        let value = &shown["settings"]["values"][REPLICAS];
        assert!(value.is_null() || value == 3, "{shown}");
        value == 3
    });
}
