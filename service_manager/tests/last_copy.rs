//! Mistakes at a start or a stop, and what people do then: no store that may be the last one is deleted or emptied.

use std::fs;

use serde_json::json;
use star_test_support::{Cluster, Signal, Wire, wait_until};

use crate::support::ManagedPlace;

/// Starts a server that no manager watches.
fn start(place: &ManagedPlace, name: &str, flags: &[&str]) -> Cluster {
    let mut server = Cluster::new(place);
    server.start_with(name, |command| _ = command.args(flags).arg("--config").arg(place.config()));
    server
}

fn start_all(place: &ManagedPlace) -> Vec<Cluster> {
    place.names.iter().map(|name| start(place, name, &[])).collect()
}

fn stop(mut server: Cluster) {
    server.stop_all(Signal::TERM);
}

/// Starts the server `a`, which must exit with an error.
fn assert_start_fails(place: &ManagedPlace, flags: &[&str]) {
    let status = start(place, "a", flags).wait_for_exit("a");
    assert!(!status.success(), "{status}");
}

fn set(place: &ManagedPlace, key: &str, value: &str) {
    wait_until("the write is confirmed", || {
        let message = json!({"type": "SET", "key": key, "value": value});
        Wire::ask_once(&place.addr(0), &message).is_some_and(|answer| answer["status"] == "OK")
    });
}

fn assert_there(place: &ManagedPlace, key: &str, value: &str) {
    set(place, "another", "one");
    let mut answer = json!(null);
    wait_until("the server answers", || {
        answer = Wire::connect(&place.addr(0)).ask(&json!({"type": "GET", "key": key}));
        answer["retry"] != true
    });
    assert_eq!(answer["value"], value, "{answer}");
}

#[test]
fn a_server_that_is_stopped_before_it_has_joined_keeps_the_last_store() {
    let place = ManagedPlace::without_journals(3);
    let servers = start_all(&place);
    set(&place, "k", "precious");
    servers.into_iter().for_each(stop);
    // Alone it has no majority, so it cannot join.
    let last = start(&place, "c", &[]);
    wait_until("it has opened its store", || place.log("c").matches("found the store").count() == 1);
    stop(last);
    let servers = start_all(&place);
    assert_there(&place, "k", "precious");
    servers.into_iter().for_each(stop);
}

#[test]
fn under_a_control_plane_that_does_not_know_its_store_a_server_refuses_to_start() {
    let place = ManagedPlace::without_journals(1);
    let server = start(&place, "a", &[]);
    set(&place, "k", "precious");
    stop(server);
    let elsewhere = place.config().with_file_name("elsewhere");
    let other_plane = format!("control.directory={:?}", elsewhere.display().to_string());
    assert_start_fails(&place, &["--set", &other_plane]);
    let said = place.log("a");
    assert!(said.contains("objects of another cluster") && said.contains("--lose-objects"), "{said}");
    let server = start(&place, "a", &[]);
    assert_there(&place, "k", "precious");
    stop(server);
    let server = start(&place, "a", &["--set", &other_plane, "--lose-objects"]);
    set(&place, "another", "one");
    let answer = Wire::connect(&place.addr(0)).ask(&json!({"type": "GET", "key": "k"}));
    assert_eq!(answer["status"], "NOT_FOUND", "people have given it up: {answer}");
    stop(server);
}

#[test]
fn a_journal_that_the_control_plane_does_not_know_is_given_up_only_when_asked() {
    let place = ManagedPlace::new(1);
    let server = start(&place, "a", &[]);
    set(&place, "k", "precious");
    stop(server);
    let elsewhere = place.config().with_file_name("elsewhere");
    let other_plane = format!("control.directory={:?}", elsewhere.display().to_string());
    let server = start(&place, "a", &["--set", &other_plane]);
    wait_until("it waits for a control plane that knows its journal", || {
        place.log("a").contains("restore its latest data")
    });
    stop(server);
    let server = start(&place, "a", &[]);
    assert_there(&place, "k", "precious");
    stop(server);
    let server = start(&place, "a", &["--set", &other_plane, "--lose-objects"]);
    set(&place, "another", "one");
    let answer = Wire::connect(&place.addr(0)).ask(&json!({"type": "GET", "key": "k"}));
    assert_eq!(answer["status"], "NOT_FOUND", "people have given it up: {answer}");
    stop(server);
}

#[test]
fn a_server_does_not_take_the_name_of_one_elsewhere_on_redis() {
    let place = ManagedPlace::without_journals(1);
    place.succeed(&["start", "redis", "--timeout", "2m"]);
    let redis = ["--set", "control.backend=redis"];
    let server = start(&place, "a", &redis);
    set(&place, "k", "precious");
    // Another project with the same names and the same Redis.
    let text = fs::read_to_string(place.config()).expect("a configuration");
    let other = ManagedPlace::without_journals(1);
    let text = text.replace(&place.addr(0), &other.addr(0));
    let text = text.replace(&place.stores().display().to_string(), &other.stores().display().to_string());
    fs::write(other.config(), text).expect("a file");
    assert_start_fails(&other, &redis);
    let said = other.log("a");
    assert!(said.contains("is already running") && said.contains(&place.addr(0)), "{said}");
    stop(server);
    assert_start_fails(&other, &redis);
    let said = other.log("a");
    assert!(said.contains("may have the last copy"), "{said}");
    let server = start(&place, "a", &redis);
    assert_there(&place, "k", "precious");
    stop(server);
}

#[test]
fn killed_again_as_soon_as_one_has_registered_all_objects_are_there() {
    let place = ManagedPlace::without_journals(3);
    let mut servers = start_all(&place);
    for round in 0..4 {
        set(&place, "k", &round.to_string());
        drop(servers);
        let before = place.names.iter().map(|name| registered(&place, name)).sum::<usize>();
        servers = start_all(&place);
        wait_until("one has registered", || {
            place.names.iter().map(|name| registered(&place, name)).sum::<usize>() > before
        });
        drop(servers);
        servers = start_all(&place);
        assert_there(&place, "k", &round.to_string());
    }
    servers.into_iter().for_each(stop);
}

/// How often a server has registered.
fn registered(place: &ManagedPlace, name: &str) -> usize {
    place.log(name).matches(": serving addr=").count()
}

#[test]
fn make_clean_deletes_no_data() {
    let place = ManagedPlace::new(1);
    let programs = place.path().join("build/release");
    fs::create_dir_all(&programs).expect("a directory");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_service_manager"), programs.join("service_manager"))
        .expect("a link");
    fs::create_dir_all(place.path().join(".star/journal")).expect("a directory");
    place.succeed(&["start", "objstore"]);
    let written = Wire::connect(&place.addr(0)).ask(&json!({"type": "SET", "key": "k", "value": "kept"}));
    assert_eq!(written["status"], "OK", "{written}");

    let makefile = concat!(env!("CARGO_MANIFEST_DIR"), "/../Makefile");
    assert_eq!(place.shell(&format!("make -f {makefile} clean BUILD=build CARGO=true >log 2>&1 || cat log")), "");
    assert!(place.path().join(".star/journal").exists());
    assert!(place.pids().is_empty(), "the server was stopped");
    place.succeed(&["start", "objstore"]);
    let read = Wire::connect(&place.addr(0)).ask(&json!({"type": "GET", "key": "k"}));
    assert_eq!(read["value"], "kept", "{read}");
}
