//! The runs of a repository, and what their files say about them.

use std::{collections::BTreeMap, fs, time::Duration};

use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
};
use star_core::Clock;

use super::{
    RepositoryError, Result, RunId,
    format::{Header, RunRecord},
    names::RunFile,
};

/// A run that has written no file for this long counts as killed. No data depends on that being true.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(600);
pub(super) const END_FILES: [RunFile; 2] = [RunFile::End(1), RunFile::End(2)];

/// The files that a run has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RunFiles {
    /// In ascending order.
    pub(super) files: Vec<RunFile>,
    pub(super) last_write_ms: u64,
    /// Whether it has finished, and has lost both copies of its record.
    /// [`Repository::files_of_run`](super::Repository::files_of_run) does not set this.
    pub(super) is_lost: bool,
}

pub(super) type Listing = BTreeMap<RunId, RunFiles>;

impl RunFiles {
    pub(super) fn has(&self, file: RunFile) -> bool {
        self.files.binary_search(&file).is_ok()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.is_lost || END_FILES.into_iter().any(|file| self.has(file))
    }

    pub(super) fn has_checkpoint(&self) -> bool {
        self.files.iter().any(|file| matches!(file, RunFile::Checkpoint(_)))
    }

    pub(super) fn key(&self) -> Option<u32> {
        self.files.iter().find_map(|file| if let RunFile::Key(digest) = file { Some(*digest) } else { None })
    }

    /// Returns whether it has begun, and no file shows how it has ended. It runs, was killed, or has lost those files.
    pub(super) fn lacks_outcome(&self) -> bool {
        self.has(RunFile::Begin) && !self.has_outcome()
    }

    pub(super) fn has_outcome(&self) -> bool {
        self.has_ended() || self.has(RunFile::Cancel)
    }

    /// Returns whether a prune may have removed its blobs. The second copy of the record shows that the first preceded every cancel.
    pub(super) fn is_cancelled(&self) -> bool {
        self.has(RunFile::Cancel) && !END_FILES.into_iter().all(|file| self.has(file))
    }

    /// Returns whether a backup may use the packs that this run has written. A prune then keeps them whole.
    pub(super) fn is_resumable(&self) -> bool {
        self.has(RunFile::Begin) && !self.has_ended()
    }

    pub(super) fn has_written_within(&self, duration: Duration) -> bool {
        u128::from(Clock.unix_ms().saturating_sub(self.last_write_ms)) < duration.as_millis()
    }
}

/// What has become of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunState {
    /// It has every selected object, and no damage is known.
    Complete,
    /// It could not read some objects, or a prune may have removed some while it was stopped.
    Incomplete,
    /// A pack that it needs is missing or damaged.
    Damaged,
    /// Both copies of its record are missing or damaged.
    Unreadable,
    /// It is in progress.
    Running,
    /// It has stopped early. The next backup resumes it.
    Interrupted,
}

/// A run of a repository.
#[derive(Clone, Debug)]
pub struct Run {
    /// Its name.
    pub id: RunId,
    /// What has become of it.
    pub state: RunState,
    /// `None` if it is damaged.
    pub header: Option<Header>,
    /// Its result, if it can be restored. From [`Repository::runs`](super::Repository::runs), it lacks the manifest.
    pub record: Option<RunRecord>,
    /// See [`RunFile::Key`].
    pub(super) key: Option<u32>,
}

/// Returns whether a run will probably write another file.
pub(super) fn is_running(files: &RunFiles, header: Option<&Header>, abandoned_after: Duration) -> bool {
    files.has(RunFile::Begin)
        && !files.has(RunFile::Cancel)
        && !files.has(END_FILES[1])
        && !files.is_lost
        && files.has_written_within(abandoned_after)
        && !header.and_then(|header| header.process.as_ref()).is_some_and(has_process_ended)
}

pub(super) fn find_named(runs: impl Iterator<Item = RunId>, name: &str) -> Result<RunId> {
    match runs.filter(|id| id.is_named(name)).collect::<Vec<_>>()[..] {
        [] => Err(RepositoryError::NoSuchRun(format!("{name:?}"))),
        [id] => Ok(id),
        [one, other, ..] => Err(RepositoryError::UnclearRun(format!("{name} is the number of both {one} and {other}"))),
    }
}

/// Returns a name for the processes that see the same pids: those of one boot and one namespace.
fn pid_scope() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), fs::read_link("/proc/self/ns/pid").ok()?.display()))
}

pub(super) fn current_process() -> Option<(String, u32)> {
    Some((pid_scope()?, std::process::id()))
}

/// Recognizes that a run's process has ended, if it ran on this machine. That only saves a prune the wait for a timeout.
fn has_process_ended((scope, pid): &(String, u32)) -> bool {
    let pid = i32::try_from(*pid).ok().and_then(Pid::from_raw);
    pid_scope().as_ref() == Some(scope) && pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}
