//! Posts messages to one target, until it accepts them.

use std::{cell::Cell, time::Duration};

use bytes::Bytes;
use hyper::Method;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use tracing::{info, warn};

use super::Target;
use crate::{
    error::{Code, Result},
    remote::{
        RequestError,
        pool::{Pool, connector},
    },
};

const REQUESTS_IN_FLIGHT: usize = 16;
const RESPOND_WITHIN: Duration = Duration::from_secs(30);
/// A body is only read so that its connection can be used again.
const BODY_WITHIN: Duration = Duration::from_secs(1);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
const WARN_EVERY: Duration = Duration::from_secs(60);

pub(super) struct Sender {
    target: Target,
    pool: Pool,
    headers: Vec<(&'static str, String)>,
    /// A message keeps its slot between its attempts, which limits the requests to a failing target.
    slots: Semaphore,
    warned_at: Cell<Option<Instant>>,
    is_reported_failing: Cell<bool>,
}

/// Describes a failure without the URL's path, which may be a secret.
fn describe(error: RequestError) -> String {
    match error {
        RequestError::Unreachable { address, reason } => format!("cannot connect to {address}: {reason}"),
        RequestError::Tls(reason) => format!("TLS has failed: {reason}. SSL_CERT_FILE can name a private CA"),
        RequestError::Interrupted(reason) => reason,
        other => format!("{other:?}"),
    }
}

impl Sender {
    pub(super) fn new(target: Target) -> Result<Self> {
        let url = target.url();
        let tls = (url.scheme_str() == Some("https")).then(|| connector(None)).transpose();
        let tls = tls.map_err(|error| Code::InternalError.because(describe(error)))?;
        let mut headers = vec![
            ("host", url.authority().map_or_default(ToString::to_string)),
            ("content-type", "application/json".to_owned()),
            ("user-agent", format!("star/{}", star_core::VERSION)),
        ];
        headers.extend(target.authorization().map(|value| ("authorization", value)));
        Ok(Self {
            target,
            pool: Pool::new(tls, RESPOND_WITHIN),
            headers,
            slots: Semaphore::new(REQUESTS_IN_FLIGHT),
            warned_at: Cell::default(),
            is_reported_failing: Cell::default(),
        })
    }

    /// Returns when the target has responded to the message with a status of 2xx.
    pub(super) async fn send(&self, message: Bytes) {
        let _slot = self.slots.acquire().await;
        let webhook = self.target.name();
        let mut backoff = BACKOFF_MIN;
        while let Err(reason) = self.post(message.clone()).await {
            if self.warned_at.get().is_none_or(|at| at.elapsed() >= WARN_EVERY) {
                self.warned_at.set(Some(Instant::now()));
                self.is_reported_failing.set(true);
                warn!(webhook, reason, "cannot deliver a notification; the gateway keeps trying");
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
        if backoff > BACKOFF_MIN && self.is_reported_failing.take() {
            info!(webhook, "the webhook accepts notifications again");
        }
    }

    async fn post(&self, message: Bytes) -> Result<(), String> {
        let url = self.target.url();
        let host = url.authority().expect("a target's URL has a host");
        let path = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
        let mut response =
            self.pool.send(&Method::POST, host, &path, &self.headers, message).await.map_err(describe)?;
        timeout(BODY_WITHIN, async { while let Ok(Some(_)) = response.next().await {} }).await.ok();
        if response.status.is_success() { Ok(()) } else { Err(format!("it responds with {}", response.status)) }
    }
}
