//! The slow path of local reads: waits briefly for an object to reach the local server's mapped store, so that the caller need not
//! download a copy.
//!
//! The server brings an evicted object back into that store. A read of zero bytes does that, and transfers nothing.

use std::{pin::pin, sync::Arc, time::Duration};

use star_core::{
    Clock, Key, KeyRef,
    message::{Capacity, ObjectRequest, ObjectResponse, ReadPart, ResponseBody},
};
use star_objstore::{Chunk, Evicted};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{ClientError, Object, directory::Server, mapped::LocalRead, router::Router};

/// The number of chunks that the server reads at once. Each takes a buffer on its heap.
const LOADS_IN_FLIGHT: usize = 4;

/// An object is not loaded if it would leave less than this fraction of the store to other keys and writes.
const SPARE_DIVISOR: u64 = 16;

/// The reads of a value before it counts as not fitting. A busy server may respond from its cache before it loads the value.
const READS_MAX: usize = 3;
/// The same while the store has space for it. The pauses double, and add up to 4 s.
const READS_WITH_SPACE_MAX: usize = 11;
const READ_AGAIN_AFTER: Duration = Duration::from_millis(2);

/// How often a waiting client checks that the server still has its lease.
const LEASE_CHECK_EVERY: Duration = Duration::from_millis(50);

/// How long it waits for a lease that has lapsed, for each MiB of the object: about the time that a copy would take.
const LAPSE_MS_PER_MIB: u64 = 5;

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

/// One read's attempts to find an object in the local mapped store.
pub(super) struct Loader<'a> {
    router: &'a Arc<Router>,
    key: KeyRef<'a>,
    loads_left: usize,
}

impl<'a> Loader<'a> {
    pub(super) fn new(router: &'a Arc<Router>, key: KeyRef<'a>) -> Self {
        Self { router, key, loads_left: LOADS_MAX }
    }

    /// Pins an object, after a brief wait if the local server is about to have it.
    pub(super) async fn pin(mut self) -> Result<LocalRead, ClientError> {
        match self.pin_or_load().await {
            LocalRead::Pending => self.await_local().await,
            local => Ok(local),
        }
    }

    /// Asks a server for the object's beginning while polling the mapped store. For a large object, polling continues briefly.
    async fn await_local(&mut self) -> Result<LocalRead, ClientError> {
        let key = self.key;
        let servers = self.router.servers();
        let owned_key = key.to_key();
        let mut request =
            pin!(self.router.read_object(&owned_key, ReadPart::BytesOrRuns((..FIRST_BYTES).into()), None));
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
            match self.pin_or_load().await {
                LocalRead::Pending if polls_left > 0 => polls_left -= 1,
                local => return Ok(local),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the mapped store, and has the local server load what is evicted of the object.
    async fn pin_or_load(&mut self) -> LocalRead {
        let key = self.key;
        let servers = self.router.servers();
        let mut local = servers.poll_mapped(key);
        while matches!(local, LocalRead::Pending)
            && servers.is_serving_locally(key)
            && let Some(evicted) = servers.evicted(key)
        {
            let Some(left) = self.loads_left.checked_sub(1) else { return LocalRead::Unavailable };
            self.loads_left = left;
            // A lease that has lapsed may be renewed in a moment.
            if !self.load(&evicted).await && servers.is_serving_locally(key) {
                return LocalRead::Unavailable;
            }
            // `evicted` keeps the chunks in memory until they are mapped.
            local = servers.poll_mapped(key);
        }
        local
    }

    /// Loads what is evicted of an object. Returns false if it does not fit, or if the server fails.
    pub(super) async fn load(&self, evicted: &Evicted) -> bool {
        let key = self.key;
        let servers = self.router.servers();
        let Some((server, _)) = servers.of_this_machine(Some(key)) else { return false };
        let load = async {
            if let Evicted::Chunks(object) = evicted {
                // A server that is busy with the loads of other processes may not respond in time.
                let capacity = servers.capacity_of(&server).await.map_or(u64::MAX, |store| store.capacity_bytes);
                let fits = object.size <= capacity - capacity / SPARE_DIVISOR;
                return fits && self.load_chunks(&server, &object.chunks).await;
            }
            let part = ReadPart::BytesOrRuns((0..0).into());
            let request = ObjectRequest::Read { key: key.to_key(), part, if_version: None };
            load_value(self.router, &server, request, &key.to_key()).await
        };
        // A paused server loses its lease long before a request times out.
        let size = if let Evicted::Chunks(object) = evicted { object.size } else { 0 };
        let lease_lost = async {
            while self.await_lease(size).await {
                sleep(LEASE_CHECK_EVERY).await;
            }
        };
        tokio::select! {
            is_loaded = load => is_loaded && self.await_lease(size).await,
            () = lease_lost => false,
        }
    }

    /// Returns whether the local server has a lease, or gets one before an object of `size` bytes could be copied.
    async fn await_lease(&self, size: u64) -> bool {
        let key = self.key;
        let wait = Duration::from_millis(LAPSE_MS_PER_MIB * (size >> 20)).min(self.router.options().give_up_after);
        let deadline = Clock.now() + wait;
        while !self.router.servers().is_serving_locally(key) {
            if Clock.now() >= deadline {
                return false;
            }
            sleep(LEASE_CHECK_EVERY).await;
        }
        true
    }

    async fn load_chunks(&self, server: &Arc<Server>, chunks: &[Chunk]) -> bool {
        let key = self.key;
        let mut left = chunks.iter();
        let mut loads = JoinSet::new();
        loop {
            for Chunk { run, index, key: chunk_key, .. } in left.by_ref().take(LOADS_IN_FLIGHT - loads.len()).cloned() {
                let request = ObjectRequest::ReadChunk { key: key.to_key(), run, index, range: (0..0).into() };
                let router = Arc::clone(self.router);
                let server = Arc::clone(server);
                loads.spawn(async move { load_value(&router, &server, request, &chunk_key).await });
            }
            match loads.join_next().await {
                None => return true,
                Some(Ok(true)) => {}
                Some(_) => return false,
            }
        }
    }
}

/// Sends a read, and returns whether the value of `key` is no longer evicted.
async fn load_value(router: &Router, server: &Server, request: ObjectRequest, key: &Key) -> bool {
    let request = request.into();
    let deadline = Clock.now() + router.options().give_up_after;
    let is_evicted = || matches!(router.servers().evicted(key.into()), Some(Evicted::Value));
    let has_space = |store: Capacity| store.used_bytes < store.capacity_bytes / 4 * 3;
    let mut reads = 0;
    // Another process may have had it loaded.
    while is_evicted() {
        if reads == READS_WITH_SPACE_MAX
            || reads == READS_MAX && !router.servers().capacity_of(server).await.is_ok_and(has_space)
        {
            return false;
        }
        match router.try_once(server, &request, deadline).await {
            Ok(_) if !is_evicted() => break,
            // The mapped store cannot tell an absent key from one that is only on disk.
            Ok(response) if matches!(response.body, ResponseBody::NotFound) => return false,
            Ok(_) => {
                sleep(READ_AGAIN_AFTER * (1 << reads)).await;
                reads += 1;
            }
            Err(error) if error.retry() && Clock.now() < deadline => sleep(LEASE_CHECK_EVERY).await,
            Err(_) => return !is_evicted(),
        }
    }
    true
}
