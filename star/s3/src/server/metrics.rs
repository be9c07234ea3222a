//! Counts and times the gateway's requests. Each thread has its own totals, so their locks are uncontended.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use star_core::{
    Clock,
    metrics::{History, OperationMetrics, RequestMetrics, Traffic},
};

/// The name of the operations that have no metrics of their own.
pub(crate) const OTHER: &str = "Other";
const READS: [&str; 2] = ["GetObject", "HeadObject"];
const WRITES: [&str; 6] =
    ["PutObject", "CopyObject", "UploadPart", "CompleteMultipartUpload", "DeleteObject", "DeleteObjects"];
/// The errors that are the gateway's fault. Others, such as `NoSuchKey`, are normal results.
const FAILURES: [&str; 2] = ["InternalError", "SlowDown"];

#[derive(Debug, Default)]
pub(crate) struct ThreadMetrics {
    pub(crate) operations: BTreeMap<&'static str, OperationMetrics>,
    pub(super) connections: u64,
}

/// The metrics of a gateway; see [`crate::Settings::metrics`].
#[derive(Debug, Default)]
pub struct Metrics {
    threads: Mutex<Vec<Arc<Mutex<ThreadMetrics>>>>,
    history: Mutex<History>,
}

impl Metrics {
    /// Returns the totals of all threads, and the history.
    pub fn snapshot(&self) -> RequestMetrics {
        let mut metrics = self.totals();
        metrics.history = self.history.lock().since(0);
        metrics
    }

    fn totals(&self) -> RequestMetrics {
        let mut metrics = RequestMetrics::default();
        metrics
            .operations
            .extend(READS.into_iter().chain(WRITES).map(|name| (name.into(), OperationMetrics::default())));
        for thread in self.threads.lock().iter() {
            let thread = thread.lock();
            metrics.connections += thread.connections;
            for (name, totals) in &thread.operations {
                metrics.operations.entry((*name).to_owned()).or_default().add(totals);
            }
        }
        metrics
    }

    pub(super) fn add_thread(&self) -> Arc<Mutex<ThreadMetrics>> {
        let thread = Arc::default();
        self.threads.lock().push(Arc::clone(&thread));
        thread
    }

    pub(super) async fn keep_history(self: Arc<Self>) {
        let mut timer = tokio::time::interval(Duration::from_secs(1));
        loop {
            timer.tick().await;
            let operations = self.totals().operations;
            let mut traffic = Traffic::default();
            READS.into_iter().for_each(|name| traffic.reads.add(&operations[name].latency));
            WRITES.into_iter().for_each(|name| traffic.writes.add(&operations[name].latency));
            traffic.errors =
                operations.values().flat_map(|one| FAILURES.map(|code| one.errors.get(code))).flatten().sum();
            self.history.lock().sample(Clock.unix_ms() / 1000, &traffic);
        }
    }
}

/// Returns the label `op` for the name of an operation.
pub(crate) fn label(operation: &'static str) -> &'static str {
    match operation {
        "PostObject" => "PutObject",
        "UploadPartCopy" => "UploadPart",
        "ListObjects" | "ListObjectsV2" | "ListObjectVersions" => "ListObjects",
        "AbortMultipartUpload" | "CreateMultipartUpload" | "ListBuckets" => operation,
        _ if READS.contains(&operation) || WRITES.contains(&operation) => operation,
        _ => OTHER,
    }
}
