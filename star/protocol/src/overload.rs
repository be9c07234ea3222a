//! Detects that a server keeps refusing most of its clients' writes as `OVERLOADED`, so that its status can say so.

use std::{mem, time::Duration};

use star_types::{error::ErrorCode, message::ResponseBody, time::Time};

const WINDOW: Duration = Duration::from_secs(3);

/// A shorter burst is ordinary backpressure, which the clients' retries hide.
const WINDOWS_MIN: u32 = 2;

/// Compares refused and accepted writes by their charged bytes, so that a request with many keys counts for all of them.
#[derive(Debug, Default)]
pub(crate) struct OverloadDetector {
    window_start: Time,
    accepted_bytes: u64,
    refused_bytes: u64,
    /// The number of consecutive windows, up to the last complete one, with more refused bytes than accepted ones.
    overloaded_windows: u32,
}

impl OverloadDetector {
    #[inline]
    pub(crate) fn record_accepted(&mut self, charged_bytes: u64) {
        self.accepted_bytes += charged_bytes;
    }

    /// Counts a write if its response is `OVERLOADED`.
    #[cold]
    pub(crate) fn record_refusal(&mut self, response: &ResponseBody, charged_bytes: u64) {
        if matches!(response, ResponseBody::Error(failure) if failure.code == ErrorCode::Overloaded) {
            self.refused_bytes += charged_bytes;
        }
    }

    /// Counts a write that this server had accepted, and the leader has refused.
    #[cold]
    pub(crate) fn record_leader_refusal(&mut self, response: &ResponseBody, charged_bytes: u64) {
        // Twice, because it was counted as accepted.
        self.record_refusal(response, 2 * charged_bytes);
    }

    pub(crate) fn on_tick(&mut self, now: Time) {
        if now.since(self.window_start) >= WINDOW {
            let is_overloaded = mem::take(&mut self.refused_bytes) > mem::take(&mut self.accepted_bytes);
            self.overloaded_windows = if is_overloaded { self.overloaded_windows.saturating_add(1) } else { 0 };
            self.window_start = now;
        }
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        self.overloaded_windows >= WINDOWS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a server is overloaded after each window. A window has its accepted bytes, and its refused ones.
    fn verdicts<const N: usize>(code: ErrorCode, windows: [(u64, u64); N]) -> [bool; N] {
        let (mut detector, mut now) = (OverloadDetector::default(), Time::ZERO);
        windows.map(|(accepted, refused)| {
            detector.record_accepted(accepted);
            detector.on_tick(now + WINDOW / 2);
            detector.record_refusal(&ResponseBody::error(code, "no"), refused);
            now = now + WINDOW;
            detector.on_tick(now);
            detector.is_overloaded()
        })
    }

    #[test]
    fn a_lasting_overload_is_reported_until_it_ends() {
        assert_eq!(verdicts(ErrorCode::Overloaded, [(1, 2), (0, 1), (1, 9), (0, 0)]), [false, true, true, false]);
    }

    #[test]
    fn bursts_few_refusals_and_other_refusals_are_not_reported() {
        assert_eq!(verdicts(ErrorCode::Overloaded, [(1, 9), (9, 0), (1, 9)]), [false; 3]);
        assert_eq!(verdicts(ErrorCode::Overloaded, [(9, 1); 3]), [false; 3]);
        assert_eq!(verdicts(ErrorCode::NoLease, [(0, 9); 3]), [false; 3]);
    }
}
