//! The objstore service on real processes: start, status, restart, stop, on both control planes; and what goes wrong.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::TcpListener,
    process::Command,
};

use serde_json::{Value, json};
use star_core::logger::FILE_BYTES_MAX;
use star_test_support::{Run, Signal, Wire, is_running, signal, wait_until};

use crate::support::{ManagedPlace, files};

/// Writes through one server and reads through each. Asks again where a server says so: on a busy machine it may be out of a view
/// for a moment.
fn assert_serves(place: &ManagedPlace, value: &str) {
    let ask = |server: usize, message: Value| {
        let mut answer = Value::Null;
        wait_until("a server does it or refuses it permanently", || {
            answer = Wire::connect(&place.addr(server)).ask(&message);
            answer["retry"] != true
        });
        answer
    };
    let written = ask(0, json!({"type": "SET", "key": "k", "value": value, "request_id": value}));
    assert_eq!(written["status"], "OK", "{written}");
    for server in 0..place.ports.len() {
        let read = ask(server, json!({"type": "GET", "key": "k"}));
        assert_eq!(read["value"], value, "server {server}: {read}");
    }
}

/// Starts, uses, restarts and stops servers whose control plane is `control`.
fn live_and_end(place: &ManagedPlace, control: &str, start: &[&str]) {
    let started = place.succeed(start);
    assert!(started.stdout.contains(&format!("objstore: ready on the {control} control plane")), "{started:#?}");
    let (code, services) = place.status();
    let objstore = &services[1];
    assert_eq!((code, &objstore["state"], &objstore["control"]), (0, &json!("running"), &json!(control)), "{objstore}");
    for (process, (name, port)) in
        objstore["processes"].as_array().expect("processes").iter().zip(place.names.iter().zip(&place.ports))
    {
        assert_eq!((&process["name"], &process["port"]), (&json!(name), &json!(port)));
        assert_eq!(process["health"], "healthy", "{process}");
        assert!(process["uptime_s"].as_u64().is_some_and(|uptime| uptime < 60), "{process}");
    }
    assert_serves(place, "first");
    let before = place.pids();
    assert!(before.iter().all(|pid| is_running(*pid)));
    assert_eq!(files(&place.stores()).len(), before.len(), "a mapped store for each server");

    let again = place.succeed(start);
    assert!(again.stdout.contains(&format!("objstore: already running on the {control} control plane")), "{again:#?}");
    assert_eq!(place.pids(), before);

    let restarted = place.succeed(&["restart", "objstore"]);
    assert!(
        restarted.stdout.contains("objstore: stopped") && restarted.stdout.contains("objstore: ready"),
        "{restarted:#?}"
    );
    let after = place.pids();
    assert!(before.iter().all(|pid| !after.contains(pid) && !is_running(*pid)), "{before:?} {after:?}");
    assert_serves(place, "second");

    let stopped = place.succeed(&["stop", "all", "--grace", "60s"]);
    assert!(!stopped.stderr.contains("killed"), "all end by themselves: {stopped:#?}");
    place.assert_nothing_left(&after);
    let (code, services) = place.status();
    assert_eq!((code, &services[0]["state"], &services[1]["state"]), (0, &json!("stopped"), &json!("stopped")));
    let nothing = place.succeed(&["stop", "all", "--json"]).json();
    let results: Vec<_> = nothing["services"].as_array().expect("services").iter().map(|one| &one["result"]).collect();
    assert_eq!(results, ["not_running", "not_running"]);
}

#[test]
fn lives_on_the_embedded_control_plane() {
    live_and_end(&ManagedPlace::new(3), "embedded", &["start", "objstore"]);
}

#[test]
fn lives_on_redis_if_the_redis_service_runs() {
    let place = ManagedPlace::new(3);
    let redis = place.succeed(&["start", "redis", "--json"]).json();
    assert_eq!(redis["services"][0]["result"], "started", "{redis}");
    live_and_end(&place, "redis", &["start", "objstore"]);
}

