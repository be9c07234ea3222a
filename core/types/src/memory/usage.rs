//! Counts the memory of each consumer, for the status and the metrics.

use std::{collections::BTreeMap, fs, sync::atomic::Ordering::Relaxed};

use serde::{Deserialize, Serialize};

use super::{Budget, Consumer, limits::kibibyte_field};

/// The consumers that count their memory. The replies of a catch-up count as requests while they arrive.
const COUNTED: [(Consumer, &str); 7] = [
    (Consumer::Store, "store"),
    (Consumer::Keys, "keys"),
    (Consumer::Requests, "requests"),
    (Consumer::Responses, "responses"),
    (Consumer::DiskReads, "disk_reads"),
    (Consumer::Transfers, "transfers"),
    (Consumer::Connections, "connections"),
];

/// One owner's part of a consumer's memory. It counts until it is dropped.
#[derive(Debug)]
pub struct Gauge {
    consumer: Consumer,
    bytes: u64,
}

impl Gauge {
    /// Creates a gauge of 0 bytes.
    pub fn new(consumer: Consumer) -> Self {
        Self { consumer, bytes: 0 }
    }

    /// Returns the last value.
    pub fn get(&self) -> u64 {
        self.bytes
    }

    /// Replaces the value.
    pub fn set(&mut self, bytes: u64) {
        self.consumer.counter().fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for Gauge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Where a process's memory is: the field `memory` of a server's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryUsage {
    /// The size of the budget.
    pub budget_bytes: u64,
    /// The resident private memory. It includes all shares but the store's.
    pub heap_bytes: u64,
    /// The shares, by the names of their consumers.
    pub shares: BTreeMap<String, ShareUsage>,
}

/// One consumer's share of the budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareUsage {
    /// The bytes that it takes.
    pub used_bytes: u64,
    /// The size of its share.
    pub share_bytes: u64,
}

impl MemoryUsage {
    /// Measures this process.
    pub fn measure() -> Self {
        let budget = Budget::current();
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let share = |(consumer, name): (Consumer, &str)| {
            let share_bytes =
                if consumer == Consumer::Store { budget.own_store_bytes() } else { budget.share(consumer) };
            (name.to_owned(), ShareUsage { used_bytes: consumer.used_bytes(), share_bytes })
        };
        Self {
            budget_bytes: budget.bytes,
            heap_bytes: kibibyte_field(&status, "RssAnon:").unwrap_or_default(),
            shares: COUNTED.map(share).into(),
        }
    }
}
