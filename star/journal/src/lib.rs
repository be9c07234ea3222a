//! A server's persistent storage, the *journal*, from which a restart recovers every acknowledged write.
//!
//! A journal is a directory with a write-ahead log, the latest snapshot of each star (shard), and a log of large values.
//! [`Journal`] reads it and reports damage. [`Journal::start`] turns it into an [`Engine`], whose threads write it.
//!
//! ```
//! use std::time::Duration;
//!
//! use star_journal::{Journal, JournalOptions};
//!
//! let directory = tempfile::tempdir()?;
//! let options = JournalOptions::new(directory.path().join("journal"));
//! let engine = Journal::open(options.clone())?.start(1, Vec::new(), |_| {})?;
//! engine.write(1, &mut b"records".to_vec(), 1);
//! assert!(engine.wait_for(1, Duration::from_secs(60)));
//! drop(engine);
//! assert_eq!(Journal::open(options)?.log().collect::<Vec<_>>(), [Some(&b"records"[..])]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! `DESIGN/durable.md` describes the formats.

mod archive;
mod ballast;
mod batch;
mod checkpoint;
mod contents;
mod directory;
mod directory_guard;
mod disk_health;
mod engine;
mod error;
mod fs;
mod inspect;
mod io_pool;
mod journal;
mod retention;
mod scrubber;
mod shared;
mod snapshot;
mod snapshot_writer;
mod space;
mod start;
#[cfg(test)]
mod tests;
mod value_log;
mod wal;
mod wal_writer;

use std::{path::PathBuf, time::Duration};

#[doc(hidden)]
pub use archive::has_recoverable_data as counts;
pub use archive::{give_up, has_files, has_recoverable_data, is_given_up, put_aside};
pub use batch::{Batches, Chain, Damaged, Found, Scan, read, scan};
pub use engine::{Engine, Event};
pub use error::{Damage, DamageKind, JournalError};
pub use io_pool::{IoPool, Job, ValueRead};
pub use journal::Journal;
pub use snapshot::{Body, DamagedSnapshot, Entry, SnapshotItem};
pub use snapshot_writer::Piece;
pub use value_log::{Cursor, LentRecord, Spot, Stored, VALUE_BYTES_MIN, ValueLog, ValueRange};

/// The settings of a journal.
#[derive(Clone, Debug)]
pub struct JournalOptions {
    /// The journal's directory, which only one server uses.
    pub directory: PathBuf,
    /// The approximate size of a log file.
    pub segment_bytes: u64,
    /// Snapshots shorten the log once it exceeds this size plus a third of the objects' bytes.
    pub slack_bytes: u64,
    /// How long an acknowledged write may stay unsynced. With `None`, writes are synced before they are acknowledged.
    pub sync_within: Option<Duration>,
    /// How fast the scrubber reads. 0 turns it off.
    pub scrub_bytes_per_second: u64,
    /// The shortest pause between two passes of the scrubber. Large journals get longer pauses.
    pub scrub_interval: Duration,
}

impl JournalOptions {
    /// Returns the default settings for a journal in `directory`.
    pub fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            segment_bytes: 32 << 20,
            slack_bytes: 96 << 20,
            sync_within: None,
            scrub_bytes_per_second: 8 << 20,
            scrub_interval: Duration::from_secs(30),
        }
    }
}
