//! Records that this server's clock is ahead of the cluster's time. After a restart, no peer may be left to show that.

use std::{
    fs, io,
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
    time::Duration,
};

use star_core::{Clock, Time, durable_file, store::Journal};
use tracing::warn;

use super::Node;

const REWRITE_INTERVAL: Duration = Duration::from_mins(1);

/// The file `clock-ahead` in the journal's directory, with the clock's last reading and its lead. It exists only while that is wrong.
#[derive(Debug)]
pub(super) struct LeadFile {
    path: PathBuf,
    /// When the file is written again; `None` if it does not exist.
    rewrite_at: Option<Time>,
    /// The thread of the latest change.
    writer: Option<JoinHandle<()>>,
}

impl LeadFile {
    /// Passes the recorded lead to `node`. Returns `None` without a journal.
    pub(super) fn open(now: Time, node: &mut Node) -> Option<Self> {
        let directory = node.store().storage().map(|storage| storage.findings.directory);
        let path = Path::new(&directory.filter(|directory| !directory.is_empty())?).join("clock-ahead");
        match read(&path) {
            Ok(Some(lead_ms)) => node.restore_clock_lead(now, lead_ms),
            Ok(None) => {}
            Err(error) => warn!(%error, file = %path.display(), "cannot read whether the clock was wrong; check it"),
        }
        Some(Self { rewrite_at: path.exists().then_some(now), path, writer: None })
    }

    /// Records the current lead on another thread, because a sync would block the server thread. While that runs, it does nothing.
    pub(super) fn update(&mut self, now: Time, lead_ms: Option<u64>) {
        let is_due = lead_ms.map_or(self.rewrite_at.is_some(), |_| self.rewrite_at.is_none_or(|due| now >= due));
        if !is_due || self.writer.as_ref().is_some_and(|writer| !writer.is_finished()) {
            return;
        }
        self.rewrite_at = lead_ms.map(|_| now + REWRITE_INTERVAL);
        let path = self.path.clone();
        let text = lead_ms.map(|lead_ms| format!("[{}, {lead_ms}]", Clock.unix_ms()));
        let work = move || write(&path, text).unwrap_or_else(|error| warn_of_failure(&path, &error));
        let writer = thread::Builder::new().name("clock-ahead".to_owned()).spawn(work);
        self.writer = writer.inspect_err(|error| warn_of_failure(&self.path, error)).ok();
    }
}

impl Drop for LeadFile {
    /// Waits for the writer, because the next incarnation may use the same directory.
    fn drop(&mut self) {
        let _ = self.writer.take().map(JoinHandle::join);
    }
}

/// Replaces or removes the file, durably.
fn write(path: &Path, text: Option<String>) -> io::Result<()> {
    match text {
        Some(text) => durable_file::replace(path, &path.with_extension("new"), text.as_bytes()),
        None => fs::remove_file(path).and_then(|()| durable_file::sync_parent(path)),
    }
}

fn warn_of_failure(path: &Path, error: &io::Error) {
    warn!(%error, file = %path.display(), "cannot record whether the clock is wrong; check the clock before a restart");
}

/// Returns the recorded lead, unless the clock has been set back since, or so much time has passed that a correction would not show.
fn read(path: &Path) -> io::Result<Option<u64>> {
    if !path.try_exists()? {
        return Ok(None);
    }
    let [written_ms, lead_ms]: [u64; 2] = serde_json::from_slice(&fs::read(path)?)?;
    Ok(Clock.unix_ms().checked_sub(written_ms).filter(|passed_ms| *passed_ms < lead_ms).map(|_| lead_ms))
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    const LEAD_MS: u64 = 86_400_000;

    #[test]
    fn a_lead_is_recorded_until_the_clock_is_right() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("clock-ahead");
        for lead_ms in [Some(LEAD_MS), None] {
            let rewrite_at = path.exists().then_some(Time::ZERO);
            LeadFile { path: path.clone(), rewrite_at, writer: None }.update(Time::ZERO, lead_ms);
            assert_eq!(read(&path).unwrap(), lead_ms);
        }
    }

    /// A FIFO stands for a bad disk: opening it blocks until it has a reader, and syncing it fails.
    #[test]
    fn the_file_gets_its_name_only_after_a_sync_for_which_the_server_does_not_wait() {
        let directory = tempfile::tempdir().unwrap();
        let [path, temporary] = ["clock-ahead", "clock-ahead.new"].map(|name| directory.path().join(name));
        mkfifoat(CWD, &temporary, Mode::RWXU).unwrap();
        let mut file = LeadFile { path: path.clone(), rewrite_at: None, writer: None };
        file.update(Time::ZERO, Some(LEAD_MS));
        file.update(Time::ZERO, None);
        let text = fs::read_to_string(temporary).unwrap();
        assert!(text.ends_with(&format!(" {LEAD_MS}]")), "{text}");
        assert!(file.rewrite_at.is_some(), "the removal must not overtake the write");
        drop(file);
        assert!(!path.exists());
    }
}
