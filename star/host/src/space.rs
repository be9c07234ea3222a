//! Measures a server's space for the planner, and pauses its learners before they reach its reserve.

use std::time::Duration;

use star_core::{
    Time,
    planted::is_planted,
    protocol::Hosted,
    space::{Amount, CopyRole, Space},
};
use star_objstore::MappedStore;
use tokio::sync::watch;
use tracing::warn;

/// The time between two measurements. A server that receives a star measures at every tick.
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);

/// The planner cancels a move that does not fit within this time. Otherwise it has accepted the shortage, and the copy continues.
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct SpaceMeter {
    measurements: watch::Sender<Option<Space>>,
    next: Time,
    /// Since when a new copy has been using the headroom.
    short_since: Option<Time>,
}

impl SpaceMeter {
    pub(crate) fn new(measurements: watch::Sender<Option<Space>>) -> Self {
        Self { measurements, next: Time::ZERO, short_since: None }
    }

    pub(crate) fn on_tick(&mut self, now: Time, protocol: &mut impl Hosted<Store = MappedStore>) {
        let Some(copies) = protocol.copies() else { return };
        let was_receiving = self.measurements.borrow().as_ref().is_some_and(Space::is_receiving);
        if now < self.next && !was_receiving && !copies.roles.contains(&CopyRole::Arriving) {
            return;
        }
        self.next = now + MEASURE_INTERVAL;
        let mut space = copies.store.measure_space(&copies.roles);
        space.bytes_per_second = copies.bytes_per_second;
        if is_planted("SpaceOverstated") {
            space.free = Amount::UNLIMITED;
        }
        // An empty star takes no space.
        let is_short = space.is_receiving() && space.used().keys > 0 && space.headroom.exceeds(space.free);
        if is_short && self.short_since.is_none() {
            warn!(
                free_bytes = space.free.bytes,
                "copying pauses, because this server is close to its reserve; `star status` names the stars that do not fit"
            );
        }
        self.short_since = is_short.then(|| self.short_since.unwrap_or(now));
        *copies.is_paused = self.short_since.is_some_and(|since| now.since(since) < PAUSE_MAX);
        self.measurements.send_replace(Some(space));
    }
}