#[test]
fn lives_on_redis_if_the_configuration_says_so() {
    let mut place = ManagedPlace::new(2);
    place.set("STAR_CONTROL__BACKEND", "redis");
    let refused = place.call(&["start", "objstore"]);
    assert_eq!(refused.code, Some(1), "{refused:#?}");
    assert!(refused.stderr.contains("hint: start it: service_manager start redis"), "{refused:#?}");
    place.assert_nothing_left(&[]);
    live_and_end(&place, "redis", &["start", "all"]);
}

#[test]
fn a_killed_server_is_started_again_beside_the_others() {
    let place = ManagedPlace::new(3);
    place.succeed(&["start", "objstore"]);
    assert_serves(&place, "kept");
    let before = place.pids();
    signal(before[0], Signal::KILL);
    wait_until("the killed server has ended", || !is_running(before[0]));
    let started = place.succeed(&["start", "objstore", "--timeout", "60s"]);
    assert!(started.stderr.contains(&format!("a is dead (was pid {})", before[0])), "{started:#?}");
    let after = place.pids();
    assert_eq!(after[1..], before[1..], "the others were left alone");
    assert_ne!(after[0], before[0]);
    let read = Wire::connect(&place.addr(0)).ask(&json!({"type": "GET", "key": "k"}));
    assert_eq!(read["value"], "kept", "it serves what the others kept: {read}");
    place.succeed(&["stop", "objstore"]);
    place.assert_nothing_left(&after);
}

