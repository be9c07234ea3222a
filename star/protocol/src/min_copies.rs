//! The state of a shard whose view has fewer holders than a write needs.
//!
//! Its leader orders no client's write. It still commits the writes that earlier views have ordered, because other servers may have
//! acknowledged them, and reads must continue. Their origins report an unknown outcome, and a retry waits like a new write.

use std::time::Duration;

use star_types::{ClusterState, View, error::ErrorCode, message::ResponseBody, time::Time};

/// How long writes wait for the copies. A server that restarts or is readmitted normally joins within this time.
const WAIT: Duration = Duration::from_secs(3);

/// Whether a shard lacks copies, and since when.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CopyShortage {
    since: Option<Time>,
}

impl CopyShortage {
    pub(crate) fn update(&mut self, now: Time, cluster: Option<&ClusterState>, view: &View) {
        let is_short = cluster.is_some_and(|cluster| cluster.lacks_copies(view));
        self.since = is_short.then(|| self.since.unwrap_or(now));
    }

    #[inline]
    pub(crate) fn exists(self) -> bool {
        self.since.is_some()
    }

    /// Returns whether writes have waited long enough, and are refused.
    pub(crate) fn has_lasted(self, now: Time) -> bool {
        self.since.is_some_and(|since| now.since(since) >= WAIT)
    }
}

/// Returns the response to a write that is not acknowledged for lack of copies.
#[cold]
pub(crate) fn refusal(cluster: Option<&ClusterState>, view: &View, may_be_applied: bool) -> ResponseBody {
    let (code, outcome) = if may_be_applied {
        (ErrorCode::Unfinished, "the write is not acknowledged, and may be applied")
    } else {
        (ErrorCode::NotServing, "this attempt of the write was not applied")
    };
    let holders = cluster.map_or_default(|cluster| cluster.names(view.holders()));
    let text = format!(
        "{outcome}: shard {} is only on {holders}, and a write needs {} copies. Reads continue. Start the missing servers, or wait \
         until they have caught up: `star status` names them. `star server settings --min-copies 1` accepts writes on one disk",
        view.star,
        cluster.map_or(0, |cluster| cluster.min_copies),
    );
    ResponseBody::error(code, text)
}
