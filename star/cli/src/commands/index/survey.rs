//! Asks all servers about their key indexes.

use std::{collections::BTreeMap, time::Duration};

use star_core::{config::Config, status::Readiness, storage::KeyIndexStatus};

use crate::{args::GlobalArgs, status};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the indexes by the names of the write threads. A server whose index is unknown is missing.
pub(super) async fn indexes(global: &GlobalArgs, config: &Config) -> BTreeMap<String, KeyIndexStatus> {
    indexes_and_missing(global, config).await.0
}

/// Also returns the names of the missing servers.
pub(super) async fn indexes_and_missing(
    global: &GlobalArgs,
    config: &Config,
) -> (BTreeMap<String, KeyIndexStatus>, Vec<String>) {
    let cluster = status::gather(global, config, TIMEOUT).await;
    // A server that is starting may not have opened its journal yet.
    let known = cluster.statuses().filter(|own| {
        !matches!(own.readiness(), Readiness::Starting { .. }) || !own.storage.key_index.stars.is_empty()
    });
    let indexes: BTreeMap<_, _> = known.map(|own| (own.name.clone(), own.storage.key_index.clone())).collect();
    let names = cluster.servers.iter().map(|server| server.name.clone());
    let missing = names.filter(|name| !indexes.contains_key(name)).collect();
    (indexes, missing)
}
