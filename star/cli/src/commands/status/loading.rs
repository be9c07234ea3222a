//! Finds the servers of this machine that do not answer yet, because they are loading their journals.
//!
//! A server binds its port first, and starts its write threads only after the replay.

use std::{
    fs,
    io::ErrorKind,
    net::{SocketAddr, TcpStream, ToSocketAddrs},
    path::Path,
    time::Duration,
};

use star_admin::status::LOADING;
use star_core::machine;

use crate::status::ClusterStatus;

/// A process with one of these arguments runs a server.
const SERVER_ARGUMENTS: [&str; 3] = ["serve", "add", "--single"];
/// The beginning of a write thread's name.
const WRITE_THREAD: &str = "server-";
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

/// Gives those servers their state.
pub(super) fn mark(cluster: &mut ClusterStatus) {
    for line in &mut cluster.servers {
        // With a note, its address leads to another server, or DNS does not respond.
        let is_unexplained = line.own.is_none() && line.error.is_none() && line.note.is_none();
        if is_unexplained && is_loading(&line.name, &line.addr) {
            line.state = LOADING;
        }
    }
}

fn is_loading(name: &str, addr: &str) -> bool {
    let Some(bound) = addr.to_socket_addrs().into_iter().flatten().find(is_bound_here) else { return false };
    if let Some(holder) = machine::holder(bound.port()) {
        return loading_arguments(&Path::new("/proc").join(holder.pid.to_string())).is_some();
    }
    // The sockets of another user's process are hidden, but its command line is not.
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|process| loading_arguments(&process.path())).flatten().any(|argument| argument == name)
}

/// Returns whether a process of this machine listens at `addr`. A connection times out if its backlog is full.
fn is_bound_here(addr: &SocketAddr) -> bool {
    machine::is_local(&addr.to_string())
        && TcpStream::connect_timeout(addr, CONNECT_TIMEOUT)
            .err()
            .is_none_or(|error| error.kind() == ErrorKind::TimedOut)
}

/// Returns the arguments of a server that has no write thread yet. `process` is its directory in `/proc`.
fn loading_arguments(process: &Path) -> Option<Vec<String>> {
    let is_named =
        |task: &Path, prefix: &str| fs::read(task.join("comm")).is_ok_and(|name| name.starts_with(prefix.as_bytes()));
    if !is_named(process, "star") {
        return None;
    }
    let command_line = fs::read(process.join("cmdline")).ok()?;
    let arguments: Vec<String> = String::from_utf8_lossy(&command_line).split('\0').map(str::to_owned).collect();
    let is_server = arguments.iter().any(|argument| SERVER_ARGUMENTS.contains(&argument.as_str()));
    let has_started =
        fs::read_dir(process.join("task")).ok()?.flatten().any(|task| is_named(&task.path(), WRITE_THREAD));
    (is_server && !has_started).then_some(arguments)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_without_a_write_thread_is_loading() {
        let is_found = |command_line: &str, threads: &[&str]| {
            let process = tempfile::tempdir().unwrap();
            fs::write(process.path().join("comm"), threads[0]).unwrap();
            fs::write(process.path().join("cmdline"), command_line.replace(' ', "\0")).unwrap();
            for (number, name) in threads.iter().enumerate() {
                let task = process.path().join(format!("task/{number}"));
                fs::create_dir_all(&task).unwrap();
                fs::write(task.join("comm"), name).unwrap();
            }
            loading_arguments(process.path()).is_some()
        };
        assert!(is_found("star serve --name a", &["star", "log", "control-a"]));
        assert!(is_found("star s3 --single", &["star"]));
        assert!(!is_found("star serve --name a", &["star", "log", "server-a"]));
        assert!(!is_found("star s3", &["star"]));
        assert!(!is_found("other serve", &["other"]));
    }
}
