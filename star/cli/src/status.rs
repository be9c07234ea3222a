//! The statuses of servers, and the picture of the cluster that they give. The admin port shares this code.

use std::time::Duration;

pub use star_admin::status::{
    Arrival, ClusterStatus, PlaneLine, ServerLine, StarLine, UP, ask, ask_through, gather_with, led_by,
};
pub(crate) use star_admin::status::{
    Health, buckets, memory, moves, newest, security, settings, single_client, status_and_text, status_texts, storage,
};
use star_core::config::Config;

use self::storage::Storage;
use crate::{args::GlobalArgs, connection};

/// Asks the servers that the flags or the configuration name for their statuses, with their disks and key indexes.
pub(crate) async fn with_storage(global: &GlobalArgs, config: &Config, timeout: Duration) -> (ClusterStatus, Storage) {
    let credentials = config.client_credentials();
    let cluster = gather_with(&connection::servers(&global.connect, config), timeout, &credentials).await;
    let storage = Storage::of(&cluster, &status_texts(&cluster, timeout, &credentials).await);
    (cluster, storage)
}
