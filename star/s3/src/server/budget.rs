//! Bounds memory that requests keep until they end.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{Code, Result};

/// The most that a stream of any length buffers.
pub(super) const STREAM_BYTES: u64 = 16 << 20;
/// Shorter transfers never wait. The limit of connections bounds them.
const FREE_BYTES: u64 = 64 << 10;
const WAIT_MAX: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(crate) struct Budget(Arc<Semaphore>);

/// A part of a budget, until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    permit: Option<OwnedSemaphorePermit>,
}

impl Reservation {
    /// Returns bytes that keep as much of this reservation as they take, until they are dropped.
    pub(crate) fn shrink_to(mut self, bytes: Bytes) -> Bytes {
        let Some(permit) = self.permit.as_mut().filter(|_| bytes.len() as u64 > FREE_BYTES) else { return bytes };
        drop(permit.split(permit.num_permits().saturating_sub(bytes.len())));
        Arc::new(self).attach_to(bytes)
    }

    /// Returns bytes that keep this reservation until they are dropped.
    pub(crate) fn attach_to(self: Arc<Self>, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Reserved { bytes, _reservation: self })
    }
}

struct Reserved {
    bytes: Bytes,
    _reservation: Arc<Reservation>,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Budget {
    pub(super) fn new(bytes: u64) -> Self {
        Self(Arc::new(Semaphore::new(bytes as usize)))
    }

    /// Reserves the buffers for a transfer of `length` bytes, if they are free.
    pub(crate) fn try_reserve(&self, length: u64) -> Option<Reservation> {
        let permit =
            (length > FREE_BYTES).then(|| Arc::clone(&self.0).try_acquire_many_owned(length.min(STREAM_BYTES) as u32));
        Some(Reservation { permit: permit.transpose().ok()? })
    }

    /// Like [`Self::try_reserve`], but waits for other transfers to end.
    pub(crate) async fn reserve(&self, length: u64) -> Result<Reservation> {
        if let Some(reservation) = self.try_reserve(length) {
            return Ok(reservation);
        }
        match tokio::time::timeout(WAIT_MAX, Arc::clone(&self.0).acquire_many_owned(length.min(STREAM_BYTES) as u32))
            .await
        {
            Ok(Ok(permit)) => Ok(Reservation { permit: Some(permit) }),
            _ => Err(Code::SlowDown.because("the gateway has too many large requests in progress")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_large_transfers_wait_for_memory() {
        let budget = Budget::new(STREAM_BYTES);
        let first = budget.reserve(u64::MAX).await.unwrap();
        assert!(budget.try_reserve(FREE_BYTES).is_some());
        assert_eq!(budget.reserve(FREE_BYTES + 1).await.unwrap_err().code, Code::SlowDown);
        drop(first);
        assert!(budget.try_reserve(u64::MAX).is_some());
    }
}
