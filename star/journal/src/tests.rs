//! Shared helpers and the module list of the journal's (write-ahead log's) tests, most of which run on a simulated file system.

mod crashes;
mod damage;
mod disks;
mod formats;
mod holes;
mod index_crashes;
mod migrate;
mod moved_disks;
mod rollback;
mod running;
mod server;
mod sim_fs;

use std::{path::PathBuf, sync::Arc, time::Duration};

use star_core::Clock;

use self::sim_fs::SimFs;
use crate::{Journal, JournalError, JournalOptions};

/// A timeout that no test reaches, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

const DIRECTORY: &str = "/disk/cluster/a";

/// A log file holds six batches of one block.
fn options() -> JournalOptions {
    JournalOptions { segment_bytes: 32 << 10, slack_bytes: 32 << 10, ..JournalOptions::new(DIRECTORY.into()) }
}

fn path(name: &str) -> PathBuf {
    PathBuf::from(DIRECTORY).join(name)
}

fn open(fs: &SimFs) -> Result<Journal, JournalError> {
    Journal::open_on(Arc::new(fs.clone()), options())
}

fn wait_until(mut is_done: impl FnMut() -> bool) {
    let deadline = Clock.now() + TIMEOUT;
    while !is_done() {
        assert!(Clock.now() < deadline, "the engine makes no progress");
        std::thread::park_timeout(Duration::from_micros(200));
    }
}

/// Returns the first byte of each item of the log, with `_` for a gap.
fn summary(journal: &Journal) -> String {
    journal
        .log()
        .filter_map(|records| records.map_or(Some('_'), |records| Some(char::from(*records.first()?))))
        .collect()
}
