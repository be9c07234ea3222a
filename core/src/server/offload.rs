//! Offloads the connections of read-only clients to reader threads, and returns them when a client sends any other request.

use std::{
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use bytes::BytesMut;
use parking_lot::Mutex;

use crate::{
    metrics::OperationMetrics,
    security::{Access, Session},
};

/// Bounds on the consecutive reads after which a returned connection is offloaded again.
const READS_MIN: u32 = 4;
const READS_MAX: u32 = 1 << 16;

/// An offload that served this many reads was worth the two handoffs.
const READS_WORTH_OFFLOADING: u32 = 1024;

/// A callback that hands a connection to the reader threads.
pub type ReaderHandoff = Box<dyn Fn(OffloadedConnection)>;

/// The totals of one reader thread. Only that thread and the server's occasional snapshots take the lock.
pub type ReaderMetrics = Arc<Mutex<OperationMetrics>>;

/// A client connection in transit between the server's thread and a reader thread. Only its owner reads from it or writes to it.
#[derive(Debug)]
pub struct OffloadedConnection {
    /// The non-blocking socket.
    pub stream: TcpStream,
    /// Bytes received but not processed yet.
    pub input: BytesMut,
    /// Responses not yet written to the socket.
    pub output: Vec<u8>,
    /// The server's state for this connection.
    pub pass: OffloadState,
}

/// The server's state for an offloaded connection. The connection counts as open while this exists.
#[derive(Debug)]
pub struct OffloadState {
    pub(super) streak: ReadStreak,
    pub(super) offloaded: Arc<OffloadShared>,
    /// The TLS state. With it, `input` and `output` of the connection are plain, and the socket's bytes are not.
    pub tls: Option<Box<Session>>,
    /// The connection's rights.
    pub access: Access,
}

impl OffloadState {
    /// Counts reads that a reader thread has served.
    pub fn count_reads(&mut self, count: u32) {
        self.streak.reads_offloaded = self.streak.reads_offloaded.saturating_add(count);
        self.offloaded.reads.fetch_add(count.into(), Relaxed);
    }

    /// Registers a reader thread's totals with this connection's server. Returns `None` if that records no metrics.
    pub fn register_reader(&self) -> Option<ReaderMetrics> {
        let metrics = ReaderMetrics::default();
        self.offloaded.reader_metrics.lock().as_mut()?.push(Arc::clone(&metrics));
        Some(metrics)
    }

    /// Whether the server's thread wants the connection back with its next request.
    pub fn is_recalled(&self) -> bool {
        self.offloaded.is_recalled()
    }

    /// Returns the streak with which the connection resumes. A recall is not caused by the client, so it does not delay the next offload.
    pub(super) fn streak_on_return(&self) -> ReadStreak {
        if self.is_recalled() { self.streak } else { self.streak.after_return() }
    }
}

/// State that the server's thread shares with all offloaded connections.
#[derive(Debug, Default)]
pub(super) struct OffloadShared {
    reads: AtomicU64,
    is_recalled: AtomicBool,
    /// `None` if the server records no metrics.
    pub(super) reader_metrics: Mutex<Option<Vec<ReaderMetrics>>>,
}

impl OffloadShared {
    /// Returns the number of reads served since the last call.
    pub(super) fn take_reads(&self) -> u64 {
        self.reads.swap(0, Relaxed)
    }

    pub(super) fn recall(&self, is_recalled: bool) {
        self.is_recalled.store(is_recalled, Relaxed);
    }

    pub(super) fn is_recalled(&self) -> bool {
        self.is_recalled.load(Relaxed)
    }
}

/// A connection's run of consecutive reads, which decides when it is offloaded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadStreak {
    reads_wanted: u32,
    reads: u32,
    /// Reads that a reader thread served since the last offload.
    reads_offloaded: u32,
}

impl ReadStreak {
    /// Records a request.
    pub(super) fn record(&mut self, is_read: bool) {
        self.reads = if is_read { self.reads.saturating_add(1) } else { 0 };
    }

    /// Whether the streak is long enough to offload the connection.
    pub(super) fn is_long_enough(self) -> bool {
        self.reads >= self.reads_wanted
    }

    /// Starts a new streak for a returned connection. After a short offload, the next one takes four times as many reads.
    fn after_return(self) -> Self {
        let reads_wanted = if self.reads_offloaded < READS_WORTH_OFFLOADING { self.reads_wanted * 4 } else { 0 };
        Self { reads_wanted: reads_wanted.clamp(READS_MIN, READS_MAX), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reading_client_is_offloaded_at_once_and_after_a_return_only_with_backoff() {
        let mut streak = ReadStreak::default();
        assert!(streak.is_long_enough(), "a new connection is offloaded at its first read");
        let mut streaks = Vec::new();
        for _ in 0..12 {
            streak = streak.after_return();
            streak.record(false);
            streaks.push((1..100_000).find(|_| {
                streak.record(true);
                streak.is_long_enough()
            }));
        }
        assert_eq!((streaks[0], streaks[1], streaks[11]), (Some(4), Some(16), Some(65_536)));

        // An occasional read of a dirty key does not keep the client off the reader threads.
        let mut pass = OffloadState { streak, offloaded: Arc::default(), tls: None, access: Access::default() };
        pass.count_reads(READS_WORTH_OFFLOADING);
        assert_eq!(pass.streak_on_return().reads_wanted, READS_MIN);
    }

    #[test]
    fn a_recalled_client_may_be_offloaded_again_at_once() {
        let pass = OffloadState {
            streak: ReadStreak::default(),
            offloaded: Arc::default(),
            tls: None,
            access: Access::default(),
        };
        assert!(!pass.streak_on_return().is_long_enough());
        pass.offloaded.recall(true);
        assert!(pass.streak_on_return().is_long_enough());
    }
}
