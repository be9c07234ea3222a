//! Ends the retries of a request early if only an operator can make it succeed.

use std::time::Duration;

use star_core::{Clock, ErrorCode, StarId, Time};

use super::{ClientError, StarClient};

/// How long a request is still retried. The client's copy of the cluster's state may be older than a repair.
const RETRY_FOR: Duration = Duration::from_secs(2);

impl StarClient {
    /// Returns whether a request has been refused for a while, because the journal of the only server is damaged.
    ///
    /// `star` is `None` for a request about several stars. `since` belongs to the request, and begins as `None`.
    #[cold]
    pub(super) fn awaits_operator(&self, error: &ClientError, star: Option<StarId>, since: &mut Option<Time>) -> bool {
        let is_blocked = error.has_code(ErrorCode::NotServing)
            && self.inner.servers.directory().cluster.as_ref().is_some_and(|cluster| {
                let mut views = cluster.stars.iter().filter(|view| star.is_none_or(|star| view.star == star));
                views.any(|view| cluster.awaits_operator(view))
            });
        let now = Clock.now();
        *since = is_blocked.then(|| since.unwrap_or(now));
        since.is_some_and(|since| now.since(since) >= RETRY_FOR)
    }
}
