//! The client library of Star, a replicated, linearizable object store.
//!
//! [`StarClient`] is for programs on tokio, and [`BlockingClient`] for programs without an async runtime. The library `star`
//! re-exports both. [`Condition`], [`Version`], [`ErrorCode`] and the other types that common calls need are re-exported from
//! [`star_core`], so a program needs no dependency on it.
//!
//! If a server runs on the same machine, a client reads from that server's *mapped store*, a file in shared memory, without a system
//! call. Writes and all other reads use TCP. On other machines, processes can share large objects through a [`Cache`].
//!
//! ```no_run
//! use star_client::{BlockingClient, Options};
//!
//! let client = BlockingClient::connect(&["127.0.0.1:7000".to_owned()], Options::default())?;
//! client.set("greeting", "hello")?;
//! let object = client.get("greeting")?.expect("the key was just written");
//! assert_eq!(object.value, "hello");
//! # Ok::<(), star_client::ClientError>(())
//! ```

mod attempts;
mod await_local;
mod blocked;
mod blocking;
mod bulk;
mod cache;
mod directory;
mod ears;
mod error;
mod exchange;
mod first_attempt;
mod health;
mod list;
mod load;
mod many;
mod mapped;
mod names;
mod objects;
mod options;
mod refresh;
mod room;
mod servers;
mod store_set;
mod subscribe;
mod throttle;
mod value;
mod write_route;

use std::{sync::Arc, time::Duration};

use attempts::Outcome;
pub use blocking::{BlockingClient, BlockingReader, BlockingWriter};
use bytes::Bytes;
pub use cache::{Cache, CacheError, CacheUsage};
#[doc(hidden)]
pub use cache::{CachedFile, ContentLabel, Folder, FolderFile, SharedObject};
pub use error::ClientError;
use first_attempt::FirstAttempt;
pub use list::{Listing, Page};
use mapped::MappedRead;
pub use mapped::ObjectRef;
use names::Ticket;
pub use objects::{ObjectReader, ObjectWriter, Spool, SpoolingWriter, Staged};
pub use options::{Options, Transport};
pub use room::Room;
use servers::Servers;
use star_core::{
    Clock, Key, KeyRef, RequestId, Time,
    message::{ObjectRequest, Request, RequestBody, Response, ResponseBody},
};
pub use star_core::{
    ErrorCode, Failure, Version,
    message::{Capacity, Condition, Notice, WriteOptions},
    network::{ClientOptions, NetworkError},
    object::{Attributes, ByteRange, Expiry, ListEntry, ObjectInfo},
    security::Credentials,
    store::Encoding,
};
pub use subscribe::{Event, Subscription};
use throttle::Throttle;
pub use value::Value;

/// The pause after a failed attempt, which doubles each time, and its bound.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// A copy of an object, as [`StarClient::get`] returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The object's bytes.
    pub value: Value,
    /// The object's version. It increases with every write of the key, not always by one.
    pub version: Version,
    /// Whether the value was written as raw bytes or as JSON.
    pub encoding: Encoding,
}

/// The result of a conditional write or delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CasOutcome {
    /// The condition held, and the operation was applied. Holds the version that the write or delete created.
    Written(Version),
    /// The condition did not hold, and nothing changed. Holds the key's current version, or 0 if the key has no object.
    Conflict(Version),
}

/// An async client of a cluster. It needs a tokio runtime. Clones are cheap and share their connections.
///
/// Every operation on one key is linearizable. After a transient failure the client retries on other servers until
/// [`Options::give_up_after`] has passed. Retries carry the same request id, so a write is applied at most once. A write that returns
/// an error may still have been applied: see [`ClientError`].
///
/// Start with [`Self::connect`], which has an example.
#[derive(Clone, Debug)]
pub struct StarClient {
    inner: Arc<Inner>,
    /// See [`Self::following_bucket_rules`].
    follows_bucket_rules: bool,
}

#[derive(Debug)]
struct Inner {
    servers: Servers,
    options: Options,
    write_route: write_route::WriteRoute,
    refresh: Throttle,
    no_space: objects::RetryQueue,
    /// A queue of its own, so that writes that free space do not wait behind those that need it.
    no_space_in_reserve: objects::RetryQueue,
    pacer: objects::Pacer,
}

