//! Statistics of a server's reader threads for its status: their configuration, and how many reads they have answered.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use star_core::store::ReadersUsage;

/// Counters that the reader threads update, and that the store reports in the server's status.
#[derive(Debug, Default)]
pub struct ReadStats {
    usage: Mutex<Option<ReadersUsage>>,
    answered: AtomicU64,
}

impl ReadStats {
    /// Records that reader threads are running, and their configuration.
    pub fn set_usage(&self, usage: ReadersUsage) {
        *self.usage.lock() = Some(usage);
    }

    /// Adds to the number of answered reads.
    #[inline]
    pub fn add_answered(&self, answered: u64) {
        self.answered.fetch_add(answered, Relaxed);
    }

    pub(crate) fn usage(&self) -> Option<ReadersUsage> {
        let usage = *self.usage.lock();
        usage.map(|usage| ReadersUsage { reads: self.answered.load(Relaxed), ..usage })
    }
}
