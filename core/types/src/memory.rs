//! The memory budget of this process, and each consumer's share of it. `DESIGN/memory.md` describes how the shares are enforced.

mod large_response;
mod limits;
mod reservation;
mod usage;

use std::sync::{
    LazyLock,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

pub use self::large_response::LargeResponse;
pub use self::{
    limits::{Resource, cgroup_memory, machine_memory},
    reservation::Reservation,
    usage::{Gauge, MemoryUsage, ShareUsage},
};

const GIB: u64 = 1 << 30;

/// The smallest budget that can be configured.
pub const BUDGET_BYTES_MIN: u64 = 128 << 20;

/// The configured budget, or 0.
static CONFIGURED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Whether the process runs an S3 gateway.
static HAS_GATEWAY: AtomicBool = AtomicBool::new(false);

/// The most that a gateway's connections take from the store's share, and the least that they leave. The store must hold a value.
const GATEWAY_BYTES_MAX: u64 = 128 << 20;
const STORE_BYTES_MIN: u64 = 80 << 20;

static USED_BYTES: [AtomicU64; Consumer::COUNT] = [const { AtomicU64::new(0) }; Consumer::COUNT];

/// A part of the process that takes memory in proportion to its data or its load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consumer {
    /// The mapped stores.
    Store,
    /// The sorted keys, which listings use.
    Keys,
    /// Incomplete messages from clients and other servers.
    Requests,
    /// Responses that clients have not read.
    Responses,
    /// Evicted values that are being read from disk, or are cached.
    DiskReads,
    /// The replies that a joining server has requested.
    CatchUp,
    /// The buffers of streamed uploads and downloads.
    Transfers,
    /// The socket and TLS buffers of HTTP connections.
    Connections,
}

impl Consumer {
    const COUNT: usize = Self::Connections as usize + 1;

    fn counter(self) -> &'static AtomicU64 {
        &USED_BYTES[self as usize]
    }

    /// Returns the sum of this consumer's gauges and reservations.
    pub fn used_bytes(self) -> u64 {
        self.counter().load(Relaxed)
    }
}

/// The memory that one process may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The size of the budget.
    pub bytes: u64,
}

impl Budget {
    /// Returns a budget of this size. With 0 it is the limit of the process's cgroup, or else the machine's memory.
    pub fn new(bytes: u64) -> Self {
        static DETECTED_BYTES: LazyLock<u64> = LazyLock::new(|| machine_memory().bytes);
        Self { bytes: if bytes > 0 { bytes } else { *DETECTED_BYTES } }
    }

    /// Returns the budget of this process.
    pub fn current() -> Self {
        Self::new(CONFIGURED_BYTES.load(Relaxed))
    }

    /// Applies `[limits] memory_bytes_max` to this process. 0 changes nothing.
    pub fn configure(bytes: u64) {
        if bytes > 0 {
            CONFIGURED_BYTES.store(bytes, Relaxed);
        }
    }

    /// Returns why the budget of this process may get it killed, if it may.
    pub fn warning() -> Option<String> {
        let [budget_mib, limit_mib] = [Self::current(), Self::new(0)].map(|budget| budget.bytes >> 20);
        if limit_mib < BUDGET_BYTES_MIN >> 20 {
            Some(format!(
                "the memory limit is {limit_mib} MiB, so large requests may get the process killed. Allow it at least 128 MiB"
            ))
        } else {
            (budget_mib > limit_mib).then(|| {
                format!("[limits] memory_bytes_max is {budget_mib} MiB, but the process may use only {limit_mib} MiB. Lower it, or set it to 0")
            })
        }
    }

    /// Records that this process runs an S3 gateway. Each of its connections takes memory, however little it buffers.
    pub fn add_gateway() {
        HAS_GATEWAY.store(true, Relaxed);
    }

    /// Returns the bytes that the stores of this process may take together.
    pub fn own_store_bytes(self) -> u64 {
        let share = self.share(Consumer::Store);
        let for_gateway =
            if HAS_GATEWAY.load(Relaxed) { share.saturating_sub(STORE_BYTES_MIN).min(GATEWAY_BYTES_MAX) } else { 0 };
        share - for_gateway
    }

    /// Returns the bytes that stores leave to the heap and the page cache: half of a small budget, and a quarter of a large one.
    fn heap_bytes(self) -> u64 {
        (self.bytes / 4).max((self.bytes / 2).min(GIB))
    }

    /// Returns the bytes that one client's frame may take beside a full store and an idle server's heap.
    pub fn frame_bytes(self) -> u64 {
        self.heap_bytes().saturating_sub(24 << 20).max(24 << 20)
    }

    /// Returns the bytes that a server may copy together into responses at a time: from chunks, or for a request with many keys.
    ///
    /// They are on the heap, beside the shares. One response at a time may exceed this, if the machine has the memory.
    pub fn assembly_bytes(self) -> u64 {
        (self.bytes.saturating_sub(192 << 20) / 5).max(8 << 20)
    }

    /// Returns the bytes that keys may take on the heap if they cannot move to disk: all that the store leaves, less a reserve.
    pub fn resident_key_bytes(self) -> u64 {
        self.heap_bytes() - (self.bytes / 16).min(GIB)
    }

    /// Returns the bytes that a consumer may take.
    pub fn share(self, consumer: Consumer) -> u64 {
        let heap_bytes = self.heap_bytes();
        match consumer {
            Consumer::Store => self.bytes - heap_bytes,
            Consumer::Transfers => heap_bytes / 4,
            Consumer::Keys | Consumer::Responses | Consumer::DiskReads | Consumer::Connections => heap_bytes / 8,
            Consumer::Requests | Consumer::CatchUp => heap_bytes / 16,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Consumer::*, *};

    #[test]
    fn the_shares_fit_into_the_budget() {
        for bytes in [BUDGET_BYTES_MIN, 512 << 20, 3 * GIB, 1024 * GIB] {
            let all: [_; Consumer::COUNT] =
                [Store, Keys, Requests, Responses, DiskReads, CatchUp, Transfers, Connections];
            let shares = all.map(|consumer| Budget::new(bytes).share(consumer));
            assert!(shares.iter().sum::<u64>() < bytes && shares[0] >= bytes / 2, "{shares:?}");
        }
    }
}
