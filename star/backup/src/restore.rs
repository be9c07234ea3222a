//! Writes the objects of a backup, or of another [`Source`], to a running cluster.
//!
//! A restore deletes nothing. It merges the versions of S3 objects with those in the cluster.

mod checked_file;
mod object;
mod outcome;
mod records;
mod repository_run;
mod restorer;
mod scheduler;
mod sharing;
mod source;

use std::time::Duration;

use star_core::planted::is_planted;
use star_s3::restore::{Role, classify, is_selected};

pub use self::repository_run::RunSource;
pub use self::{
    checked_file::CheckedFile,
    outcome::{Outcome, Status, Totals},
    restorer::Restorer,
    source::{Source, Value},
};
use crate::cluster_state;

/// The settings of a restore.
#[derive(Clone, Debug)]
pub struct Options {
    /// Selects the keys with this prefix, and their S3 records.
    pub prefix: String,
    /// Replaces objects that differ. In a bucket with versions, the replaced object stays as a version.
    pub overwrite: bool,
    /// Makes `overwrite` include the settings of a bucket that widen access, lift a limit or expire objects.
    pub all_settings: bool,
    /// In buckets with versions, makes each key's version in the backup current, by adding a copy of it or a delete marker.
    pub make_current: bool,
    /// Restores only objects whose values are damaged in the cluster.
    pub only_damaged: bool,
    /// Reports what would change, and writes nothing.
    pub dry_run: bool,
    /// How long to wait for a server that reports the cluster's state.
    pub timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            overwrite: false,
            all_settings: false,
            make_current: false,
            only_damaged: false,
            dry_run: false,
            timeout: cluster_state::DEFAULT_TIMEOUT,
        }
    }
}

/// A part of a restore. Each is finished before the next begins, so that no record names a content that is still to come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    /// Buckets, the contents of versions, and uploads.
    Contents,
    Objects,
    Versions,
}

impl Pass {
    const ALL: [Self; 3] = [Self::Contents, Self::Objects, Self::Versions];
}

impl Options {
    /// Returns the pass that restores a key; `None` if the key is not restored.
    fn pass_of(&self, key: &str) -> Option<Pass> {
        if !is_selected(key, &self.prefix) {
            return None;
        }
        match classify(key).role {
            Role::Object => Some(Pass::Objects),
            Role::Versions => Some(Pass::Versions),
            Role::Transient => (self.only_damaged || replaces_history()).then_some(Pass::Versions),
            _ => Some(Pass::Contents),
        }
    }
}

/// A planted bug: version records are written like objects.
fn replaces_history() -> bool {
    is_planted("restore-replaces-history")
}
