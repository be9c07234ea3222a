//! Reports what the advice after damage needs to know of a journal.

use star_core::damage::{JournalFindings, start_command};

use crate::{DamageKind, Journal};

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
