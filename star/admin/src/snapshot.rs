//! Fetches what the port shows without a key: statuses, request metrics, a summary of the buckets, and the last backups.

use std::{rc::Rc, time::Duration};

use bytes::Bytes;
use star_core::{
    Clock, Time,
    message::{Local, Response, ResponseBody, Wire, frame::FrameKind},
    metrics::RequestMetrics,
    network::TcpClient,
};
use tokio::sync::Mutex;

use super::State;
use crate::{
    backups::Backups,
    health::{Assessment, Level, judge},
    status::{self, ClusterStatus, ServerLine, buckets::Buckets},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const CACHED_FOR: Duration = Duration::from_millis(250);
const TEST_WRITES_CACHED_FOR: Duration = Duration::from_secs(1);
/// The buckets take a scan, and a request or two for each.
const BUCKETS_CACHED_FOR: Duration = Duration::from_secs(30);
const BACKUPS_CACHED_FOR: Duration = Duration::from_secs(5);

/// A result that concurrent requests share, so that many HTTP requests cause few requests to the servers.
pub(super) struct Cache<T>(Mutex<Option<Cached<T>>>);

struct Cached<T> {
    value: Rc<T>,
    expires: Time,
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Cache<T> {
    pub(super) async fn get(&self, compute: impl Future<Output = T>) -> Rc<T> {
        self.get_for(CACHED_FOR, compute).await
    }

    async fn get_for(&self, lifetime: Duration, compute: impl Future<Output = T>) -> Rc<T> {
        let mut entry = self.0.lock().await;
        if let Some(cached) = entry.as_ref().filter(|cached| Clock.now() < cached.expires) {
            return Rc::clone(&cached.value);
        }
        let value = Rc::new(compute.await);
        *entry = Some(Cached { value: Rc::clone(&value), expires: Clock.now() + lifetime });
        value
    }
}

impl State {
    pub(super) fn client(&self, addr: &str) -> TcpClient {
        status::single_client(addr, REQUEST_TIMEOUT, &self.credentials())
    }

    /// Returns what `star status` shows.
    pub(super) async fn cluster(&self) -> Rc<ClusterStatus> {
        let gather = async {
            let mut known = self.seeds();
            let credentials = self.credentials();
            let mut cluster = status::gather_with(&known, REQUEST_TIMEOUT, &credentials).await;
            // A server that has not joined knows no others.
            if status::newest(&cluster.servers).is_none()
                && let [(own, _)] = &self.options.own_servers[..]
            {
                let others = self.options.config.cluster.servers.iter().filter(|server| server.name != *own);
                known.extend(others.map(|server| (server.name.clone(), server.addr.clone())));
                cluster = status::gather_with(&known, REQUEST_TIMEOUT, &credentials).await;
            }
            cluster.take_out_strangers();
            cluster
        };
        self.cluster.get(Box::pin(gather)).await
    }

    /// Tries writes, and returns the judgement of `star status`.
    pub(super) async fn health(&self, cluster: &ClusterStatus) -> Assessment {
        let send = async { status::test_writes(cluster, REQUEST_TIMEOUT, &self.credentials()).await };
        let failed = self.test_writes.get_for(TEST_WRITES_CACHED_FOR, Box::pin(send)).await;
        judge(&ClusterStatus { failed_test_writes: Rc::unwrap_or_clone(failed), ..cluster.clone() })
    }

    /// Returns `None` if the buckets cannot be read.
    pub(super) async fn buckets(&self, cluster: &ClusterStatus) -> Rc<Option<Buckets>> {
        // Not cached, so that the first result after a start or an outage is not delayed.
        if judge(cluster).level == Level::Unavailable {
            return Rc::default();
        }
        let options = self.client_options(REQUEST_TIMEOUT, self.credentials());
        let gather = async { Buckets::gather(cluster, options, REQUEST_TIMEOUT).await.ok() };
        self.buckets.get_for(BUCKETS_CACHED_FOR, Box::pin(gather)).await
    }

    /// Returns `None` if the record of the last backups cannot be read.
    pub(super) async fn backups(&self, cluster: &ClusterStatus) -> Rc<Option<Backups>> {
        if judge(cluster).level == Level::Unavailable {
            return Rc::default();
        }
        let options = self.client_options(REQUEST_TIMEOUT, self.credentials());
        let gather = async { Backups::gather(cluster, options, REQUEST_TIMEOUT).await.ok() };
        self.backups.get_for(BACKUPS_CACHED_FOR, Box::pin(gather)).await
    }

    /// Returns `None` if the server does not respond.
    pub(super) async fn request_metrics(&self, server: &ServerLine, history_since_s: u64) -> Option<RequestMetrics> {
        server.own.as_ref()?;
        let mut header = Vec::new();
        Local::Metrics { history_since_s }.encode_header(&mut header);
        let (_, header, tail) =
            self.client(&server.addr).exchange(FrameKind::Local, &header, Bytes::new()).await.ok()?;
        let ResponseBody::Status(text) = Response::decode(&header, tail).ok()?.body else { return None };
        serde_json::from_str(&text).ok()
    }
}
