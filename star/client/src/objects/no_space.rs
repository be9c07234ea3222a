//! Retries writes that were refused for lack of space. In a small store, the writes in flight may be all that is in the way.

use std::time::Duration;

use star_core::{Clock, ErrorCode, Time, session::random_number};
use tokio::sync::Mutex;

use crate::ClientError;

/// How long a write is retried. Meanwhile, other writes end, and the servers delete unreferenced chunks.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The longest pause between attempts. Pauses are random, so that competing clients do not collide again.
const PAUSE_MS_MAX: u64 = 200;

/// The refused writes of one client. They retry one at a time, because concurrent ones would take each other's space.
#[derive(Debug, Default)]
pub(crate) struct RetryQueue {
    /// When a write last failed in spite of its retries. Those that were queued behind it then make only one more attempt.
    failed_at: Mutex<Option<Time>>,
}

fn lacks_space<T>(result: &Result<T, ClientError>) -> bool {
    result.as_ref().is_err_and(|error| error.has_code(ErrorCode::NoSpace))
}

impl RetryQueue {
    pub(super) async fn run<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let result = attempt().await;
        if !lacks_space(&result) {
            return result;
        }
        let refused_at = Clock.now();
        let mut failed_at = self.failed_at.lock().await;
        if *failed_at > Some(refused_at) {
            drop(failed_at);
            return attempt().await;
        }
        let deadline = Clock.now() + TIMEOUT;
        loop {
            let result = attempt().await;
            if !lacks_space(&result) || Clock.now() >= deadline {
                *failed_at = result.is_err().then(|| Clock.now());
                return result;
            }
            tokio::time::sleep(Duration::from_millis(random_number() % PAUSE_MS_MAX)).await;
        }
    }
}
