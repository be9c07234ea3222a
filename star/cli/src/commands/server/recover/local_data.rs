//! Reads what the journals and stores of a stopped server say about the cluster and about its copies of stars (shards).

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use star_core::{
    ClusterState, StarId,
    cluster::{write_thread_name, write_thread_paths},
    config::{Config, SyncMode},
};
use star_journal::JournalError;
use star_objstore::StoreFile;

use crate::{commands::store::journal::OfflineJournal, error::CliError, output};

/// The data of all write threads of one server.
#[derive(Debug, Default)]
pub(super) struct LocalData {
    /// The latest cluster state in each journal.
    pub(super) recorded: Vec<ClusterState>,
    /// The stars of which each write thread has an intact copy.
    pub(super) copies: BTreeMap<String, BTreeSet<StarId>>,
}

impl LocalData {
    /// Reads the files of server `name`, and fails if they belong to another cluster than `state` does.
    pub(super) fn read(config: &Config, name: &str, state: &ClusterState) -> Result<Self, CliError> {
        let has_journals = config.journal.sync != SyncMode::Off;
        let root = if has_journals { config.journal_directory() } else { config.store.directory.clone() };
        let first = root.join(&config.cluster.name).join(name);
        let others =
            write_thread_paths(&first)?.into_iter().map(|(number, path)| (write_thread_name(name, number), path));
        let mut data = Self::default();
        let threads = state.present().filter(|server| server.machine_name() == name);
        data.copies.extend(threads.map(|server| (server.name.clone(), BTreeSet::new())));
        for (thread, path) in others.chain([(name.to_owned(), first.clone())]) {
            let stars = if has_journals { data.read_journal(config, &path, state)? } else { read_store(&path) };
            data.copies.insert(thread, stars);
        }
        Ok(data)
    }

    fn read_journal(
        &mut self,
        config: &Config,
        path: &Path,
        state: &ClusterState,
    ) -> Result<BTreeSet<StarId>, CliError> {
        let (node, recovered) = match OfflineJournal::with_disks(path, &config.journal.data_directories)
            .and_then(|one| one.replay_log(state.stars.len() as u16))
        {
            Ok(replayed) => replayed,
            Err(error @ JournalError::InUse { .. }) => return Err(CliError::from(error).hint("stop that server first")),
            Err(error) => return Ok(without_copies(&error)),
        };
        if let Some(other) = recovered.cluster.as_ref().filter(|recorded| recorded.cluster != state.cluster) {
            let path = path.display();
            let ours = &other.cluster;
            let theirs = &state.cluster;
            return Err(CliError::new(format!(
                "the journal {path} belongs to cluster {ours}, but the control directory belongs to {theirs}"
            ))
            .hint("run this command on another survivor"));
        }
        self.recorded.extend(recovered.cluster);
        Ok(node.claims().into_iter().filter(|claim| claim.whole).map(|claim| claim.star).collect())
    }
}

fn read_store(path: &Path) -> BTreeSet<StarId> {
    match StoreFile::open(path) {
        Ok(file) => file.stat().whole.into_iter().map(StarId).collect(),
        Err(error) => without_copies(&error),
    }
}

/// Warns of unreadable data. That does not stop the recovery, because other survivors may have the objects.
fn without_copies(error: &dyn std::fmt::Display) -> BTreeSet<StarId> {
    output::note(format!("warning: this server's objects are not readable: {error}"));
    BTreeSet::new()
}
