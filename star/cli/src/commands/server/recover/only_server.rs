//! Rebuilds the lost control directory of a cluster's only server, from the state that its journal has recorded.

use std::{fs, path::PathBuf};

use star_control::{ClusterState, Versioned};
use star_core::config::{Backend, Config};
use star_journal::has_recoverable_data;
use star_raft::{RaftOptions, StartError, recovery};

use super::raft_options;
use crate::{commands::store::journal::OfflineJournal, error::CliError};

/// Returns whether a stopped server's control-plane file is damaged, and the configuration has no other server.
pub(crate) fn has_damaged_control_file(config: &Config, name: &str) -> bool {
    let options = raft_options(config, name, "");
    config.control.backend == Backend::Embedded
        && config.cluster.servers.len() == 1
        && recovery::exists(&options)
        && matches!(recovery::read(&options), Err(StartError::Damaged { .. }))
}

/// Returns the cluster's state in the journal, if the control directory has none, and that state has no other server.
pub(super) fn recorded_state(config: &Config, name: &str) -> Result<Option<ClusterState>, CliError> {
    let options = raft_options(config, name, "");
    let is_lost = !recovery::exists(&options)
        || match recovery::read(&options) {
            Ok(stored) => stored.document.is_none(),
            Err(error) => matches!(error, StartError::Damaged { .. }),
        };
    let journal = config.journal_directory().join(&config.cluster.name).join(name);
    if !is_lost || !has_recoverable_data(&journal) {
        return Ok(None);
    }
    let recorded = OfflineJournal::with_disks(&journal, &config.journal.data_directories)?.metadata()?.cluster;
    Ok(recorded.filter(|state| state.present().all(|record| record.machine_name() == name)))
}

/// Creates a control directory with this document. Returns where the previous one is now.
pub(super) fn replace_control(options: &RaftOptions, document: Versioned) -> Result<Option<PathBuf>, CliError> {
    let directory = &options.directory;
    let mut names = (1..u32::MAX).map(|number| directory.with_added_extension(format!("damaged-{number}")));
    let kept = names.find(|kept| kept.symlink_metadata().is_err()).filter(|_| directory.exists());
    if let Some(kept) = &kept {
        fs::rename(directory, kept).map_err(|error| {
            CliError::new(format!("cannot move {} to {}: {error}", directory.display(), kept.display()))
                .hint("move its files away yourself, and run this command again")
        })?;
    }
    recovery::create(options, document)?;
    Ok(kept)
}
