//! The only periodic timer of a member. It starts the leader's heartbeats, and the tick for which all periodic tasks wait.
//!
//! A tick coincides with a heartbeat wherever there are heartbeats, so it needs no wake-up of its own.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use openraft::async_runtime::WatchReceiver as _;
use star_control::clock::PlaneClock;
use star_core::Time;
use tokio::sync::Notify;

use crate::serve::Service;

/// The mean time between two ticks. A single one may take twice as long.
pub(crate) const TICK: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct Ticker {
    ticks: Notify,
    heartbeats: Notify,
    /// When this member last got a heartbeat, or asked all voters to confirm it.
    last_contact: Mutex<Time>,
}

impl Ticker {
    /// Waits for the next tick.
    pub(crate) async fn tick(&self) {
        self.ticks.notified().await;
    }

    /// Records a heartbeat of the leader, or a round of confirmation that this member has begun as the leader.
    pub(crate) fn on_heartbeat(&self, now: Time) {
        *self.last_contact.lock().unwrap_or_else(PoisonError::into_inner) = now;
        self.heartbeats.notify_one();
    }
}

/// Runs until the library has stopped.
pub(crate) async fn run(service: Arc<Service>) {
    let Service { ticker, seat, options, .. } = &*service;
    let interval = options.times.heartbeat_interval();
    let mut metrics = seat.raft.server_metrics();
    let mut alarm = PlaneClock::alarm();
    let mut next_tick = Time::ZERO;
    let mut last_heartbeat = Time::ZERO;
    loop {
        let now = PlaneClock::now();
        let last_contact = *ticker.last_contact.lock().unwrap_or_else(PoisonError::into_inner);
        let is_tick = now >= next_tick;
        if is_tick {
            next_tick = PlaneClock::schedule(TICK).after(now);
            ticker.ticks.notify_waiters();
        }
        let membership = service.membership();
        let leads = service.leads().is_ok();
        let has_followers = leads && membership.voter_ids().any(|voter| voter != seat.store);
        let has_learners = leads && membership.membership().non_write_voter_ids().next().is_some();
        // A round of confirmation replaces a heartbeat, but not two in a row: it lacks the commit index.
        let due = |last: Time| (last.max(last_contact) + interval).min(last + interval * 2);
        let is_due = if has_followers { now >= due(last_heartbeat) } else { has_learners && is_tick };
        if is_due {
            last_heartbeat = now;
            // An error means that the member is stopping.
            let _ = seat.raft.trigger().heartbeat().await;
        }
        let deadline = if has_followers {
            due(last_heartbeat).min(next_tick + TICK)
        } else if leads {
            next_tick
        } else {
            next_tick.max(last_contact + TICK)
        };
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            () = ticker.heartbeats.notified() => {}
            () = alarm.wait(now, deadline) => {}
        }
    }
}
