//! Waits for the memory of a removed store, which is free only when the last client has unmapped it.

use std::{collections::BTreeSet, fs, io, path::Path, thread, time::Duration};

use star_core::Clock;
use tracing::info;

use super::{new_file::directory_of, opening::is_out_of_space};
use crate::error::OpenError;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest wait while a process is seen to map a removed store. It is below the time after which `star up` gives up.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The wait if none is seen. The processes of other users and containers are invisible.
const UNSEEN_TIMEOUT: Duration = Duration::from_secs(3);

/// The most processes that a message names.
const NAMED_MAX: usize = 8;

/// Repeats `attempt` while it fails for lack of space for the store at `path`. The last error names the processes that hold some.
pub(crate) fn wait_for_release<T>(
    path: &Path,
    mut attempt: impl FnMut() -> Result<T, OpenError>,
) -> Result<T, OpenError> {
    let began = Clock.now();
    let mut last_seen = began;
    let mut logged = None;
    loop {
        let error = match attempt() {
            Err(error) if is_out_of_space(&error) => error,
            result => return result,
        };
        let holders = find_holders(directory_of(path));
        let now = Clock.now();
        if holders.is_some() {
            last_seen = now;
        }
        if now.since(began) >= TIMEOUT || now.since(last_seen) >= UNSEEN_TIMEOUT {
            return Err(name_holders(error, holders));
        }
        if logged.is_none() || holders.is_some() && logged.as_ref() != Some(&holders) {
            let clients = holders.as_deref().unwrap_or("any local clients");
            info!("the store lacks space: waiting for {clients} to unmap the previous store");
            logged = Some(holders);
        }
        thread::park_timeout(POLL_INTERVAL);
    }
}

fn name_holders(error: OpenError, holders: Option<String>) -> OpenError {
    match (error, holders) {
        (OpenError::Io { action, path, source }, Some(holders)) => {
            let why = format!(
                "the previous store is still mapped by {holders}. Drop the objects that are held there, or restart those \
                 processes. Otherwise: {source}"
            );
            OpenError::Io { action, path, source: io::Error::new(source.kind(), why) }
        }
        (error, _) => error,
    }
}

/// Names the visible processes that map a removed file of this directory. Returns `None` if there are none.
fn find_holders(directory: &Path) -> Option<String> {
    let directory = fs::canonicalize(directory).ok()?;
    let is_removed_store = |line: &str| {
        let file = line.strip_suffix(" (deleted)").and_then(|line| line.get(line.find('/')?..)).map(Path::new);
        // A server maps its store before that has a name, so the kernel shows a number.
        file.is_some_and(|file| {
            file.parent() == Some(&directory)
                && file.file_name().is_some_and(|name| !name.as_encoded_bytes().starts_with(b"#"))
        })
    };
    // A process that has ended, or that belongs to another user, is unreadable.
    let processes = fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        let read = |name| fs::read(entry.path().join(name)).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        read("maps").ok()?.lines().find(|line| is_removed_store(line))?;
        Some(format!("process {pid} ({})", read("comm").ok()?.trim()))
    });
    let names: BTreeSet<String> = processes.take(NAMED_MAX).collect();
    (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
}
