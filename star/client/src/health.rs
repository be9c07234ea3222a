//! Which servers answer. A server that is paused or cut off takes connections and requests, and says nothing: only time tells.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use star_core::{
    Clock, Time,
    message::{Operation, RequestBody},
};

use crate::{throttle::Throttle, write_route::WriteLatency};

/// How long a read waits for a sign of life before it asks for one: at least, at most, and before anything is known.
const PATIENCE_MIN: Duration = Duration::from_millis(15);
const PATIENCE_MAX: Duration = Duration::from_millis(500);
const PATIENCE_AT_FIRST: Duration = Duration::from_millis(50);
/// The least for a write: it has to wait for other servers, and costs more a second time.
const PATIENCE_WRITE: Duration = Duration::from_millis(250);

/// A server that says nothing is asked for a sign of life this often at most, and may take so long for it.
const PROBE_EVERY: Duration = Duration::from_millis(250);
pub(super) const PROBE_WITHIN: Duration = Duration::from_secs(2);

/// How one server has answered this client lately.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// When it answered last, whatever it was asked, as [`Time`] in a number.
    heard: AtomicU64,
    /// Whether others are asked instead, as long as there are any.
    silent: AtomicBool,
    /// When it may be asked for a sign of life again.
    probe_at: Throttle,
    pub(super) write_latency: WriteLatency,
}

impl Health {
    pub(super) fn is_silent(&self) -> bool {
        self.silent.load(Ordering::Relaxed)
    }

    pub(super) fn note_answer(&self, now: Time) {
        self.heard.store(now.0, Ordering::Relaxed);
        // Mostly it is false already, and a line of memory that nobody writes is shared by all threads.
        if self.is_silent() {
            self.silent.store(false, Ordering::Relaxed);
        }
    }

    pub(super) fn note_silence(&self) {
        self.silent.store(true, Ordering::Relaxed);
    }

    /// Returns true to one caller if the server may be asked for a sign of life again.
    pub(super) fn claim_probe(&self) -> bool {
        self.probe_at.claim(Clock.now(), PROBE_EVERY)
    }

    pub(super) fn heard(&self) -> Time {
        Time(self.heard.load(Ordering::Relaxed))
    }
}

/// How long reads take, as a rule.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// In nanoseconds, smoothed as the round trips of TCP are (RFC 6298); 0 before the first.
    usual: AtomicU64,
    spread: AtomicU64,
}

impl Pace {
    pub(super) fn note(&self, took: Duration) {
        let took = took.as_nanos() as u64;
        let (usual, spread) = (self.usual.load(Ordering::Relaxed), self.spread.load(Ordering::Relaxed));
        // Two that note at once may lose one of them, which does no harm.
        let (usual, spread) = match usual {
            0 => (took.max(1), took / 2),
            _ => (usual - usual / 8 + took / 8, spread - spread / 4 + usual.abs_diff(took) / 4),
        };
        self.usual.store(usual.max(1), Ordering::Relaxed);
        self.spread.store(spread, Ordering::Relaxed);
    }

    /// How long a request waits for a sign of life before it asks for one.
    pub(super) fn patience(&self, body: &RequestBody) -> Duration {
        let (usual, spread) = (self.usual.load(Ordering::Relaxed), self.spread.load(Ordering::Relaxed));
        let of_reads = match usual {
            0 => PATIENCE_AT_FIRST,
            _ => Duration::from_nanos(usual + 4 * spread).clamp(PATIENCE_MIN, PATIENCE_MAX),
        };
        let lists_keys = matches!(body, RequestBody::List(list) if list.delimiter.is_none());
        if is_read(body) || lists_keys { of_reads } else { of_reads.max(PATIENCE_WRITE) }
    }
}

/// Whether it reads keys, which any server that serves their stars can do at once.
pub(super) fn is_read(body: &RequestBody) -> bool {
    match body {
        RequestBody::Object(request) => Operation::READS.contains(&request.operation()),
        body => matches!(body, RequestBody::Get { .. } | RequestBody::GetMany { .. }),
    }
}

#[cfg(test)]
mod tests {
    use star_core::Key;

    use super::*;

    #[test]
    fn patience_follows_what_reads_take() {
        let pace = Pace::default();
        let (read, write) = (RequestBody::Get { key: Key::new("k") }, RequestBody::Status);
        assert_eq!((pace.patience(&read), pace.patience(&write)), (PATIENCE_AT_FIRST, PATIENCE_WRITE));
        (0..100).for_each(|_| pace.note(Duration::from_micros(80)));
        assert_eq!(pace.patience(&read), PATIENCE_MIN);
        (0..100).for_each(|_| pace.note(Duration::from_millis(90)));
        let slow = pace.patience(&read);
        assert!((Duration::from_millis(85)..Duration::from_millis(150)).contains(&slow), "{slow:?}");
        (0..100).for_each(|_| pace.note(Duration::from_secs(9)));
        assert_eq!(pace.patience(&read), PATIENCE_MAX);
    }
}
