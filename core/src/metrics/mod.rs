//! Request metrics: counts, errors, bytes and latency by operation, and their recent history.

mod histogram;
mod history;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::{
    histogram::Histogram,
    history::{History, Traffic},
};

/// The requests of a server or a gateway since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestMetrics {
    /// The totals, by the name of the operation.
    pub operations: BTreeMap<String, OperationMetrics>,
    /// The number of open connections.
    pub connections: u64,
    /// The recent traffic; see [`History::since`].
    pub history: Vec<(u64, Traffic)>,
}

/// The totals of one operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OperationMetrics {
    /// The latency of all answered requests, including failed ones.
    pub latency: Histogram,
    /// The number of failed requests, by error code.
    pub errors: BTreeMap<String, u64>,
    /// The bytes of values in requests.
    pub received_bytes: u64,
    /// The bytes of values in responses.
    pub sent_bytes: u64,
}

impl OperationMetrics {
    /// Adds another thread's totals.
    pub fn add(&mut self, other: &Self) {
        self.latency.add(&other.latency);
        other.errors.iter().for_each(|(code, count)| self.count_errors(code, *count));
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
    }

    /// Counts failed requests. `code` must come from a fixed set.
    #[cold]
    pub fn count_errors(&mut self, code: &str, count: u64) {
        *self.errors.entry(code.to_owned()).or_default() += count;
    }
}
