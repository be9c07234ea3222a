//! Has the local server bring an evicted object back into its mapped store. A read of zero bytes does that, and transfers nothing.

use std::{sync::Arc, time::Duration};

use star_core::{
    Clock, Key, KeyRef,
    message::{Capacity, ObjectRequest, ReadPart, ResponseBody},
};
use star_objstore::{Chunk, Evicted};
use tokio::{task::JoinSet, time::sleep};

use super::{ClientError, Object, StarClient, directory::Server, mapped::MappedRead};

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

impl StarClient {
    /// Copies an object that the mapped store could not serve at once. Evicted chunks are loaded, and do not travel over TCP.
    pub(super) async fn get_or_load(&self, key: KeyRef<'_>) -> Result<Option<Object>, ClientError> {
        let servers = &self.inner.servers;
        if let Some(evicted @ Evicted::Chunks(_)) = servers.evicted(key)
            && Box::pin(self.load(key, &evicted)).await
            && let MappedRead::Answer(answer) = servers.read_mapped(key)
        {
            return Ok(answer);
        }
        self.get_from_server(key.to_key()).await
    }

    /// Loads what is evicted of an object. Returns false if it does not fit, or if the server fails.
    pub(super) async fn load(&self, key: KeyRef<'_>, evicted: &Evicted) -> bool {
        let servers = &self.inner.servers;
        let Some((server, _)) = servers.of_this_machine(Some(key)) else { return false };
        let load = async {
            if let Evicted::Chunks(object) = evicted {
                // A server that is busy with the loads of other processes may not respond in time.
                let capacity = self.capacity_of(&server).await.map_or(u64::MAX, |store| store.capacity_bytes);
                let fits = object.size <= capacity - capacity / SPARE_DIVISOR;
                return fits && self.load_chunks(&server, key, &object.chunks).await;
            }
            let part = ReadPart::BytesOrRuns((0..0).into());
            self.load_value(&server, ObjectRequest::Read { key: key.to_key(), part, if_version: None }, &key.to_key())
                .await
        };
        // A paused server loses its lease long before a request times out.
        let size = if let Evicted::Chunks(object) = evicted { object.size } else { 0 };
        let lease_lost = async {
            while self.await_lease(key, size).await {
                sleep(LEASE_CHECK_EVERY).await;
            }
        };
        tokio::select! {
            is_loaded = load => is_loaded && self.await_lease(key, size).await,
            () = lease_lost => false,
        }
    }

    /// Returns whether the local server has a lease, or gets one before an object of `size` bytes could be copied.
    async fn await_lease(&self, key: KeyRef<'_>, size: u64) -> bool {
        let wait = Duration::from_millis(LAPSE_MS_PER_MIB * (size >> 20)).min(self.inner.options.give_up_after);
        let deadline = Clock.now() + wait;
        while !self.inner.servers.is_serving_locally(key) {
            if Clock.now() >= deadline {
                return false;
            }
            sleep(LEASE_CHECK_EVERY).await;
        }
        true
    }

    async fn load_chunks(&self, server: &Arc<Server>, key: KeyRef<'_>, chunks: &[Chunk]) -> bool {
        let mut left = chunks.iter();
        let mut loads = JoinSet::new();
        loop {
            for Chunk { run, index, key: chunk_key, .. } in left.by_ref().take(LOADS_IN_FLIGHT - loads.len()).cloned() {
                let request = ObjectRequest::ReadChunk { key: key.to_key(), run, index, range: (0..0).into() };
                let client = self.clone();
                let server = Arc::clone(server);
                loads.spawn(async move { client.load_value(&server, request, &chunk_key).await });
            }
            match loads.join_next().await {
                None => return true,
                Some(Ok(true)) => {}
                Some(_) => return false,
            }
        }
    }

    /// Sends a read, and returns whether the value of `key` is no longer evicted.
    async fn load_value(&self, server: &Server, request: ObjectRequest, key: &Key) -> bool {
        let request = request.into();
        let deadline = Clock.now() + self.inner.options.give_up_after;
        let is_evicted = || matches!(self.inner.servers.evicted(key.into()), Some(Evicted::Value));
        let has_space = |store: Capacity| store.used_bytes < store.capacity_bytes / 4 * 3;
        let mut reads = 0;
        // Another process may have had it loaded.
        while is_evicted() {
            if reads == READS_WITH_SPACE_MAX
                || reads == READS_MAX && !self.capacity_of(server).await.is_ok_and(has_space)
            {
                return false;
            }
            match self.try_once(server, &request, deadline).await {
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
}
