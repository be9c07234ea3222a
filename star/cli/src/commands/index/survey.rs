//! Asks all servers about their key indexes.

use std::{collections::BTreeMap, time::Duration};

use star_core::{config::Config, status::Readiness, storage::KeyIndexStatus};

use crate::{args::GlobalArgs, status};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the indexes by the names of the write threads. A server whose index is unknown is missing.
pub(super) async fn indexes(global: &GlobalArgs, config: &Config) -> BTreeMap<String, KeyIndexStatus> {
    let (cluster, storage) = status::with_storage(global, config, TIMEOUT).await;
    let mut indexes = storage.key_indexes;
    for server in &cluster.servers {
        let Some(own) = &server.own else { continue };
        if matches!(own.readiness(), Readiness::Starting { .. }) {
            // It may not have opened its journal yet.
            indexes.retain(|name, index| *name != server.name || !index.stars.is_empty());
        }
    }
    indexes
}
