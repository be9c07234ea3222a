//! Repairs the damaged values that no client reads, with a window of requests in flight that adapts to the other servers' disks.

use std::time::Duration;

use star_core::{key::Key, protocol::Effects, store::Store, time::Time};

use crate::{message::Message, node::StarNode};

/// The limits of the window, in requests.
const WINDOW_MIN: usize = 16;
const WINDOW_MAX: usize = 1024;

/// No further repair begins while the values in flight have this many bytes.
const IN_FLIGHT_BYTES_MAX: u64 = 16 << 20;

/// The window shrinks once replies take this much longer than the fastest. The reads of the source's clients wait in the same queue.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);

/// The pause after a pass over the damaged keys that has repaired none.
const PASS_PAUSE: Duration = Duration::from_secs(5);

/// Where the pass over the damaged keys is.
#[derive(Debug, Default)]
pub(crate) struct RepairPass {
    after: Option<Key>,
    paused_until: Time,
    /// Whether a value was repaired since the pass began.
    has_progress: bool,
    /// Whether a reply has made space in the window, which the end of the turn fills.
    pub(crate) is_due: bool,
    /// How far the window exceeds its minimum.
    growth: usize,
    fastest_reply: Option<Duration>,
}

impl RepairPass {
    /// Records a repair whose reply has taken this long.
    pub(super) fn on_repaired(&mut self, latency: Duration) {
        let fastest = self.fastest_reply.map_or(latency, |fastest| fastest.min(latency));
        self.fastest_reply = Some(fastest);
        self.growth = if latency <= fastest + QUEUE_DELAY_MAX {
            (self.growth + 1).min(WINDOW_MAX - WINDOW_MIN)
        } else {
            self.growth.saturating_sub(1)
        };
        self.has_progress = true;
        self.is_due = true;
    }

    /// Records that a server has not replied in time.
    pub(super) fn on_timeout(&mut self) {
        self.growth = 0;
    }
}

impl<S: Store> StarNode<S> {
    /// Begins as many repairs as the window allows.
    pub(crate) fn repair_values<E: Effects<Message>>(&mut self, effects: &mut E) {
        let pass = &mut self.shared.repair_pass;
        pass.is_due = false;
        if self.shared.now < pass.paused_until || !self.store.accepts_repairs() {
            return;
        }
        let running = || self.replicas.iter().flat_map(|replica| replica.disk.value_repairs.running());
        let count = (WINDOW_MIN + pass.growth).saturating_sub(running().count());
        let mut bytes: u64 = running().map(u64::from).sum();
        let keys = self.store.damaged_keys(pass.after.as_ref(), count);
        let is_at_end = keys.len() < count;
        for key in keys {
            if bytes >= IN_FLIGHT_BYTES_MAX {
                return;
            }
            bytes += self.store.summary(&key).map_or(0, |summary| summary.value_bytes as u64);
            let (replica, mut cx) = self.parts(key.star(self.config.stars).0.into(), effects);
            if replica.view.exists() {
                replica.repair_value(&mut cx, &key);
            }
            self.shared.repair_pass.after = Some(key);
        }
        let pass = &mut self.shared.repair_pass;
        // The store marks further keys as others are repaired, so only a pass without effect is followed by a pause.
        if is_at_end
            && pass.after.take().is_some()
            && !std::mem::take(&mut pass.has_progress)
            && self.replicas.iter().all(|replica| replica.disk.value_repairs.running().next().is_none())
        {
            *pass = RepairPass { paused_until: self.shared.now + PASS_PAUSE, ..RepairPass::default() };
        }
    }
}
