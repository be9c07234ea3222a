//! Named points at which a test can pause a server's background work.
//!
//! Work pauses while the file `pause-POINT` exists in a directory above its journal. It then creates `paused-POINT` beside that file.
//! Builds without [`OBEYS_TESTS`] contain none of this.

use std::{
    fs::File,
    path::{self, Path, PathBuf},
};

use star_core::planted::OBEYS_TESTS;

/// A point in background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// Before evicted values are loaded again after a start.
    WarmUp,
    /// Before live values move out of a value file.
    ValueCompaction,
    /// Before tables of a key index are merged.
    IndexCompaction,
    /// Before a snapshot, or a flush of a key index, is completed and frees log files.
    Snapshot,
}

impl Point {
    fn name(self) -> &'static str {
        match self {
            Self::WarmUp => "warm-up",
            Self::ValueCompaction => "value-compaction",
            Self::IndexCompaction => "index-compaction",
            Self::Snapshot => "checkpoint",
        }
    }
}

/// The pause points of one journal. The default never pauses.
#[derive(Debug, Default)]
pub struct PausePoints {
    journal: Option<PathBuf>,
}

impl PausePoints {
    /// Returns the pause points of the journal in this directory.
    #[inline]
    pub fn of(journal: &Path) -> Self {
        Self { journal: if OBEYS_TESTS { path::absolute(journal).ok() } else { None } }
    }

    /// Returns whether a test has paused the work at this point, and tells the test that the work has reached it.
    #[inline]
    pub fn is_paused(&self, point: Point) -> bool {
        let Some(journal) = self.journal.as_ref().filter(|_| OBEYS_TESTS) else { return false };
        let name = point.name();
        let found = journal.ancestors().skip(1).find(|directory| directory.join(format!("pause-{name}")).exists());
        found.inspect(|directory| drop(File::create(directory.join(format!("paused-{name}"))))).is_some()
    }
}
