//! The operation of a closed cluster: starts and restarts, key folders, commands, Redis, and where secrets may appear.

mod authority;
mod commands;
mod folder;
mod redis;
mod secrets;
mod starts;

use std::{
    fs::{self, DirBuilder},
    io::{self, Read, Write},
    net::TcpStream,
    os::unix::fs::DirBuilderExt,
    path::Path,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    keys::cluster::Cluster,
    support::{Run, wait_until},
};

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
    let ask = || {
        let (mut stream, request) = (TcpStream::connect(addr)?, json!({"type": "STATUS"}).to_string());
        stream.set_read_timeout(Some(Duration::from_mins(1)))?;
        stream.write_all(&[&(request.len() as u64).to_be_bytes(), request.as_bytes()].concat())?;
        let mut length = [0; 8];
        stream.read_exact(&mut length)?;
        let mut answer = vec![0; u64::from_be_bytes(length) as usize];
        stream.read_exact(&mut answer)?;
        io::Result::Ok(serde_json::from_slice(&answer)?)
    };
    let mut answer = None;
    wait_until("the server answers", || answer.insert(ask()).is_ok());
    answer.and_then(Result::ok).expect("an answer")
}

#[track_caller]
fn assert_closed(addr: &str) {
    assert_says(&status_without_key(addr).to_string(), "STAR_KEY_FILE");
}

/// Starts a server that must exit with an error, and returns the log of that start.
#[track_caller]
fn failed_start(cluster: &mut Cluster, name: &str, args: &[&str]) -> String {
    let before = fs::read_to_string(cluster.path().join(format!("{name}.log"))).map_or(0, |log| log.len());
    cluster.start(name, args);
    wait_until("the server exits", || cluster.process(name).try_wait().expect("a child").is_some());
    let (code, log) = (cluster.process(name).wait().expect("a child").code(), cluster.log(name).split_off(before));
    cluster.kill(name);
    assert!(matches!(code, Some(1 | 2)), "{code:?}: {log}");
    log
}

/// Waits until a client with only this key file reads `value` at the key `k`, over a new connection.
#[track_caller]
fn assert_reads(cluster: &Cluster, key: &Path, value: &str) {
    wait_until("the key reads", || cluster.run_as(Some(key), &["get", "k", "--transport", "tcp"]).stdout == value);
}
