//! Reports what the advice after damage needs to know of a journal.

use std::path::Path;

use star_core::damage::{JournalFindings, start_command};
use tracing::warn;

use crate::{DamageKind, Journal, shared::Shared};

impl Journal {
    /// Returns what the start has found.
    pub(crate) fn findings(&self) -> JournalFindings {
        let path = &self.directory.path;
        let mut findings = JournalFindings {
            directory: std::path::absolute(path).as_ref().unwrap_or(path).display().to_string(),
            start_command: start_command().map(str::to_owned),
            is_older_copy: self.rollback.is_some(),
            has_diverged: self.rollback.is_some_and(|rollback| rollback.has_diverged),
            ..JournalFindings::default()
        };
        // Only the snapshots that are key indexes are directories.
        findings.has_unusable_index =
            self.damage.iter().any(|damage| matches!(damage.kind, DamageKind::Snapshot(_)) && damage.path.is_dir());
        findings.unused_copies = self.values.unused_roots();
        findings.archives = self.archives();
        findings
    }
}

impl Shared {
    /// Returns the findings of the start, and those since. This makes a system call for each table of a damaged index.
    pub(crate) fn current_findings(&self) -> JournalFindings {
        let mut findings = self.findings.clone();
        findings.has_removed_table =
            self.indexes.trees().iter().any(|index| index.damaged_since().is_some() && index.removed_table().is_some());
        findings.has_io_error =
            self.values.has_io_error() || self.indexes.trees().iter().any(|index| index.has_io_error());
        findings.archives.retain(|path, _| self.health.is_nearly_full() && Path::new(path).exists());
        findings
    }

    /// Names the archives that take space, for a disk that is nearly full.
    pub(crate) fn warn_of_archives(&self) {
        for (directory, bytes) in self.findings.archives.iter().filter(|(path, _)| Path::new(path).exists()) {
            warn!(%directory, bytes, "this copy from before a repair holds space, also that of deleted objects. Move it to another disk first");
        }
    }
}
