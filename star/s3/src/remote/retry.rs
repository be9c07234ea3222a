//! Repeats failed requests, with exponential backoff.

use std::time::Duration;

use star_core::session::random_number;
use tokio::time::{Instant, sleep};

use super::{Client, RequestError, Result};

const PAUSE_MS_MAX: u64 = 5000;

/// What decides whether a request is sent again.
#[derive(Debug)]
pub struct FailedAttempt<'a> {
    /// Why the attempt has failed.
    pub error: &'a RequestError,
    /// The first attempt has number 1.
    pub number: u32,
    /// The time since the first attempt has failed.
    pub elapsed: Duration,
    /// Whether the client has ever had a connection.
    pub has_connected: bool,
    /// Whether the server has responded since the client last gave up on a request for lack of a response.
    pub has_responded: bool,
}

/// The failed attempts of one request.
#[derive(Debug, Default)]
pub struct Retries {
    count: u32,
    first_failure: Option<Instant>,
}

impl Retries {
    /// Waits before the next attempt, or returns the error.
    pub async fn wait(&mut self, client: &Client, error: RequestError) -> Result<()> {
        self.count += 1;
        let attempt = FailedAttempt {
            error: &error,
            number: self.count,
            elapsed: self.first_failure.get_or_insert_with(Instant::now).elapsed(),
            has_connected: client.pool.has_connected.get(),
            has_responded: client.pool.has_responded.get(),
        };
        if !(client.options.may_retry)(&attempt) {
            if matches!(error, RequestError::Unreachable { .. } | RequestError::Interrupted(_)) {
                client.pool.has_responded.set(false);
            }
            return Err(error);
        }
        let longest_ms = (25_u64 << self.count.min(16)).min(PAUSE_MS_MAX);
        sleep(Duration::from_millis(longest_ms / 2 + random_number() % (longest_ms / 2))).await;
        Ok(())
    }
}
