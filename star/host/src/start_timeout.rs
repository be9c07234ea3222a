//! The timeout of a program that waits for servers to start. It expires after a time without progress, however long the start takes.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use star_core::{
    Time, logger,
    status::LOADING_JOURNAL,
    status::{Readiness, ServerStatus},
};

/// A process has made progress once it has touched this many new pages. One that only waits touches a few now and then.
const PAGE_FAULTS_MIN: u64 = 64;

/// Tracks the progress of servers that start.
#[derive(Debug, Default)]
pub struct StartTimeout {
    timeout: Duration,
    last_progress: Time,
    /// The highest value of each measure, by server. So a state that only comes and goes is no progress.
    highest: BTreeMap<String, [u64; 5]>,
    /// The page faults of each process at its last progress.
    page_faults: BTreeMap<u32, u64>,
    /// The last line of progress in each log.
    lines: BTreeMap<PathBuf, String>,
}

impl StartTimeout {
    /// Returns a timeout that begins `now`.
    pub fn new(now: Time, timeout: Duration) -> Self {
        Self { timeout, last_progress: now, ..Self::default() }
    }

    /// Records a server's status. Progress is a first answer, a later stage, a further star, or more data while the server joins.
    pub fn record_status(&mut self, now: Time, status: &ServerStatus) {
        let stage = match status.readiness() {
            Readiness::Starting { .. } => 1,
            Readiness::NoLease => 2,
            Readiness::Joining { .. } => 3,
            Readiness::Ready { .. } => 4,
        };
        let counters = &status.counters;
        let measures = [
            stage,
            status.stars.iter().filter(|star| star.serving).count() as u64,
            counters.objects_taken.saturating_add(counters.objects_kept),
            counters.logs_repaired.saturating_add(counters.resumed),
            // The clients of a ready server fill its store, too.
            if stage == 3 { status.store.used_bytes } else { 0 },
        ];
        for (highest, measure) in self.highest.entry(status.name.clone()).or_default().iter_mut().zip(measures) {
            if measure > *highest {
                *highest = measure;
                self.last_progress = now;
            }
        }
    }

    /// Records the work of a process that does not answer yet.
    ///
    /// A server's main thread reads and replays its journal, and so keeps touching new pages. One that waits or spins does not.
    pub fn record_process(&mut self, now: Time, pid: u32) {
        let Some(faults) = main_thread_page_faults(pid) else { return };
        let before = self.page_faults.entry(pid).or_default();
        if faults >= *before + PAGE_FAULTS_MIN {
            *before = faults;
            self.last_progress = now;
        }
    }

    /// Records the log of a server that does not answer yet. A replay into a full store touches no new pages, but logs its progress.
    pub fn record_log(&mut self, now: Time, log: &Path) {
        let lines = logger::last_lines(log, 0, usize::MAX);
        let Some(line) = lines.into_iter().rfind(|line| line.contains(LOADING_JOURNAL)) else { return };
        if self.lines.get(log) != Some(&line) {
            self.lines.insert(log.to_owned(), line);
            self.last_progress = now;
        }
    }

    /// Returns whether the timeout has passed since the last progress.
    pub fn has_expired(&self, now: Time) -> bool {
        now.since(self.last_progress) >= self.timeout
    }
}

/// Returns the sum of the minor and major page faults.
fn main_thread_page_faults(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/task/{pid}/stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    [7, 9].into_iter().map(|index| fields.get(index)?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        process::{Command, Stdio},
    };

    use star_core::status::StarStatus;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn a_server_may_copy_objects_for_any_time() {
        let mut timeout = StartTimeout::new(at(0), TIMEOUT);
        let mut status = ServerStatus::default();
        for step in 1..=100 {
            assert!(!timeout.has_expired(at(29 * step)));
            status.counters.objects_taken += 1;
            timeout.record_status(at(29 * step), &status);
        }
        timeout.record_status(at(2_929), &status);
        assert!(timeout.has_expired(at(2_930)));
    }

    #[test]
    fn a_process_makes_progress_only_while_it_touches_pages() {
        // After each fork, the shell must copy the pages that it writes.
        let script = "while read line; do for i in $(seq 200); do (:); done; echo; done";
        let mut shell =
            Command::new("sh").args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut timeout = StartTimeout::new(at(0), TIMEOUT);
        for step in 1..=3 {
            assert!(!timeout.has_expired(at(29 * step)));
            writeln!(shell.stdin.as_mut().unwrap()).unwrap();
            shell.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            timeout.record_process(at(29 * step), shell.id());
        }
        timeout.record_process(at(100), shell.id());
        assert!(timeout.has_expired(at(117)));
        shell.wait().unwrap();
    }

    #[test]
    fn only_new_lines_of_progress_count_in_a_log() {
        let mut log = tempfile::NamedTempFile::new().unwrap();
        let mut timeout = StartTimeout::new(at(0), TIMEOUT);
        for step in 1..=300 {
            assert!(!timeout.has_expired(at(29 * step)));
            writeln!(log, "INFO {LOADING_JOURNAL} replaying the log, {step} of 300 bytes").unwrap();
            timeout.record_log(at(29 * step), log.path());
        }
        writeln!(log, "WARN something else").unwrap();
        timeout.record_log(at(8_729), log.path());
        assert!(timeout.has_expired(at(8_730)));
    }

    #[test]
    fn a_star_that_comes_and_goes_is_no_progress() {
        let mut timeout = StartTimeout::new(at(0), TIMEOUT);
        for second in 0..30 {
            let stars = vec![StarStatus { serving: second % 2 == 0, ..StarStatus::default() }];
            timeout.record_status(at(second), &ServerStatus { stars, ..ServerStatus::default() });
        }
        assert!(timeout.has_expired(at(30)));
    }
}
