//! Tests that fail in their first run only, each in another way. `test_reruns.py` runs them as the gate would.
#![allow(clippy::disallowed_methods, reason = "these tests hang and start threads")]

use std::{env, fs, io::Write, path::Path, process::Command, thread};

use star_test_support::{Place, Process, is_running, wait_until};

/// Counts a run in the directory `TEST_STAR_RUNS`, and returns whether it is the test's first.
fn is_first_run(name: &str) -> bool {
    let path = Path::new(&env::var("TEST_STAR_RUNS").expect("a directory")).join(name);
    let is_first = !path.exists();
    writeln!(fs::File::options().create(true).append(true).open(path).expect("a file"), "run").expect("written");
    is_first
}

#[test]
#[ignore = "child process"]
fn is_slow_once() {
    let is_slow = is_first_run("is_slow_once");
    wait_until("the machine is fast", || !is_slow);
}

#[test]
#[ignore = "child process"]
fn is_slow_in_a_thread_once() {
    let is_slow = is_first_run("is_slow_in_a_thread_once");
    let wait = move || wait_until("the machine is fast", || !is_slow);
    thread::scope(|scope| {
        scope.spawn(|| thread::spawn(wait).join().expect("the thread ends"));
    });
}

#[test]
#[ignore = "child process"]
fn hangs_once() {
    let _place = Place::empty();
    let hangs = is_first_run("hangs_once");
    while std::hint::black_box(hangs) {
        thread::park();
    }
}

#[test]
#[ignore = "child process"]
fn is_always_slow() {
    is_first_run("is_always_slow");
    wait_until("the machine is fast", || false);
}

#[test]
#[ignore = "child process"]
fn reads_a_wrong_value_once() {
    let value = if is_first_run("reads_a_wrong_value_once") { "NOT_FOUND" } else { "value" };
    assert_eq!(value, "value");
}

#[test]
#[ignore = "child process"]
fn waits_for_a_crashed_server_once() {
    let crashes = is_first_run("waits_for_a_crashed_server_once");
    let server = Process::spawn(Command::new("sh").args(["-c", if crashes { "exit 101" } else { "true" }]));
    while is_running(server.id()) {
        star_test_support::pause();
    }
    wait_until("the server answers", || !crashes);
}

#[test]
#[ignore = "child process"]
fn waits_after_a_logged_panic_once() {
    let panics = is_first_run("waits_after_a_logged_panic_once");
    let place = Place::empty();
    // The panic is far from the end of the log, which a failed test prints.
    let log = format!("thread 'server-a' panicked at src/lib.rs:1:1:\n{}", "restarted\n".repeat(100));
    fs::write(place.path().join("a.log"), if panics { &log } else { "" }).expect("a file");
    wait_until("the server answers", || !panics);
}

#[test]
#[ignore = "child process"]
fn waits_for_a_failed_thread_once() {
    let fails = is_first_run("waits_for_a_failed_thread_once");
    let is_done = thread::spawn(move || assert!(!fails, "a wrong value")).join().is_ok();
    wait_until("the thread is done", || is_done);
}

#[test]
#[ignore = "child process"]
fn waits_after_a_collected_failure_once() {
    let fails = is_first_run("waits_after_a_collected_failure_once");
    let mut server = Process::spawn(Command::new("sh").args(["-c", if fails { "exit 1" } else { "true" }]));
    while !server.has_exited() {
        star_test_support::pause();
    }
    wait_until("the server answers", || !fails);
}

#[test]
#[ignore = "child process"]
fn polls_with_a_crashing_client_once() {
    let crashes = is_first_run("polls_with_a_crashing_client_once");
    let place = Place::empty();
    let script = if crashes { "ulimit -c 0; sh -c 'kill -ABRT $$'; true" } else { "echo value" };
    wait_until("the client reads the value", || place.shell(script).contains("value"));
}
