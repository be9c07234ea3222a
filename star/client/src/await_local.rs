//! The slow path of the zero-copy read `get_ref`: waits briefly for an object to reach the local server's shared-memory store, so that the
//! caller need not download a copy.

use std::{pin::pin, time::Duration};

use star_core::{
    KeyRef,
    message::{ObjectResponse, ReadPart},
};
use tokio::time::{sleep, timeout};

use super::{ClientError, Object, ObjectRef, StarClient, mapped::LocalRead};

/// How often the mapped store is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The first request returns an object up to this size, and otherwise tells its size.
const FIRST_BYTES: u64 = 64 << 10;
/// Smaller objects are returned as a copy without waiting.
const WAIT_FROM_BYTES: u64 = 1 << 20;
/// The polls of the mapped store: a base number, an addition per MiB, and an upper limit.
const POLLS_MIN: u64 = 50;
const POLLS_PER_MIB: u64 = 20;
const POLLS_MAX: u64 = 1000;
/// How often one read has the local server load the object. It may be replaced or evicted again meanwhile.
const LOADS_MAX: usize = 3;

impl StarClient {
    /// Pins an object that the mapped store could not serve at once, or else downloads it.
    pub(super) async fn get_ref_or_await_local(&self, key: KeyRef<'_>) -> Result<Option<ObjectRef>, ClientError> {
        match self.pin_or_await_local(key).await? {
            LocalRead::Ready(answer) => Ok(answer),
            _ => Ok(self.get_from_server(key.to_key()).await?.map(ObjectRef::from)),
        }
    }

    /// Pins an object, after a brief wait if the local server is about to have it.
    pub(super) async fn pin_or_await_local(&self, key: KeyRef<'_>) -> Result<LocalRead, ClientError> {
        let mut loads_left = LOADS_MAX;
        match self.pin_or_load(key, &mut loads_left).await {
            LocalRead::Pending => self.await_local(key, &mut loads_left).await,
            local => Ok(local),
        }
    }

    /// Asks a server for the object's beginning while polling the mapped store. For a large object, polling continues briefly.
    async fn await_local(&self, key: KeyRef<'_>, loads_left: &mut usize) -> Result<LocalRead, ClientError> {
        let servers = &self.inner.servers;
        let owned_key = key.to_key();
        let mut request = pin!(self.read_object(&owned_key, ReadPart::BytesOrRuns((..FIRST_BYTES).into()), None));
        let response = loop {
            if let Ok(response) = timeout(POLL_INTERVAL, request.as_mut()).await {
                break response?;
            }
            if let ready @ LocalRead::Ready(_) = servers.poll_mapped(key) {
                return Ok(ready);
            }
        };
        let size = match response {
            None => return Ok(LocalRead::Ready(None)),
            Some((ObjectResponse::Bytes(info, _), bytes)) if bytes.len() as u64 == info.size => {
                let object = Object { value: bytes.into(), version: info.version, encoding: info.encoding };
                return Ok(LocalRead::Ready(Some(object.into())));
            }
            Some((ObjectResponse::Bytes(info, _) | ObjectResponse::Runs(info, _), _)) => info.size,
            Some((other, _)) => return Err(ClientError::unexpected(other)),
        };
        let mut polls_left = 0;
        if size >= WAIT_FROM_BYTES {
            polls_left = POLLS_MAX.min(POLLS_MIN + POLLS_PER_MIB * (size >> 20));
            servers.reopen_if_replaced(key).await;
        }
        loop {
            match self.pin_or_load(key, loads_left).await {
                LocalRead::Pending if polls_left > 0 => polls_left -= 1,
                local => return Ok(local),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the mapped store, and has the local server load what is evicted of the object.
    async fn pin_or_load(&self, key: KeyRef<'_>, loads_left: &mut usize) -> LocalRead {
        let servers = &self.inner.servers;
        let mut local = servers.poll_mapped(key);
        while matches!(local, LocalRead::Pending)
            && servers.is_serving_locally(key)
            && let Some(evicted) = servers.evicted(key)
        {
            let Some(left) = loads_left.checked_sub(1) else { return LocalRead::Unavailable };
            *loads_left = left;
            // A lease that has lapsed may be renewed in a moment.
            if !self.load(key, &evicted).await && servers.is_serving_locally(key) {
                return LocalRead::Unavailable;
            }
            // `evicted` keeps the chunks in memory until they are mapped.
            local = servers.poll_mapped(key);
        }
        local
    }
}