impl StarClient {
    /// The size of the largest value that a client sends to the key's leader.
    ///
    /// Such a write takes two message delays at the leader, and four elsewhere. Larger values rotate among the members, because the
    /// server that accepts one sends it to all others.
    pub const LEADER_VALUE_BYTES_MAX: usize = 4096;

    /// Connects to the cluster that the servers at `addrs` (`host:port`) belong to.
    ///
    /// One reachable server is enough: the client discovers the others. Without addresses, it uses those in its key file.
    /// That is the one in [`ClientOptions::credentials`], or else the one that `STAR_KEY_FILE` names.
    ///
    /// # Errors
    ///
    /// [`ClientError::NoCluster`] if no address responds; each is tried once. [`ClientError::NoMappedStore`] if [`Transport::Shm`] was
    /// requested and no mapped store can be opened.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use star_client::{Options, StarClient};
    ///
    /// # async fn example() -> Result<(), star_client::ClientError> {
    /// let client = StarClient::connect(&["127.0.0.1:7000".to_owned()], Options::default()).await?;
    /// let version = client.set("greeting", "hello").await?;
    /// println!("wrote version {version}");
    /// if let Some(object) = client.get("greeting").await? {
    ///     println!("read version {}: {}", object.version, String::from_utf8_lossy(&object.value));
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn connect(addrs: &[String], mut options: Options) -> Result<Self, ClientError> {
        let addrs = options.resolve_key(addrs)?;
        let servers = Servers::discover(&addrs, &options).await?;
        let write_route = write_route::WriteRoute::new(servers.pick());
        let (refresh, no_space) = (Throttle::due_at(Clock.now() + refresh::INTERVAL), objects::RetryQueue::default());
        let no_space_in_reserve = objects::RetryQueue::default();
        let pacer = objects::Pacer::default();
        let inner = Inner { servers, options, write_route, refresh, no_space, no_space_in_reserve, pacer };
        Ok(Self { inner: Arc::new(inner), follows_bucket_rules: false })
    }

    /// Returns the addresses of the servers that this client currently uses. Another client can connect with them.
    pub fn addresses(&self) -> Vec<String> {
        self.inner.servers.directory().all().iter().map(|server| server.client.addr().to_owned()).collect()
    }

    /// Stores `value` under `key`, replacing any previous object, and returns the new version.
    ///
    /// The write is committed when this returns: every later read, by any client, sees it or a newer write. [`Self::connect`] has an
    /// example.
    pub async fn set(&self, key: &str, value: impl Into<Bytes>) -> Result<Version, ClientError> {
        match self.write(key, value.into(), Encoding::Raw, Condition::Always).await? {
            CasOutcome::Written(version) => Ok(version),
            CasOutcome::Conflict(_) => Err(ClientError::unexpected("a conflict without a condition")),
        }
    }

