//! Decides when a server is idle, so that its driver may skip ticks.
//!
//! An idle server still gets a tick in every [`IDLE_TICK`]. So work that this file overlooks is late, and never lost.

use std::time::Duration;

use star_core::{
    protocol::{IDLE_TICK, Input},
    store::Store,
    time::Time,
};

use crate::{
    journal::Attachment,
    message::{Body, Message},
    node::{Control, StarNode},
    replica::Replica,
};

/// For how long nothing must have happened. The jobs that follow a write, such as its checkpoint, have ended by then.
const IDLE_AFTER: Duration = Duration::from_millis(500);

/// What the ticks have seen of a server's activity.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// The first of the ticks that have found no work, unless an input has brought some since.
    quiet_since: Option<Time>,
    /// The number of commits at the last tick.
    committed: u64,
}

/// Returns whether an input also reaches a server that has nothing to do.
fn is_routine(input: &Input<Message, Control>) -> bool {
    match input {
        Input::Tick | Input::Message { message: Message { body: Body::WallClock { .. }, .. }, .. } => true,
        Input::Control(Control::Lease { until }) => *until > Time::ZERO,
        _ => false,
    }
}

impl<S: Store> StarNode<S> {
    pub(crate) fn is_quiet(&self) -> bool {
        self.shared.activity.quiet_since.is_some_and(|since| self.shared.now.since(since) >= IDLE_AFTER)
    }

    /// Records an input before it is handled.
    #[inline]
    pub(crate) fn record_activity(&mut self, input: &Input<Message, Control>) {
        if self.shared.activity.quiet_since.is_some() && !is_routine(input) {
            self.end_quiet_time();
        }
    }

    #[cold]
    fn end_quiet_time(&mut self) {
        if self.is_quiet() {
            // These timers count from the last tick without work, so skipped ticks would cause an early retransmission.
            self.replicas.iter_mut().for_each(|replica| replica.progress.touch(self.shared.now));
        }
        self.shared.activity.quiet_since = None;
    }

    /// Looks for work that needs further ticks. Runs at the end of each tick.
    pub(crate) fn review_activity(&mut self) {
        let now = self.shared.now;
        let committed = self.shared.counters.committed;
        let has_work = std::mem::replace(&mut self.shared.activity.committed, committed) != committed
            || !self.has_lease(now)
            || !self.shared.awaiting_clocks.is_empty()
            || !self.shared.lists.is_empty()
            || self.shared.probes.are_running(now)
            || self.replicas.iter().any(|replica| self.needs_ticks(replica));
        let quiet_since = &mut self.shared.activity.quiet_since;
        *quiet_since = (!has_work).then(|| quiet_since.unwrap_or(now));
    }

    fn needs_ticks(&self, replica: &Replica) -> bool {
        let catalog = self.store.catalog(replica.star);
        let next_tick_ms = || self.cluster_time(self.shared.now + IDLE_TICK).reached_ms;
        !replica.is_idle()
            || !replica.view.is_settled()
            || replica.view.is_lost()
            || replica.moved.is_removing()
            || matches!(replica.disk.attachment, Attachment::Requested(_) | Attachment::Snapshotting)
            || replica.disk.value_repairs.running().next().is_some()
            || (replica.view.is_leader() && catalog.has_deadlines() && catalog.due(next_tick_ms()).next().is_some())
    }
}
