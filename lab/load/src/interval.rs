//! The interval of a load in which operations count.

use std::{cell::Cell, time::Duration};

use star_core::Time;
use tokio::sync::SetOnce;

/// Operations count if they are due in this interval.
///
/// A closed loop sends nothing while its clients wait for responses. Its interval therefore starts with the first operation after the
/// warm-up. At a fixed time, one slow response could span the whole interval, and the report would show neither operations nor errors.
#[derive(Debug)]
pub(crate) struct Interval {
    start: Cell<Time>,
    length: Duration,
    is_fixed: SetOnce<()>,
}

impl Interval {
    /// An interval that starts at `start`, for an open loop.
    pub(crate) fn fixed(start: Time, length: Duration) -> Self {
        Self { start: Cell::new(start), length, is_fixed: SetOnce::new_with(Some(())) }
    }

    /// An interval that starts with the first operation from `earliest` on, for a closed loop.
    pub(crate) fn from_first_operation(earliest: Time, length: Duration) -> Self {
        Self { start: Cell::new(earliest), length, is_fixed: SetOnce::new() }
    }

    /// Records that a client can send an operation at `now`.
    pub(crate) fn client_is_ready(&self, now: Time) {
        if !self.is_fixed() && now >= self.start() {
            self.start.set(now);
            self.is_fixed.set(()).expect("the start is not fixed yet");
        }
    }

    /// Whether the start can no longer move.
    pub(crate) fn is_fixed(&self) -> bool {
        self.is_fixed.initialized()
    }

    pub(crate) async fn wait_until_fixed(&self) {
        self.is_fixed.wait().await;
    }

    pub(crate) fn start(&self) -> Time {
        self.start.get()
    }

    pub(crate) fn end(&self) -> Time {
        self.start() + self.length
    }
}
