//! Pauses the background work of servers. `star/journal/src/pause.rs` defines the points.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Pauses background work at a named point, in all journals below a directory, until this is dropped.
///
/// Work that has passed the point continues.
#[derive(Debug)]
#[must_use = "the pause ends when this is dropped"]
pub struct PausePoint {
    request: PathBuf,
    confirmation: PathBuf,
}

impl PausePoint {
    /// Pauses at `warm-up`, `value-compaction`, `index-compaction` or `checkpoint`.
    #[track_caller]
    pub fn new(directory: &Path, point: &str) -> Self {
        let points = ["warm-up", "value-compaction", "index-compaction", "checkpoint"];
        assert!(points.contains(&point), "no point {point}");
        let request = directory.join(format!("pause-{point}"));
        let confirmation = directory.join(format!("paused-{point}"));
        let _ = fs::remove_file(&confirmation);
        fs::write(&request, "").expect("a file");
        Self { request, confirmation }
    }

    /// Returns whether some server's work has reached the point.
    pub fn is_reached(&self) -> bool {
        self.confirmation.exists()
    }
}

impl Drop for PausePoint {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.request);
        let _ = fs::remove_file(&self.confirmation);
    }
}
