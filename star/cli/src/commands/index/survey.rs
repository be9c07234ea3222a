//! Asks all servers about their key indexes.

use std::{collections::BTreeMap, time::Duration};

use star_admin::status::key_index;
use star_core::{config::Config, status::Readiness, storage::KeyIndexStatus};

use crate::{
    args::GlobalArgs,
    connection,
    status::{self, storage::Storage},
};

const TIMEOUT: Duration = Duration::from_secs(5);

/// What the servers have answered.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// By the names of the write threads. A server whose index is unknown is missing.
    pub(super) indexes: BTreeMap<String, KeyIndexStatus>,
}

impl Survey {
    pub(super) async fn take(global: &GlobalArgs, config: &Config) -> Self {
        let credentials = config.client_credentials();
        let cluster = status::gather_with(&connection::servers(&global.connect, config), TIMEOUT, &credentials).await;
        let texts = status::status_texts(&cluster, TIMEOUT, &credentials).await;
        let mut indexes = Storage::of(&cluster, &texts).key_indexes;
        for server in &cluster.servers {
            let Some(own) = &server.own else { continue };
            if matches!(own.readiness(), Readiness::Starting { .. }) {
                // It may not have opened its journal yet.
                indexes.retain(|name, index| *name != server.name || !index.stars.is_empty());
            } else if server.version.is_none() {
                // Releases that report no version have no index.
                indexes.insert(server.name.clone(), KeyIndexStatus::default());
            }
        }
        Self { indexes }
    }

    /// Describes the indexes that exist.
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        let existing = self.indexes.iter().filter(|(_, index)| !index.stars.is_empty());
        existing.flat_map(|(name, index)| key_index::lines(name, index))
    }
}
