//! The S3 clients, which compete for a few keys through random gateways.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use star_cli::error::CliError;
use star_core::Clock;
use star_history::random::Random;

use super::{
    body,
    history::{Condition, Event},
    http::Http,
    recorder::{Recorder, Request},
};

pub(super) const CLIENTS: u32 = 8;
pub(super) const BUCKETS: [&str; 2] = ["plain", "versioned"];
const VERSIONING: &[u8] = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

/// The keys that are in use at one time, in each bucket.
const KEYS: u64 = 2;
/// The clients move to new keys after this many requests. That bounds the versions of a key.
const REQUESTS_PER_GENERATION: u64 = 1000;
/// These bound the history and the versioned bucket, however long a run is.
const REQUESTS_MAX: u32 = 500_000;
const LARGE_BODIES_MAX: u32 = 40;
/// Clients send at multiples of an interval, so that their requests overlap.
const INTERVAL_MIN: Duration = Duration::from_millis(25);
/// How long a request is repeated before and after the faults.
const RETRY_FOR: Duration = Duration::from_secs(45);

pub(super) struct Workload {
    pub(super) recorder: Recorder,
    /// Ends the clients.
    pub(super) is_over: AtomicBool,
    /// Also ends the retries of other requests.
    pub(super) is_cancelled: AtomicBool,
    requests: AtomicU64,
    interval: Duration,
    large_every: Duration,
    /// The earliest time of the next large body, in nanoseconds.
    large_at: AtomicU64,
}

impl Workload {
    pub(super) fn new(run: Duration) -> Self {
        Self {
            recorder: Recorder::default(),
            is_over: AtomicBool::new(false),
            is_cancelled: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            interval: (run * CLIENTS / REQUESTS_MAX).max(INTERVAL_MIN),
            large_every: (run / LARGE_BODIES_MAX).max(Duration::from_secs(1)),
            large_at: AtomicU64::new(0),
        }
    }

    /// Creates the buckets, and waits until every gateway has them.
    pub(super) fn prepare(&self, http: &Http) -> Result<(), CliError> {
        let setup = [("/plain", &[][..]), ("/versioned", &[]), ("/versioned?versioning", VERSIONING)];
        let probes = (0..http.hosts.len()).map(|gateway| (gateway, "HEAD", "/versioned", &[][..]));
        for (gateway, method, path, body) in setup.map(|(path, body)| (0, "PUT", path, body)).into_iter().chain(probes)
        {
            let failed = |why: String| CliError::new(format!("{method} {path} failed at S3 gateway {gateway}: {why}"));
            self.retry(|| match http.send(gateway, method, path, None, body) {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(failed(format!("status {}: {}", response.status, response.text()))),
                Err(error) => Err(failed(error.to_string())),
            })?;
        }
        Ok(())
    }

    /// Runs one client until the run is over.
    pub(super) fn run_client(&self, http: &Http, client: usize, mut random: Random) {
        // Each client omits one gateway. Otherwise all would soon wait for a paused one, and no object would change during the pause.
        let count = http.hosts.len();
        let gateways: Vec<_> = (0..count).filter(|gateway| *gateway != client % count).collect();
        while !self.is_over.load(Relaxed) {
            let number = self.requests.fetch_add(1, Relaxed);
            let path =
                format!("/{}/{}-{}", random.pick(&BUCKETS), number / REQUESTS_PER_GENERATION, random.below(KEYS));
            let kind = random.weighted(&[3, 2, 2, 2, 4]);
            let mut send = |request| self.recorder.send(http, *random.pick(&gateways), &path, request);
            let put = |condition| Request::Put(body::id(number, self.is_large_due()), condition);
            let request = match kind {
                0 => Request::Get,
                1 => Request::Delete,
                2 => put(Condition::Always),
                3 => put(Condition::IfNoneMatch),
                _ => match send(Request::Get) {
                    Some(Event::Found(id)) => put(Condition::IfMatch(id)),
                    _ => put(Condition::IfNoneMatch),
                },
            };
            send(request);
            let interval = self.interval.as_nanos() as u64;
            sleep(Duration::from_nanos(interval - Clock.now().0 % interval));
        }
    }

    /// Reads every key through every gateway.
    pub(super) fn read_all(&self, http: &Http) -> Result<(), CliError> {
        let paths: Vec<_> = self.recorder.lock().history.keys().cloned().collect();
        for path in &paths {
            for gateway in 0..http.hosts.len() {
                let failed = || CliError::new(format!("gateway {gateway} does not return {path} after the faults"));
                self.retry(|| self.recorder.send(http, gateway, path, Request::Get).map(drop).ok_or_else(failed))?;
            }
        }
        Ok(())
    }

    fn is_large_due(&self) -> bool {
        let now = Clock.now();
        self.large_at.try_update(Relaxed, Relaxed, |at| (at <= now.0).then(|| (now + self.large_every).0)).is_ok()
    }

    fn retry(&self, attempt: impl Fn() -> Result<(), CliError>) -> Result<(), CliError> {
        let deadline = Clock.now() + RETRY_FOR;
        loop {
            match attempt() {
                Err(_) if Clock.now() < deadline && !self.is_cancelled.load(Relaxed) => sleep(INTERVAL_MIN),
                result => return result,
            }
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "each client has its own thread")]
fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}