    /// Stores `value` under `key` if `condition` holds, in one atomic step.
    ///
    /// A condition that does not hold is not an error: the result is [`CasOutcome::Conflict`].
    ///
    /// # Examples
    ///
    /// Append to a value without losing a concurrent update:
    ///
    /// ```no_run
    /// use star_client::{CasOutcome, Condition};
    ///
    /// # async fn example(client: star_client::StarClient) -> Result<(), star_client::ClientError> {
    /// loop {
    ///     let (condition, mut value) = match client.get("log").await? {
    ///         Some(object) => (Condition::IfVersion(object.version), object.value.to_vec()),
    ///         None => (Condition::IfAbsent, Vec::new()),
    ///     };
    ///     value.extend_from_slice(b"one more line\n");
    ///     if let CasOutcome::Written(_) = client.compare_and_set("log", condition, value).await? {
    ///         break;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn compare_and_set(
        &self,
        key: &str,
        condition: Condition,
        value: impl Into<Bytes>,
    ) -> Result<CasOutcome, ClientError> {
        self.write(key, value.into(), Encoding::Raw, condition).await
    }

    /// Stores `value` under `key` with the given `encoding`, if `condition` holds.
    ///
    /// [`Self::set`] and [`Self::compare_and_set`] are shorthands for [`Encoding::Raw`]. A value of any size is accepted: above
    /// [`Self::value_bytes_max`] it is stored in chunks.
    pub async fn write(
        &self,
        key: &str,
        value: Bytes,
        encoding: Encoding,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        if value.len() <= self.chunk_bytes() {
            return self.write_value(Key::new(key), value, encoding, condition).await;
        }
        Box::pin(self.write_large(Key::new(key), value, encoding, condition)).await
    }

    /// Sends a plain SET.
    async fn write_value(
        &self,
        key: Key,
        value: Bytes,
        encoding: Encoding,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        let body = RequestBody::Set { key, encoding, condition, request_id: RequestId::Unnamed };
        let mut request = Request { body, value };
        let began = Clock.now();
        let mut first = FirstAttempt::new(self, &request, began);
        let ticket = first.as_mut().and_then(|first| first.send(self, &mut request, began));
        if let Some(first) = &mut first
            && let Some(outcome) = first.outcome(self).await
        {
            return Ok(outcome);
        }
        let deadline = began + self.inner.options.give_up_after;
        outcome(Box::pin(self.write_unnamed(request, deadline, ticket, first)).await.0?.body)
    }

    /// Returns whether `key` has an object.
    pub async fn contains(&self, key: &str) -> Result<bool, ClientError> {
        let key = KeyRef::new(key);
        match self.inner.servers.is_mapped(key) {
            MappedRead::Answer(answer) => Ok(answer.is_some()),
            MappedRead::AskServer => Ok(Box::pin(self.stat(key.as_str())).await?.is_some()),
        }
    }

    /// Returns a copy of the latest object of `key`, or `None` if the key has no object.
    ///
    /// [`Self::get_ref`] avoids the copy. [`Self::connect`] has an example.
    #[inline]
    pub async fn get(&self, key: &str) -> Result<Option<Object>, ClientError> {
        let key = KeyRef::new(key);
        if let Some(object) = self.inner.servers.try_read_mapped(key) {
            return Ok(Some(object));
        }
        match self.inner.servers.read_mapped(key) {
            MappedRead::Answer(answer) => Ok(answer),
            // What waits is apart, and on the heap: a read that does not wait must not make room for it.
            MappedRead::AskServer => Box::pin(self.get_or_load(key)).await,
        }
    }

    /// Returns the latest object of `key` without copying it where possible, or `None` if the key has no object.
    ///
    /// The result is a copy if no mapped store can serve the key, or if [`Options::in_place_from_bytes`] asks for one.
    ///
    /// A write can reach the local mapped store shortly after it was acknowledged. For an object of 1 MiB or more this call waits up to
    /// a second for that, so that the processes of a machine share one copy. It also waits while the server loads an evicted object.
    #[inline]
    pub async fn get_ref(&self, key: &str) -> Result<Option<ObjectRef>, ClientError> {
        let key = KeyRef::new(key);
        if let Some(object) = self.inner.servers.try_pin_mapped(key) {
            return Ok(Some(object));
        }
        match self.inner.servers.pin_mapped(key) {
            MappedRead::Answer(answer) => Ok(answer),
            MappedRead::AskServer => Box::pin(self.get_ref_or_await_local(key)).await,
        }
    }

    /// Reads `key` from a mapped store, without waiting and without contacting a server.
    ///
    /// Returns `Some` with the result of [`Self::get_ref`], or `None` if only a server can serve the read.
    #[inline]
    pub fn try_get_ref(&self, key: &str) -> Option<Option<ObjectRef>> {
        let key = KeyRef::new(key);
        if let Some(object) = self.inner.servers.try_pin_mapped(key) {
            return Some(Some(object));
        }
        match self.inner.servers.pin_mapped(key) {
            MappedRead::Answer(answer) => Some(answer),
            MappedRead::AskServer => None,
        }
    }

    async fn get_from_server(&self, key: Key) -> Result<Option<Object>, ClientError> {
        match &self.inner.options.cache {
            Some(cache) => Ok(Box::pin(self.get_through(cache, key, None)).await?.map(|(object, _)| object)),
            None => self.get_copy_from_server(key).await,
        }
    }

    async fn get_copy_from_server(&self, key: Key) -> Result<Option<Object>, ClientError> {
        match self.get_unless_large(key.clone()).await {
            Err(error) if error.has_code(ErrorCode::TooLarge) => Box::pin(self.get_in_chunks(&key)).await,
            response => object(response?),
        }
    }

    /// Deletes the object of `key` if `condition` holds.
    ///
    /// A delete creates a version of its own: deleting version 1 returns `Written` with version 2. The condition is checked first, so
    /// `IfVersion` with a version above 0 returns `Conflict` with version 0 if the key has no object.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use star_client::{CasOutcome, Condition};
    ///
    /// # async fn example(client: star_client::StarClient) -> Result<(), star_client::ClientError> {
    /// match client.delete("greeting", Condition::Always).await? {
    ///     Some(CasOutcome::Written(version)) => println!("deleted; the delete has version {version}"),
    ///     Some(CasOutcome::Conflict(version)) => println!("the condition did not hold for version {version}"),
    ///     None => println!("the key had no object"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn delete(&self, key: &str, condition: Condition) -> Result<Option<CasOutcome>, ClientError> {
        let key = Key::new(key);
        let request = if self.follows_bucket_rules {
            ObjectRequest::DeleteByRules { key, condition, request_id: RequestId::Unnamed }.into()
        } else {
            RequestBody::Delete { key, condition, request_id: RequestId::Unnamed }.into()
        };
        match self.call(request).await?.body {
            ResponseBody::NotFound => Ok(None),
            other => outcome(other).map(Some),
        }
    }

    /// Returns the name of each server with its status as JSON text, or with an error if it does not respond.
    pub async fn status(&self) -> Vec<(String, Result<String, ClientError>)> {
        self.inner.servers.status().await
    }

    /// Sends a low-level request, and retries it on other servers until it succeeds or [`Options::give_up_after`] has passed.
    ///
    /// A write with [`RequestId::Unnamed`] gets a request id first. Any other request is sent unchanged.
    pub async fn call(&self, mut request: Request) -> Result<Response, ClientError> {
        let deadline = Clock.now() + self.inner.options.give_up_after;
        match request.body.request_id_mut() {
            Some(RequestId::Unnamed) => self.write_unnamed(request, deadline, None, None).await.0,
            _ => self.call_named(&request, deadline, None).await.0,
        }
    }

    /// Sends a write under a new request id. If a shard refuses this client's id, sends the refused parts again under the offered one.
    ///
    /// With a `ticket`, the write has its first id already.
    async fn write_unnamed(
        &self,
        mut request: Request,
        mut deadline: Time,
        mut ticket: Option<Ticket<'_>>,
        mut first: Option<FirstAttempt>,
    ) -> Outcome {
        let names = &self.inner.servers.names;
        let mut batch = many::ResentBatch::default();
        let mut large_since = servers::is_bulk(&request).then(|| Clock.now());
        loop {
            let _ticket = match ticket.take() {
                Some(ticket) => ticket,
                None => match names.assign(&mut request.body, deadline).await {
                    Ok(ticket) => ticket,
                    Err(error) => return (Err(error), false),
                },
            };
            let outcome = self.call_named(&request, deadline, first.take()).await;
            if let Some(began) = large_since.take() {
                // The time that a large value has taken on a slow link does not count against the second attempt.
                deadline = deadline + Clock.now().since(began);
            }
            if !names.renew(&mut request.body, &outcome, deadline) {
                return match outcome {
                    (Ok(response), may_be_done) => (Ok(batch.finish(response)), may_be_done),
                    (Err(error), true) => (Err(error.with_unknown_outcome()), true),
                    refused => refused,
                };
            }
            if let Ok(response) = outcome.0 {
                batch.keep_refused(&mut request, response);
            }
        }
    }

    /// Sends a request as it is; says, too, whether it may have been done before its last answer.
    async fn call_named(&self, request: &Request, deadline: Time, first: Option<FirstAttempt>) -> Outcome {
        let (answer, may_be_done) = self.call_with_retries(request, deadline, false, first).await;
        match answer {
            Ok(response) if many::is_refused_in_part(&response.body) => {
                let (answer, part_may_be_done) = self.ask_again_for_parts(request, response, deadline).await;
                (answer, may_be_done || part_may_be_done)
            }
            answer => (answer, may_be_done),
        }
    }
}

/// What came of a write.
fn outcome(body: ResponseBody) -> Result<CasOutcome, ClientError> {
    match body {
        ResponseBody::Written { version } => Ok(CasOutcome::Written(version)),
        ResponseBody::Conflict { version } => Ok(CasOutcome::Conflict(version)),
        other => Err(ClientError::unexpected(&other)),
    }
}

fn object(answer: Response) -> Result<Option<Object>, ClientError> {
    match answer.body {
        ResponseBody::Value { version, encoding } => Ok(Some(Object { value: answer.value.into(), version, encoding })),
        ResponseBody::NotFound => Ok(None),
        ResponseBody::Error(failure) => Err(ClientError::Refused(failure)),
        other => Err(ClientError::unexpected(&other)),
    }
}
