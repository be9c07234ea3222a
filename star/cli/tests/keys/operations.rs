//! The operation of a closed cluster: starts and restarts, key folders, commands, Redis, and where secrets may appear.

mod authority;
mod commands;
mod folder;
mod redis;
mod secrets;
mod starts;

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt,
    path::Path,
};

use serde_json::{Value, json};
use star_test_support::{Run, Wire, wait_until};

use crate::keys::cluster::KeysCluster;

/// Copies file by file and in place, as `cp` does, so a server may see a part of the change.
pub(crate) fn copy_folder(from: &Path, to: &Path) {
    DirBuilder::new().recursive(true).mode(0o700).create(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a key folder") {
        let name = entry.expect("an entry").file_name();
        fs::copy(from.join(&name), to.join(&name)).expect("a copy");
    }
}

#[track_caller]
pub(crate) fn assert_says(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

#[track_caller]
pub(crate) fn assert_fails(run: &Run, why: &str) {
    assert!(matches!(run.code, Some(1 | 2)) && run.stderr.contains(why), "expected a failure with {why:?}: {run:#?}");
}

/// Returns the answer to a STATUS without a key, once the server listens. An open server answers that even without a lease.
fn status_without_key(addr: &str) -> Value {
    let mut answer = None;
    wait_until("the server answers", || {
        answer = Wire::ask_once(addr, &json!({"type": "STATUS"}));
        answer.is_some()
    });
    answer.expect("an answer")
}

#[track_caller]
fn assert_closed(addr: &str) {
    assert_says(&status_without_key(addr).to_string(), "STAR_KEY_FILE");
}

/// Starts a server that must exit with an error, and returns the log of that start.
#[track_caller]
fn failed_start(cluster: &mut KeysCluster, name: &str, args: &[&str]) -> String {
    let before = fs::read_to_string(cluster.path().join(format!("{name}.log"))).map_or(0, |log| log.len());
    cluster.start(name, args);
    wait_until("the server exits", || cluster.process(name).has_exited());
    let code = cluster.wait_for_exit(name).code();
    let log = cluster.log(name).split_off(before);
    assert!(matches!(code, Some(1 | 2)), "{code:?}: {log}");
    log
}

/// Waits until a client with only this key file reads `value` at the key `k`, over a new connection.
#[track_caller]
fn assert_reads(cluster: &KeysCluster, key: &Path, value: &str) {
    wait_until("the key reads", || cluster.run_as(Some(key), &["get", "k", "--transport", "tcp"]).stdout == value);
}
