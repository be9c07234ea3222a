//! The slow path of the zero-copy read `get_ref`: waits briefly for an object to reach the local server's shared-memory store, so that the
//! caller need not keep a copy.

use std::time::Duration;

use star_core::{Clock, KeyRef};
use tokio::time::{sleep, timeout};

use super::{ClientError, ObjectRef, StarClient, mapped::LocalRead};

/// How often the mapped store is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Smaller objects are returned as a copy without waiting.
const WAIT_FROM_BYTES: usize = 1 << 20;
/// The wait for the mapped store: a base time, an addition per MiB, and an upper limit.
const WAIT_MIN: Duration = Duration::from_millis(50);
const WAIT_PER_MIB: Duration = Duration::from_millis(20);
const WAIT_MAX: Duration = Duration::from_secs(1);

impl StarClient {
    /// Reads from a server while polling the mapped store. For a large object, polling continues briefly after the response.
    pub(super) async fn get_ref_or_await_local(&self, key: KeyRef<'_>) -> Result<Option<ObjectRef>, ClientError> {
        let servers = &self.inner.servers;
        let mut request = Box::pin(self.get_from_server(key.to_key()));
        let copy = loop {
            match timeout(POLL_INTERVAL, request.as_mut()).await {
                Ok(Ok(Some(copy))) => break copy,
                Ok(answer) => return answer.map(|_| None),
                Err(_) => {
                    if let LocalRead::Ready(answer) = servers.poll_mapped(key) {
                        return Ok(answer);
                    }
                }
            }
        };
        if copy.value.len() >= WAIT_FROM_BYTES {
            let wait = WAIT_MIN + WAIT_PER_MIB * (copy.value.len() >> 20) as u32;
            let deadline = Clock.now() + wait.min(WAIT_MAX);
            loop {
                match servers.poll_mapped(key) {
                    LocalRead::Ready(answer) => return Ok(answer),
                    LocalRead::Pending if Clock.now() < deadline => sleep(POLL_INTERVAL).await,
                    LocalRead::Pending | LocalRead::Unavailable => break,
                }
            }
        }
        Ok(Some(ObjectRef::Copied(copy.into())))
    }
}
