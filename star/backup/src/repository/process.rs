//! Recognizes that a run's process has ended, if it ran on this machine. That only saves a prune the wait for a timeout.

use std::fs;

use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
};

/// Returns a name for the processes that see the same pids: those of one boot and one namespace.
fn pid_scope() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), fs::read_link("/proc/self/ns/pid").ok()?.display()))
}

pub(super) fn current() -> Option<(String, u32)> {
    Some((pid_scope()?, std::process::id()))
}

pub(super) fn has_ended((scope, pid): &(String, u32)) -> bool {
    let pid = i32::try_from(*pid).ok().and_then(Pid::from_raw);
    pid_scope().as_ref() == Some(scope) && pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}
