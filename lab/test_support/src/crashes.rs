//! Finds the crashes among a test's processes. A crash often shows only as a wait that never ends, and must not count as a slow machine.

use std::{
    fs,
    os::unix::process::ExitStatusExt,
    path::Path,
    process::{self, ExitStatus},
};

use rustix::process::{Signal, getpid, set_child_subreaper};

use crate::place;

/// What the log of a crashed server has, or that of the program that started it.
const LOGGED_CRASHES: [&str; 3] = ["panicked", "internal error", " exited ("];

/// The signals of a process that has crashed.
const CRASH_SIGNALS: [Signal; 4] = [Signal::ABORT, Signal::BUS, Signal::ILL, Signal::SEGV];

/// The exit code of a Rust program that has panicked.
const PANIC_CODE: i32 = 101;

/// Prints a crash at once, where a later search would not find it. Only a failed test shows that output.
pub(crate) fn report(what: &str) {
    eprintln!("\ncrashed: {what}");
}

/// Returns whether a process has crashed, or the last command of a shell.
pub(crate) fn is_crash(status: ExitStatus) -> bool {
    let signal = status.signal().or(status.code().map(|code| code - 128));
    status.code() == Some(PANIC_CODE) || CRASH_SIGNALS.iter().any(|crash| Some(crash.as_raw()) == signal)
}

/// Makes this process the parent of daemons that it starts, so that their exit status stays readable.
pub(crate) fn adopt_orphans() {
    set_child_subreaper(Some(getpid())).expect("Linux has subreapers");
}

/// Describes each child process that has failed without the test collecting its status, and each log that reports a crash.
pub(crate) fn find() -> Vec<String> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut crashes: Vec<String> = processes.filter_map(|entry| failed_child(&entry.path())).collect();
    place::all_directories().iter().for_each(|directory| search_logs(directory, &mut crashes));
    crashes
}

fn failed_child(process: &Path) -> Option<String> {
    let stat = fs::read_to_string(process.join("stat")).ok()?;
    let (name, rest) = stat.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let status = ExitStatus::from_raw(fields.get(49)?.parse().ok()?);
    let has_failed = fields[0] == "Z" && fields[1] == process::id().to_string() && !status.success();
    has_failed.then(|| format!("process {name}) ended with {status}"))
}

fn search_logs(directory: &Path, crashes: &mut Vec<String>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            search_logs(&path, crashes);
        } else if path.extension().is_some_and(|extension| extension == "log") && path.is_file() {
            let bytes = fs::read(&path).unwrap_or_default();
            let log = String::from_utf8_lossy(&bytes);
            let line = log.lines().find(|line| LOGGED_CRASHES.iter().any(|words| line.contains(words)));
            crashes.extend(line.map(|line| format!("{}: {line:.300}", path.display())));
        }
    }
}
