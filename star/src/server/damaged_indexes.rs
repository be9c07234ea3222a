//! Applies `--lose-objects` to the damaged key indexes that no other server can repair.

use star_core::{ClusterState, StarId, planted::is_planted};
use star_journal::{Journal, JournalError};
use tracing::warn;

use crate::protocol::{NodeConfig, Recovered};

/// Rebuilds those indexes from their readable objects.
///
/// The star keeps its position in the order of writes, so another copy would differ from it unnoticed. Such a star is left to the
/// repair between servers.
pub(super) fn rebuild(journal: Journal, config: &NodeConfig) -> Result<Journal, JournalError> {
    journal.replace_damaged_indexes(config.stars, |journal, star, state| {
        adapted_state(journal, &config.name, star, state).unwrap_or_else(|error| {
            warn!(%star, %error, "a damaged key index is not rebuilt, because the star's state is unreadable");
            None
        })
    })
}

fn adapted_state(journal: &Journal, name: &str, star: StarId, state: &[u8]) -> Result<Option<Vec<u8>>, String> {
    let mut recorded = vec![Recovered::inspect(journal.batches())?];
    for state in journal.states().chain([state]) {
        recorded.push(Recovered::inspect([state].into_iter())?);
    }
    // Epochs only grow.
    let progress = |cluster: &ClusterState| cluster.stars.iter().map(|view| u128::from(view.epoch.0)).sum::<u128>();
    let latest = recorded.into_iter().filter_map(|recorded| recorded.cluster).rev().max_by_key(progress);
    if !latest.is_some_and(|cluster| cluster.is_only_holder(star, name) || is_planted("index-rebuilt-at-a-replica")) {
        return Ok(None);
    }
    if is_planted("index-rebuilt-with-old-versions") {
        return Ok(Some(state.to_vec()));
    }
    Recovered::state_after_loss(state).map(Some).map_err(|error| error.to_string())
}