#[test]
fn a_server_that_ends_while_a_start_waits_for_it_is_started_again() {
    let place = ManagedPlace::new(3);
    place.succeed(&["start", "objstore"]);
    let before = place.pids();
    // It runs when the start looks, and does not answer.
    signal(before[0], Signal::STOP);
    let mut start = place.command(&["start", "objstore"]).spawn().expect("it starts");
    let mut said = BufReader::new(start.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    let waits = said.find(|line| line.contains("ready; a: "));
    assert!(waits.is_some(), "it waits for the server");
    signal(before[0], Signal::KILL);
    let dead = format!("a is dead (was pid {})", before[0]);
    assert!(said.any(|line| line.contains(&dead)), "it sees that it has ended");
    assert_eq!(said.filter(|line| line.contains("stopping the new processes")).count(), 0);
    let done = Run::of(&start.wait_with_output().expect("it ends"));
    assert!(done.code == Some(0) && done.stdout.contains("objstore: ready"), "{done:#?}");
    let after = place.pids();
    assert_eq!(after[1..], before[1..], "the others were left alone");
    assert_ne!(after[0], before[0]);
    place.succeed(&["stop", "objstore"]);
    place.assert_nothing_left(&after);
}

#[test]
fn status_tells_that_a_server_was_killed_and_stop_clears_up_after_it() {
    let place = ManagedPlace::new(3);
    place.succeed(&["start", "objstore"]);
    let pids = place.pids();
    signal(pids[2], Signal::KILL);
    wait_until("the killed server has ended", || !is_running(pids[2]));
    assert_eq!(files(&place.stores()).len(), 3, "the store of a server that was killed stays behind");

    let (code, services) = place.status();
    let (objstore, dead) = (&services[1], &services[1]["processes"][2]);
    assert_eq!((code, &objstore["state"]), (3, &json!("degraded")), "{objstore}");
    assert_eq!((&dead["health"], &dead["pid"]), (&json!("dead"), &Value::Null));
    assert_eq!(dead["detail"], format!("dead (was pid {})", pids[2]));
    let table = place.call(&["status", "objstore"]);
    assert_eq!(table.code, Some(3));
    assert!(table.stdout.contains(&format!("dead (was pid {})", pids[2])), "{}", table.stdout);
    // The others go on, and say so, once the lease of the dead one is over and it is out of their views.
    wait_until("the others are healthy", || {
        let processes = place.status().1[1]["processes"].clone();
        processes[0]["health"] == "healthy" && processes[1]["health"] == "healthy"
    });

    let stopped = place.succeed(&["stop", "objstore"]);
    assert!(stopped.stderr.contains(&format!("c was already dead (was pid {})", pids[2])), "{stopped:#?}");
    place.assert_nothing_left(&pids);
}

#[test]
fn a_server_that_does_not_end_by_itself_is_killed() {
    let place = ManagedPlace::new(3);
    place.succeed(&["start", "objstore"]);
    let pids = place.pids();
    signal(pids[1], Signal::STOP);
    // One that says nothing is not healthy, though it is there.
    let (code, services) = place.status();
    let process = &services[1]["processes"][1];
    assert_eq!((code, &process["health"], &process["pid"]), (3, &json!("unhealthy"), &json!(pids[1])), "{process}");
    let stopped = place.succeed(&["stop", "objstore", "--grace", "500ms"]);
    assert!(stopped.stderr.contains("b did not exit within the grace period and was killed"), "{stopped:#?}");
    place.assert_nothing_left(&pids);
}

#[test]
fn a_number_that_another_process_has_now_is_left_alone() {
    let place = ManagedPlace::new(1);
    place.succeed(&["start", "objstore"]);
    let pid = place.pids()[0];
    let record = place.services().join("objstore.json");
    let text = fs::read_to_string(&record).expect("a record");
    place.succeed(&["stop", "objstore"]);
    // A record of long ago that names this very test.
    let mut old: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(old["processes"][0]["pid"], pid);
    old["processes"][0]["pid"] = json!(std::process::id());
    old["processes"][0]["start_ticks"] = json!(1);
    fs::write(&record, old.to_string()).expect("a file");
    let (code, services) = place.status();
    assert_eq!((code, &services[1]["processes"][0]["health"]), (3, &json!("dead")), "{services}");
    place.succeed(&["stop", "objstore"]);
    place.assert_nothing_left(&[pid]);
}

#[test]
fn a_busy_port_is_named_with_the_process_that_has_it() {
    let place = ManagedPlace::new(3);
    let busy = TcpListener::bind(("127.0.0.1", place.ports[1])).expect("the port");
    let refused = place.call(&["start", "objstore"]);
    assert_eq!(refused.code, Some(1), "{refused:#?}");
    let holder = format!("port {} is in use by process {}", place.ports[1], std::process::id());
    assert!(refused.stderr.contains(&holder) && refused.stderr.contains("hint: stop process"), "{refused:#?}");
    drop(busy);
    place.assert_nothing_left(&[]);
    place.succeed(&["start", "objstore"]);
}

#[test]
fn two_starts_at_once_start_it_once() {
    let place = ManagedPlace::new(3);
    let both = [(); 2].map(|()| place.command(&["start", "objstore", "--json"]).spawn().expect("it starts"));
    let both = both.map(|child| Run::of(&child.wait_with_output().expect("it ends")));
    let mut results: Vec<_> = both
        .iter()
        .map(|done| {
            assert_eq!(done.code, Some(0), "{done:#?}");
            done.json()["services"][0].clone()
        })
        .collect();
    assert_eq!(results[0]["processes"], results[1]["processes"], "both speak of the same processes");
    results.sort_by_key(|result| result["result"].to_string());
    assert_eq!([&results[0]["result"], &results[1]["result"]], ["already_running", "started"]);
}

#[test]
fn a_start_that_fails_stops_what_it_has_started() {
    let mut place = ManagedPlace::new(2);
    // The second server, and it alone, cannot make its store.
    fs::create_dir_all(place.stores().join("test").join("b").join("in the way")).expect("a directory");
    let failed = place.call(&["start", "objstore", "--timeout", "60s"]);
    assert_eq!(failed.code, Some(1), "{failed:#?}");
    assert!(failed.stderr.contains("b exited during startup: exit status"), "{failed:#?}");
    assert!(failed.stderr.contains("its last") && failed.stderr.contains("logs/b.log"), "{failed:#?}");
    assert!(failed.stderr.contains("stopping the new processes"), "{failed:#?}");
    fs::remove_dir_all(place.stores()).expect("it can be removed");
    fs::remove_file(place.services().join("failure-test-b")).expect("the error is kept for the status");
    place.assert_nothing_left(&[]);

    // A value that no configuration allows is refused before anything is started.
    place.set("STAR_CLUSTER__STARS", "0");
    let refused = place.call(&["start", "objstore", "--json"]);
    assert_eq!(refused.code, Some(2), "{refused:#?}");
    let message = refused.json()["error"]["message"].to_string();
    assert!(message.contains("STAR_CLUSTER__STARS") && message.contains("between 1 and 1024"), "{message}");
    place.set("STAR_CLUSTER__STARS", "8");
}

#[test]
fn a_server_that_does_not_answer_yet_is_no_reason_to_lose_objects() {
    let place = ManagedPlace::new(1);
    place.succeed(&["start", "objstore"]);
    let pid = place.pids()[0];
    signal(pid, Signal::STOP);
    let failed = place.call(&["start", "objstore", "--timeout", "1s"]);
    signal(pid, Signal::CONT);
    assert_eq!(failed.code, Some(1), "{failed:#?}");
    assert!(failed.stderr.contains("wait longer") && !failed.stderr.contains("--lose-objects"), "{failed:#?}");
}

#[test]
fn an_interrupted_start_leaves_nothing() {
    let mut place = ManagedPlace::new(2);
    // A server of another machine, for which those of this one wait. Networks discard what is sent to its address.
    let servers = format!(
        r#"[{{name="a",addr="{}"}},{{name="b",addr="{}"}},{{name="far",addr="[100::1]:7000"}}]"#,
        place.addr(0),
        place.addr(1)
    );
    place.set("STAR_CLUSTER__SERVERS", &servers);
    let start = place.command(&["start", "objstore"]).spawn().expect("it starts");
    wait_until("both servers run", || {
        let processes = place.status().1[1]["processes"].clone();
        processes.as_array().is_some_and(|processes| {
            processes.len() == 2 && processes.iter().all(|process| process["health"] == "unhealthy")
        })
    });
    let pids = place.pids();
    signal(start.id(), Signal::INT);
    let done = Run::of(&start.wait_with_output().expect("it ends"));
    assert_eq!(done.code, Some(130), "{done:#?}");
    place.assert_nothing_left(&pids);
}

#[test]
fn a_start_adds_to_the_log_of_the_last_one() {
    let place = ManagedPlace::new(1);
    let log = place.services().join("logs/a.log");
    place.succeed(&["start", "objstore"]);
    place.succeed(&["stop", "objstore"]);
    let first = fs::read_to_string(&log).expect("a log");
    place.succeed(&["start", "objstore"]);
    let both = fs::read_to_string(&log).expect("a log");
    assert!(both.starts_with(&first) && both.len() > first.len(), "{first}\n---\n{both}");
    place.succeed(&["stop", "objstore"]);

    // Of a log that is full, the next start makes an old one; an error shows only lines of its own process.
    let full = fs::OpenOptions::new().write(true).open(&log).expect("a log");
    full.set_len(FILE_BYTES_MAX).expect("it grows");
    let busy = place.services().join("control/test/a");
    fs::remove_dir_all(&busy).expect("the control plane's part");
    fs::write(&busy, "in the way").expect("a file");
    let failed = place.call(&["start", "objstore"]);
    assert!(failed.code == Some(1) && failed.stderr.contains("a exited during startup"), "{failed:#?}");
    assert_eq!(fs::metadata(place.services().join("logs/a.log.1")).expect("an old log").len(), FILE_BYTES_MAX);
    let shown = place.call(&["start", "objstore"]).stderr;
    let lines = fs::read_to_string(&log).expect("a log").lines().count();
    assert_eq!(2 * shown.lines().filter(|line| line.starts_with("  | ")).count(), lines, "{shown}");
}

#[test]
fn servers_with_objects_get_the_control_plane_that_knows_them_embedded_or_on_redis() {
    let place = ManagedPlace::new(2);
    place.succeed(&["start", "all"]);
    assert_serves(&place, "precious");
    place.succeed(&["stop", "all"]);
    let journals = || files(&place.services().join("journal"));
    let kept = journals();
    assert!(!kept.is_empty());

    // Its data are elsewhere, as if another program had run it.
    let (data, away) = (place.services().join("redis/appendonlydir"), place.services().join("away"));
    fs::rename(&data, &away).expect("the data of Redis");
    let refused = place.call(&["start", "objstore"]);
    assert!(
        refused.code == Some(1) && refused.stderr.contains("start it: service_manager start redis"),
        "{refused:#?}"
    );
    assert_eq!(journals(), kept, "a start that is refused leaves the journals alone");
    fs::rename(&away, &data).expect("the data of Redis");

    // Somebody forgot Redis.
    let started = place.succeed(&["start", "objstore"]);
    assert!(started.stderr.contains("starting redis first"), "{started:#?}");
    assert!(
        started.stdout.contains("redis: ready after") && started.stdout.contains("ready on the redis control plane")
    );
    let read = Wire::connect(&place.addr(0)).ask(&json!({"type": "GET", "key": "k"}));
    assert_eq!(read["value"], "precious", "{read}");
}

#[test]
fn status_warns_when_the_file_of_a_store_was_removed() {
    let place = ManagedPlace::new(1);
    place.succeed(&["start", "objstore"]);
    assert!(place.status().1[1]["processes"][0].get("warning").is_none());
    fs::remove_file(place.stores().join("test/a")).expect("its store");
    let (code, services) = place.status();
    let warning = services[1]["processes"][0]["warning"].as_str().expect("a warning");
    assert!(code == 0 && warning.contains("stores/test/a, has been removed"), "{warning}");
    assert!(place.succeed(&["status"]).stdout.contains(warning));
}

/// A deploy script holds a lock while it starts the services, and another program reads what it prints.
#[test]
fn services_keep_nothing_open_of_their_caller() {
    let place = ManagedPlace::new(1);
    let lock = place.config().with_file_name("lock");
    let manager = place.command(&["start", "objstore"]);
    let mut words = vec![manager.get_program().to_owned()];
    words.extend(manager.get_args().map(ToOwned::to_owned));
    // Descriptor 9 is the lock, 8 the pipe.
    let script = r#"exec 8>&1 9>"$0"; flock -n 9 || exit 5; "$@" > /dev/null"#;
    let output = std::process::Command::new("sh").args(["-c", script]).arg(&lock).args(words).output();
    let output = output.expect("sh can be started: the pipe is closed when it ends");
    assert!(output.status.success(), "{output:?}");
    let lock = fs::File::open(&lock).expect("a file");
    assert!(lock.try_lock().is_ok(), "a server has the lock");
}

#[test]
fn a_record_that_a_power_failure_emptied_is_no_obstacle() {
    let place = ManagedPlace::new(1);
    place.succeed(&["start", "objstore"]);
    signal(place.pids()[0], Signal::KILL);
    for left in ["", "\0\0\0\0"] {
        fs::write(place.services().join("objstore.json"), left).expect("a file");
        assert_eq!(place.status().1[1]["state"], "stopped");
        place.succeed(&["start", "objstore"]);
        signal(place.pids()[0], Signal::KILL);
    }
}

#[test]
fn what_runs_is_found_from_any_directory() {
    let place = ManagedPlace::new(1);
    place.succeed(&["start", "objstore"]);
    let mut status = Command::new(env!("CARGO_BIN_EXE_service_manager"));
    status.env_remove("STAR_CONFIG").env("TEST_STAR_SYSTEM_CONFIG", "");
    let status = Run::of(&status.arg("status").current_dir("/").output().expect("it can be started"));
    // Other tests have services as well: then it asks which ones are meant.
    let config = place.config().display().to_string();
    let only_ones = status.stderr.contains(&format!("using the services of {config}"));
    let several =
        status.stderr.contains("services of several configurations are running: ") && status.stderr.contains(&config);
    assert!(if only_ones { status.stdout.contains("healthy") } else { several }, "{status:#?}");
}
