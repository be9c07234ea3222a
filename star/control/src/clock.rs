//! The clock of the control plane's tasks: the machine's, unless a simulation drives the current thread.

use std::{cell::Cell, time::Duration};

use star_core::{
    Time,
    alarm::{self, Alarm, Schedule},
};

thread_local! {
    static SIMULATED: Cell<Option<Time>> = const { Cell::new(None) };
    static HAS_KERNEL_TIMERS: Cell<bool> = const { Cell::new(false) };
}

/// Like [`star_core::Clock`], but a simulation can set it.
#[derive(Clone, Copy, Debug)]
pub struct PlaneClock;

impl PlaneClock {
    /// Returns the current time.
    pub fn now() -> Time {
        SIMULATED.get().unwrap_or_else(|| star_core::Clock.now())
    }

    /// Returns whether a simulation drives this thread.
    pub fn is_simulated() -> bool {
        SIMULATED.get().is_some()
    }

    /// Sets the time of this thread. `None` returns it to the machine's clock.
    pub fn simulate(now: Option<Time>) {
        SIMULATED.set(now);
    }

    /// Lets [`Self::alarm`] use the kernel's timers on this thread. Its runtime must have I/O, and follow the machine's clock.
    pub fn use_kernel_timers() {
        HAS_KERNEL_TIMERS.set(true);
    }

    /// Returns a timer for times of this clock.
    pub fn alarm() -> Alarm {
        if HAS_KERNEL_TIMERS.get() { Alarm::of_kernel() } else { Alarm::default() }
    }

    /// Returns the multiples of `period` on the wall clock.
    pub fn schedule(period: Duration) -> Schedule {
        Schedule::new(period, Self::wall_offset())
    }

    pub(crate) fn wall_offset() -> Duration {
        if Self::is_simulated() { Duration::ZERO } else { alarm::wall_offset() }
    }
}

/// Paces a poll of the control plane. Polls and renewals of all servers coincide, so they share wake-ups and rounds of confirmation.
#[derive(Debug)]
pub struct PollTimer {
    period: Duration,
    alarm: Alarm,
}

impl PollTimer {
    /// Creates a timer for the current thread.
    pub fn new(period: Duration) -> Self {
        Self { period, alarm: PlaneClock::alarm() }
    }

    /// Waits for the next poll, for at most one period.
    pub async fn wait(&mut self) {
        self.wait_since(PlaneClock::now()).await;
    }

    /// Like [`Self::wait`], but counts from when the last poll `began`.
    pub async fn wait_since(&mut self, began: Time) {
        self.alarm.wait(PlaneClock::now(), PlaneClock::schedule(self.period).after(began)).await;
    }
}
