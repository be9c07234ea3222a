//! A set of servers: who they are, who may send to whom, and starting, connecting and stopping them together.

mod manager;
mod topology;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

pub use self::{
    manager::{ClusterError, ClusterManager, Running},
    topology::{Topology, TopologyError},
};
use serde::{Deserialize, Serialize};

/// A server as its cluster knows it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerInfo {
    /// Its name, unique in the cluster.
    pub name: String,
    /// Where it listens: `host:port`.
    pub addr: String,
}

impl ServerInfo {
    /// A server of this name at this address.
    pub fn new(name: impl Into<String>, addr: impl Into<String>) -> Self {
        Self { name: name.into(), addr: addr.into() }
    }
}

/// Checks the name of a server or cluster. Names stand in paths, environment variables and commands, so they are kept simple.
pub fn check_name(name: &str) -> Result<(), String> {
    const NAME_BYTES_MAX: usize = 64;
    let plain = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '_';
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(plain) {
        return Err(format!("the name {name:?} is not 1 to {NAME_BYTES_MAX} letters a-z, A-Z, digits, - or _"));
    }
    Ok(())
}

/// Returns the next step for a user who reaches no server at `addrs`, which are separated by `", "`.
pub fn connect_hint(addrs: &str) -> &'static str {
    let is_default = |addr: &str| matches!(addr.strip_prefix("127.0.0.1:700"), Some("0" | "1" | "2" | "3" | "4"));
    if addrs.split(", ").any(|addr| addr.contains('/') || check_addr(addr).is_err()) {
        "An address must be host:port, such as 10.0.0.1:7000"
    } else if addrs.split(", ").all(is_default) {
        "Give the address of a running server, or start a local cluster with `star up`"
    } else {
        "Check the address, and that the server is running"
    }
}

pub(crate) fn check_addr(addr: &str) -> Result<(), String> {
    let port = addr.rsplit_once(':').filter(|(host, _)| !host.is_empty()).and_then(|(_, port)| port.parse().ok());
    match port {
        None => Err(format!("the address {addr:?} is not host:port, such as 127.0.0.1:7000")),
        Some(0_u16) => Err(format!("the address {addr:?} has port 0; a server needs a fixed port")),
        Some(_) => Ok(()),
    }
}

// Names of a server's write threads. Each thread acts as a server: the first has the configured name `a`, the others `a.1`, `a.2` …

/// Returns the name of write thread `number` of the server `first`. No configured server can have this name.
pub fn write_thread_name(first: &str, number: usize) -> String {
    format!("{first}.{number}")
}

/// Returns the port of write thread `number`, if the first is at `addr` and the ports are `step` apart. `None` above 65535.
pub fn write_thread_port(addr: &str, number: usize, step: u16) -> Option<u16> {
    let first: u16 = addr.rsplit_once(':')?.1.parse().ok()?;
    first.checked_add(step.checked_mul(number.try_into().ok()?)?)
}

/// Finds the files or directories of a server's further write threads, by thread number. `first` is the path of the first thread's.
pub fn write_thread_paths(first: &Path) -> io::Result<BTreeMap<usize, PathBuf>> {
    let (Some(directory), Some(name)) = (first.parent(), first.file_name().and_then(|name| name.to_str())) else {
        return Ok(BTreeMap::new());
    };
    let entries = match directory.read_dir() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let mut found = BTreeMap::new();
    for entry in entries {
        let path = entry?.path();
        let file = path.file_name().and_then(|file| file.to_str());
        let number = file.and_then(|file| file.rsplit_once('.')?.1.parse::<usize>().ok());
        if let Some(number) = number.filter(|number| *number > 0 && file == Some(&write_thread_name(name, *number))) {
            found.insert(number, path);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::check_name;

    #[test]
    fn write_thread_names_differ_from_other_files_and_from_configured_servers() {
        let directory = tempfile::tempdir().expect("a directory");
        for name in ["a", "a.1", "a.12", "a.0", "a.01", "a.7.tmp", "a.damaged-1", "b.1", "aa.1", "a-1"] {
            std::fs::write(directory.path().join(name), "").expect("a file");
        }
        let found = write_thread_paths(&directory.path().join("a")).expect("a readable directory");
        assert_eq!(found.into_keys().collect::<Vec<_>>(), [1, 12]);
        assert!(check_name(&write_thread_name("a", 1)).is_err());
        assert!(
            write_thread_paths(&directory.path().join("none/a"))
                .expect("a missing directory is not an error")
                .is_empty()
        );
    }
}
