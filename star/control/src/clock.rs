//! The clock of the control plane's tasks: the machine's, unless a simulation drives the current thread.

use std::cell::Cell;

use star_core::Time;

thread_local! {
    static SIMULATED: Cell<Option<Time>> = const { Cell::new(None) };
}

/// Like [`star_core::Clock`], but a simulation can set it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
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
}
