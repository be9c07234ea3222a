//! The control-plane document `space`, in which each server publishes the sizes of its stars (shards) and its free space.
//!
//! Losing it loses nothing, because the servers publish their measurements again.

mod receiver;

use std::{collections::BTreeMap, time::Duration};

use star_core::{
    space::{Amount, Space},
    storage::PlacementStatus,
    time::Time,
};
use tokio::sync::watch;
use tracing::warn;

use self::receiver::{Assigned, Receiver};
use crate::{
    ClusterState, ControlPlane, PlaneError, Revision, Standing,
    clock::{PlaneClock, PollTimer},
    json_document,
    plan::{Spaces, extra_member},
    settings::{ClusterSettings, KnownState},
};

const KEY: &str = "space";

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A change by this fraction is published at once, if it is also above [`CHANGE_MIN`].
const CHANGE_DIVISOR: u64 = 64;
const CHANGE_MIN: Amount = Amount { bytes: 64 << 10, resident_bytes: 64 << 10, keys: 256 };

/// A smaller change of a star's size is published after this time.
const SMALL_CHANGE_DELAY: Duration = Duration::from_secs(30);

/// The contents of the document: the measurements by the names of the write threads.
pub type SpaceDocument = BTreeMap<String, Space>;

/// Reads the document. An unreadable one counts as empty.
pub async fn read(plane: &impl ControlPlane) -> Result<(Revision, SpaceDocument), PlaneError> {
    json_document::read(plane, KEY).await
}

/// Returns whether a planner might decide differently by `new` than by `old`.
fn differs(old: &Space, new: &Space) -> bool {
    let is_far = |old: Amount, new: Amount| {
        old.zip(new, u64::abs_diff).exceeds(old.zip(new, u64::min).part(CHANGE_DIVISOR).zip(CHANGE_MIN, u64::max))
    };
    let shape = |space: &Space| -> Vec<_> {
        space.copies.iter().map(|copy| (copy.star, copy.role, copy.size.keys == 0)).collect()
    };
    old.incarnation != new.incarnation
        || old.postponed != new.postponed
        || old.headroom.exceeds(old.free) != new.headroom.exceeds(new.free)
        || shape(old) != shape(new)
        || is_far(old.free, new.free)
        // On a full disk the stars can only shrink, and the control plane's file may be unable to grow.
        || new.free.bytes > 0 && old.copies.iter().zip(&new.copies).any(|(old, new)| is_far(old.size, new.size))
}

/// One server's entry in the document.
struct Publisher {
    name: String,
    receiver: Receiver,
    published_at: Time,
}

impl Publisher {
    /// Completes a measurement, and writes it if it has changed enough. Returns the document.
    async fn publish(
        &mut self,
        plane: &impl ControlPlane,
        state: &ClusterState,
        replicas: Option<usize>,
        space: &mut Space,
    ) -> Result<SpaceDocument, PlaneError> {
        let now = PlaneClock::now();
        let (mut revision, mut document) = read(plane).await?;
        let Some(me) = state.server_named(&self.name) else { return Ok(document) };
        space.incarnation = me.incarnation;
        let mut assigned = Assigned::default();
        for view in state.stars.iter().filter(|view| view.is_member(me.id) || view.learners.contains(&me.id)) {
            assigned.all.insert(view.star);
            if replicas.and_then(|replicas| extra_member(view, replicas)) == Some(me.id) {
                assigned.extra.insert(view.star);
            }
        }
        let is_overcommitted = (space.is_receiving() || !assigned.extra.is_empty()) && {
            let mut current = document.clone();
            current.insert(self.name.clone(), space.clone());
            let members = state.stars.iter().flat_map(|view| &view.members).copied().chain([me.id]).collect();
            Spaces::new(state, &members, &current).is_overcommitted(state, me.id)
        };
        self.receiver.update(now, space, &assigned, is_overcommitted);
        let is_due = now.since(self.published_at) >= SMALL_CHANGE_DELAY;
        while document.get(&self.name).is_none_or(|old| differs(old, space) || is_due && old.copies != space.copies) {
            // A server that this state lacks may have registered since.
            document.retain(|name, _| state.server_named(name).is_none_or(|one| one.standing != Standing::Removed));
            document.insert(self.name.clone(), space.clone());
            if json_document::write(plane, KEY, revision, &document).await? {
                self.published_at = now;
                break;
            }
            (revision, document) = read(plane).await?;
        }
        Ok(document)
    }
}

/// Publishes the `measurements` of server `name`, and keeps `spaces` and `status` current, until the agent that sends `cluster` ends.
pub async fn follow(
    plane: impl ControlPlane,
    name: String,
    mut measurements: watch::Receiver<Option<Space>>,
    mut cluster: watch::Receiver<KnownState>,
    settings: watch::Receiver<Option<ClusterSettings>>,
    spaces: watch::Sender<Option<SpaceDocument>>,
    status: watch::Sender<PlacementStatus>,
) {
    if cluster.wait_for(Option::is_some).await.is_err() || measurements.wait_for(Option::is_some).await.is_err() {
        return;
    }
    let mut publisher = Publisher { name, receiver: Receiver::default(), published_at: Time::ZERO };
    let mut timer = PollTimer::new(POLL_INTERVAL);
    loop {
        let latest = cluster.borrow().clone().zip(measurements.borrow().clone());
        if let Some(((_, state), mut space)) = latest {
            let replicas = settings.borrow().as_ref().and_then(ClusterSettings::sufficient_replicas);
            match publisher.publish(&plane, &state, replicas, &mut space).await {
                Ok(document) => {
                    spaces.send_if_modified(|known| known.replace(document) != *known);
                    status.send_modify(|status| status.space = Some(space));
                }
                // The agent reports a control plane that is unavailable.
                Err(error) if error.retry() => {}
                Err(error) => warn!(%error, "cannot publish this server's free space in the control plane"),
            }
        }
        timer.wait().await;
    }
}
