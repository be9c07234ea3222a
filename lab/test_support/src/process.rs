//! Child processes that do not outlive a test, and signals.

use std::{
    borrow::BorrowMut,
    ops::{Deref, DerefMut},
    process::{Child, Command, ExitStatus},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{crashes, times::test_duration};

/// A child process that is killed when this is dropped.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts a command.
    #[track_caller]
    pub fn spawn(mut command: impl BorrowMut<Command>) -> Self {
        test_duration();
        let command = command.borrow_mut();
        match command.spawn() {
            Ok(child) => Self(child),
            Err(error) => panic!("cannot start {}, which this test needs: {error}", command.get_program().display()),
        }
    }

    /// Sends a signal.
    #[track_caller]
    pub fn signal(&self, which: Signal) {
        signal(self.0.id(), which);
    }

    /// Sends a signal, closes stdin, and waits for the exit. Returns the exit code, or `None` if a signal ended the process.
    #[track_caller]
    pub fn stop(&mut self, which: Signal) -> Option<i32> {
        self.signal(which);
        self.0.wait().expect("a child process").code()
    }

    /// Kills the process unless it has exited, and waits for its exit.
    pub fn kill(&mut self) {
        let earlier = self.0.try_wait().ok().flatten();
        let _ = self.0.kill();
        let _ = self.0.wait();
        self.report_failure(earlier);
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        let status = self.0.try_wait().expect("a child process");
        self.report_failure(status);
        status.is_some()
    }

    /// Keeps a test from running again after this process has crashed or exited with an error, also if the test expects that.
    fn report_failure(&self, status: Option<ExitStatus>) {
        if let Some(status) = status.filter(|status| status.code() > Some(0) || crashes::is_crash(*status)) {
            crashes::report(&format!("process {} ended with {status}", self.0.id()));
        }
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Sends a signal to a process, which must exist.
#[track_caller]
pub fn signal(pid: u32, which: Signal) {
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw).expect("a pid");
    if let Err(error) = kill_process(process, which) {
        panic!("cannot send {which:?} to process {pid}: {error}");
    }
}

/// Returns whether a process has a thread that has not ended. Its first thread is a zombie before the others have.
pub fn is_running(pid: impl Into<u64>) -> bool {
    let Ok(stat) = std::fs::read_to_string(format!("/proc/{}/stat", pid.into())) else { return false };
    let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
    let is_zombie = matches!(fields.first(), Some(&("Z" | "X")));
    let has_other_threads = !matches!(fields.get(17), Some(&("0" | "1")));
    !is_zombie || has_other_threads
}
