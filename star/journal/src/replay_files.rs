//! Removes the value files that a replay has written, if its result is discarded.

use std::{collections::BTreeMap, sync::Arc};

use star_core::planted::is_planted;
use tracing::warn;

use crate::{Journal, ValueLog};

/// The value files that appear after this was created. Dropping it removes them, unless [`Self::keep`] was called.
///
/// Until the journal starts, only a replay writes such files. They hold copies of logged values, and nothing on disk references them.
#[derive(Debug)]
pub struct ReplayFiles {
    values: Arc<ValueLog>,
    earlier: BTreeMap<u32, u64>,
    is_kept: bool,
}

impl ReplayFiles {
    /// Records which files the journal has now.
    pub fn new(journal: &Journal) -> Self {
        Self { values: Arc::clone(&journal.values), earlier: journal.values.lengths(), is_kept: false }
    }

    /// Keeps the files, because the replayed store will be used. Call it before the journal starts.
    pub fn keep(mut self) {
        self.is_kept = true;
    }
}

impl Drop for ReplayFiles {
    fn drop(&mut self) {
        if self.is_kept || is_planted("replay-files-kept") {
            return;
        }
        let is_new = |file: &u32| !self.earlier.contains_key(file) || is_planted("replay-removes-old-files");
        for file in self.values.lengths().into_keys().filter(is_new) {
            if let Err(error) = self.values.remove(file) {
                warn!(file, %error, "cannot remove a value file of a discarded replay; the running server will remove it");
            }
        }
    }
}
