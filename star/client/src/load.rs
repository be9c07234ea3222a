//! Has the local server bring an evicted object back into its mapped store. A read of zero bytes does that, and transfers nothing.

use std::{sync::Arc, time::Duration};

use star_core::{
    Clock, Key, KeyRef,
    message::{ObjectRequest, ReadPart},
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
const READ_AGAIN_AFTER: Duration = Duration::from_millis(2);

/// How often a waiting client checks that the server still has its lease.
const LEASE_CHECK_EVERY: Duration = Duration::from_millis(50);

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
                let capacity = self.capacity_of(&server).await.map_or(0, |store| store.capacity_bytes);
                let fits = object.size <= capacity - capacity / SPARE_DIVISOR;
                return fits && self.load_chunks(&server, key, &object.chunks).await;
            }
            let part = ReadPart::BytesOrRuns((0..0).into());
            self.load_value(&server, ObjectRequest::Read { key: key.to_key(), part, if_version: None }, &key.to_key())
                .await
        };
        // A paused server loses its lease long before a request times out.
        let lease_lost = async {
            while servers.is_serving_locally(key) {
                sleep(LEASE_CHECK_EVERY).await;
            }
        };
        tokio::select! {
            is_loaded = load => is_loaded,
            () = lease_lost => false,
        }
    }

    async fn load_chunks(&self, server: &Arc<Server>, key: KeyRef<'_>, chunks: &[Chunk]) -> bool {
        let (mut left, mut loads) = (chunks.iter(), JoinSet::new());
        loop {
            for Chunk { run, index, key: chunk_key, .. } in left.by_ref().take(LOADS_IN_FLIGHT - loads.len()).cloned() {
                let request = ObjectRequest::ReadChunk { key: key.to_key(), run, index, range: (0..0).into() };
                let (client, server) = (self.clone(), Arc::clone(server));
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
        let (request, deadline) = (request.into(), Clock.now() + self.inner.options.give_up_after);
        for _ in 0..READS_MAX {
            if self.try_once(server, &request, deadline).await.is_err() {
                return false;
            }
            if !matches!(self.inner.servers.evicted(key.into()), Some(Evicted::Value)) {
                return true;
            }
            sleep(READ_AGAIN_AFTER).await;
        }
        false
    }
}
