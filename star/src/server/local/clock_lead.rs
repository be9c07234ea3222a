//! Records that this server's clock is ahead of the cluster's time. After a restart, no peer may be left to show that.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use star_core::{Clock, Time, store::Journal};
use tracing::warn;

use super::Node;

const REWRITE_INTERVAL: Duration = Duration::from_mins(1);

/// The file `clock-ahead` in the journal's directory, with the clock's last reading and its lead. It exists only while that is wrong.
#[derive(Debug)]
pub(super) struct LeadFile {
    path: PathBuf,
    /// When the file is written again; `None` if it does not exist.
    rewrite_at: Option<Time>,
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
        Some(Self { rewrite_at: path.exists().then_some(now), path })
    }

    /// Records the current lead.
    pub(super) fn update(&mut self, now: Time, node: &Node) {
        let path = &self.path;
        let result = match node.clock_lead_ms(now) {
            Some(lead_ms) if self.rewrite_at.is_none_or(|due| now >= due) => {
                self.rewrite_at = Some(now + REWRITE_INTERVAL);
                // A sync would block the server thread.
                let temporary = path.with_extension("new");
                fs::write(&temporary, format!("[{}, {lead_ms}]", Clock.unix_ms()))
                    .and_then(|()| fs::rename(temporary, path))
            }
            None if self.rewrite_at.take().is_some() => fs::remove_file(path),
            _ => Ok(()),
        };
        if let Err(error) = result {
            warn!(%error, file = %path.display(), "cannot record whether the clock is wrong; check the clock before a restart");
        }
    }
}

/// Returns the recorded lead, unless the clock has been set back since, or so much time has passed that a correction would not show.
fn read(path: &Path) -> io::Result<Option<u64>> {
    if !path.try_exists()? {
        return Ok(None);
    }
    let [written_ms, lead_ms]: [u64; 2] = serde_json::from_slice(&fs::read(path)?)?;
    Ok(Clock.unix_ms().checked_sub(written_ms).filter(|passed_ms| *passed_ms < lead_ms).map(|_| lead_ms))
}
