//! Schedules the release of free memory in a store of automatic size. `DESIGN/memory.md` explains why readers are safe.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    thread::{self, JoinHandle},
    time::Duration,
};

use star_core::{Time, planted::is_planted};

use super::{BlockTracker, Table};

/// The time between a withdrawal and its release. A reader that runs has finished any copy of a freed block long before.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The free space that is never withdrawn. It exceeds what the store reserves ahead.
const KEPT_BYTES: u64 = 14 << 20;

/// The most that one turn releases. The server's thread waits meanwhile.
const STEP_BYTES: u64 = 16 << 20;

#[derive(Debug)]
pub(super) enum Release {
    /// The store has just been opened. Readers may still copy blocks of the previous incarnation.
    Unscheduled,
    /// The grace period ends at this time.
    Waiting(Time),
    /// The thread returns whether a reader is suspended.
    CheckingReaders(JoinHandle<bool>),
    Releasing,
}

impl Release {
    #[inline]
    pub(super) fn is_due(&self, now: Time) -> bool {
        match self {
            Self::Waiting(until) => now >= *until,
            Self::CheckingReaders(check) => check.is_finished(),
            Self::Unscheduled | Self::Releasing => true,
        }
    }

    /// Does the step that is due, and returns the state after it.
    #[cold]
    pub(super) fn advance(self, table: &mut Table, tracker: &mut impl BlockTracker, now: Time) -> Self {
        let wait = Self::Waiting(now + GRACE_PERIOD);
        match self {
            Self::Unscheduled => wait,
            Self::Waiting(_) if table.allocator.has_unreleased() => {
                check_readers(&table.file).map_or(wait, Self::CheckingReaders)
            }
            Self::CheckingReaders(check) => {
                if check.join().unwrap_or(true) && !is_planted("release-under-stopped-reader") {
                    wait
                } else {
                    Self::Releasing
                }
            }
            Self::Releasing if table.allocator.has_unreleased() => {
                let area_at = table.geometry.area_at;
                let pinned =
                    table.limbo.pinned(&table.memory).range(area_at..).map(|at| (at - area_at) as u64).collect();
                table.allocator.release(STEP_BYTES, &pinned);
                self
            }
            Self::Waiting(_) | Self::Releasing => {
                table.release_pinned(tracker);
                table.allocator.withdraw(KEPT_BYTES);
                wait
            }
        }
    }
}

/// Starts a thread that looks for suspended processes that have mapped the file. One of them may be in the middle of a copy.
fn check_readers(file: &File) -> Option<JoinHandle<bool>> {
    let metadata = file.metadata().ok()?;
    // Some file systems show another device in `maps` than in `stat`.
    let inode = metadata.ino().to_string();
    let maps_file = move |line: &str| {
        line.split(' ').nth(4) == Some(&inode) && line.split(' ').nth(1).is_some_and(|mode| mode.ends_with('s'))
    };
    // The mappings of other users are not readable.
    let is_open_to_others = metadata.mode() & 0o077 != 0;
    let check = move || {
        let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
        processes.any(|process| {
            let read = |name| fs::read(process.join(name)).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            read("stat").is_ok_and(|stat| is_suspended(&stat, &read("wchan").unwrap_or_default()))
                && read("maps").map_or(is_open_to_others, |maps| maps.lines().any(&maps_file))
        })
    };
    thread::Builder::new().name("reader-check".into()).spawn(check).ok()
}

/// Returns whether a process is stopped by a signal or a debugger, or is in a frozen cgroup.
fn is_suspended(stat: &str, wait_channel: &str) -> bool {
    let is_stopped = stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with(['T', 't']));
    is_stopped || ["freezer", "refrigerator"].iter().any(|name| wait_channel.contains(name))
}
