//! Readers whose clock a time namespace has shifted, as in some containers: they answer while the server's lease runs, and not later.

use std::{path::Path, process::Command, time::Duration};

use star_core::{Clock, Key, Time, store::prelude::*};
use star_objstore::{Answer, MappedStore, Reader, Reason};
use star_test_support::child_args;

use crate::common::{allow, options, set};

/// Child process: what a process in a container does.
#[test]
#[ignore = "child process"]
fn a_shifted_reader() {
    let path = std::env::var_os("STAR_TEST_STORE").expect("the parent test sets this variable");
    let answer = Reader::open(Path::new(&path)).expect("a store").get(&Key::new("key"), &mut Vec::new());
    println!("\nRESULT {answer:?}");
}

/// Returns the answer of a reader whose clock is `ahead` seconds ahead.
fn read(path: &Path, ahead: i64) -> String {
    let output = Command::new("unshare")
        .args(["--time", "--boottime", &ahead.to_string(), "--fork"])
        .arg(std::env::current_exe().unwrap())
        .args(child_args("time_namespace::a_shifted_reader"))
        .env("STAR_TEST_STORE", path)
        .output()
        .expect("this test needs unshare");
    let text = String::from_utf8_lossy(&output.stdout);
    let result = text.lines().find_map(|line| line.strip_prefix("RESULT "));
    result
        .unwrap_or_else(|| panic!("the reader failed, or this user cannot create a time namespace: {output:?}"))
        .to_owned()
}

#[test]
fn a_lease_means_the_same_to_readers_in_a_time_namespace() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let mut store = MappedStore::create(&options(&path, 1 << 20)).unwrap();
    assert!(set(&mut store, &Key::new("key"), 1, b"value"));
    allow(&mut store);
    let minute = Duration::from_secs(60);
    for (lease, is_found) in [(Clock.now() + minute, true), (Time(Clock.now().0 - 1), false)] {
        store.set_lease(lease);
        for ahead in [0, -100, 100] {
            let answer = read(&path, ahead);
            let no_lease = format!("{:?}", Answer::Ask(Reason::NoLease));
            let is_right = if is_found { answer.starts_with("Found") } else { answer == no_lease };
            assert!(is_right, "{ahead} s ahead: {answer}");
        }
    }
}
