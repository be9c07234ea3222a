//! Asks Star's servers for how long they have used the ring route.

use std::time::Duration;

use bytes::Bytes;
use star_bench::{Security, Target};
use star_core::{
    Clock, Time,
    message::{Local, Response, ResponseBody, Wire, frame::FrameKind},
    metrics::RequestMetrics,
    network::{ClientOptions, TcpClient},
    security::Credentials,
};
use tokio::task::JoinHandle;

/// A connection to each server.
#[derive(Clone, Debug)]
pub(in crate::compare) struct RingClients(Vec<TcpClient>);

/// For each server, its time on the ring so far, and when that response arrived.
pub(super) type Responses = Vec<JoinHandle<Option<(Duration, Time)>>>;

impl RingClients {
    pub(in crate::compare) fn new(targets: &[Target], security: &Security) -> Self {
        let credentials = if let Security::Star(own) = security { own.clone() } else { Credentials::none() };
        let options = ClientOptions { pool_size: 1, credentials, ..ClientOptions::default() };
        Self(targets.iter().map(|target| TcpClient::new(target.addr.clone(), options.clone())).collect())
    }

    /// Asks all servers in the background, so that the load continues.
    pub(super) fn request(&self) -> Responses {
        self.0.iter().map(|client| tokio::spawn(ring_time(client.clone()))).collect()
    }
}

async fn ring_time(client: TcpClient) -> Option<(Duration, Time)> {
    let mut header = Vec::new();
    Local::Metrics { history_since_s: u64::MAX }.encode_header(&mut header);
    let (_, header, tail) = client.exchange(FrameKind::Local, &header, Bytes::new()).await.ok()?;
    let ResponseBody::Status(text) = Response::decode(&header, tail).ok()?.body else { return None };
    let metrics: RequestMetrics = serde_json::from_str(&text).ok()?;
    Some((Duration::from_millis(metrics.ring_ms), Clock.now()))
}

/// Returns the servers' mean share of time on the ring between two requests, or `None` if one has not responded.
pub(super) async fn share(before: Responses, after: Responses) -> Option<f64> {
    let servers = before.len() as f64;
    let mut sum = 0.0;
    for (before, after) in before.into_iter().zip(after) {
        let (ring_before, start) = before.await.ok()??;
        let (ring_after, end) = after.await.ok()??;
        // A server adds whole ticks, so its count can exceed the interval.
        let ring = ring_after.saturating_sub(ring_before).min(end.since(start));
        sum += ring.div_duration_f64(end.since(start));
    }
    Some(sum / servers).filter(|share| share.is_finite())
}
