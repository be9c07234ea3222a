//! Values that are written in place: `create`, then `seal` or `abort`.

use std::{
    fmt,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use star_core::{
    Clock, ErrorCode, Failure, Key, RequestId, Time, Version,
    message::{Capacity, ChunkId, Condition, Local, Request, RequestBody, ResponseBody},
    store::Encoding,
};
use star_objstore::{Claim, ROOM_BYTES_MIN};

use super::{CasOutcome, ClientError, PAUSE_MAX, PAUSE_MIN, StarClient, bulk::BULK_BYTES, directory::Server, outcome};

/// How much longer the seal of a large value may take, for each MiB.
const SEAL_FOR_MIB: Duration = Duration::from_millis(100);

/// A write buffer for one value. Fill it as a `[u8]`, then call [`Self::seal`] to store it.
///
/// If a server runs on this machine and its mapped store is writable, a large room lies inside that store, and the value is not copied
/// again on this machine. Otherwise the room is on the heap, and sealing sends it over TCP. Its initial contents are unspecified.
///
/// Dropping a room aborts it. Do not use a room in a process that was forked from its creator.
pub struct Room {
    client: StarClient,
    key: Key,
    value: Value,
}

enum Value {
    InPlace {
        room: star_objstore::Room,
        /// Its name at the server.
        id: u64,
        server: Arc<Server>,
    },
    Buffer(Vec<u8>),
}

impl StarClient {
    /// Allocates a write buffer of `value_bytes` bytes for `key`. The key does not change until the room is sealed.
    ///
    /// A room of 64 KiB or more lies in the mapped store of a server on this machine where possible: see [`Room::is_in_place`].
    ///
    /// # Errors
    ///
    /// `TOO_LARGE` if the key exceeds its limit; a room on the heap reports that when it is sealed. If the store has no space for the room,
    /// it lies on the heap, and sealing may fail with `NO_SPACE`.
    pub async fn create(&self, key: &str, value_bytes: usize) -> Result<Room, ClientError> {
        let key = Key::new(key);
        let value = match self.create_in_place(&key, value_bytes as u64).await? {
            Some(in_place) => in_place,
            None => Value::Buffer(zeroed(value_bytes)?),
        };
        Ok(Room { client: self.clone(), key, value })
    }

    /// Returns the server on this machine and its store, unless that shows that it takes no writes. It may then be too sick to say so.
    fn local_origin(&self, key: &Key) -> Option<(Arc<Server>, String)> {
        let servers = &self.inner.servers;
        servers.of_this_machine(Some(key.into())).filter(|_| !servers.is_out_of_service(key.into()))
    }

    /// `None`: not here, or not now.
    async fn create_in_place(&self, key: &Key, value_bytes: u64) -> Result<Option<Value>, ClientError> {
        let fits = value_bytes >= ROOM_BYTES_MIN && value_bytes as usize <= self.value_bytes_max();
        let Some((server, path)) = self.local_origin(key).filter(|_| fits) else {
            return Ok(None);
        };
        // A store that may only be read, or is being replaced, or has as many producers as it can have.
        let Ok(claim) = Claim::take(&path) else { return Ok(None) };
        let (key, encoding, lock) = (key.clone(), Encoding::Raw, claim.lock());
        let question = Local::Create { key, encoding, value_bytes, lock };
        let time_left = self.inner.options.give_up_after;
        match self.inner.servers.ask_local(&server, &question, time_left).await {
            Ok(ResponseBody::Room(place)) => {
                let room = claim.enter(&place, value_bytes).ok();
                Ok(room.map(|room| Value::InPlace { room, id: place.room, server }))
            }
            Ok(ResponseBody::Error(failure)) if failure.code.retry() || failure.code == ErrorCode::Forbidden => {
                Ok(None)
            }
            Ok(ResponseBody::Error(failure)) => Err(ClientError::Refused(failure)),
            Ok(other) => Err(ClientError::unexpected(other)),
            Err(_) => Ok(None),
        }
    }

    /// Writes a chunk through the mapped store of a server on this machine. After `None`, send it over TCP: a chunk is stored only once.
    pub(crate) async fn put_chunk_in_place(&self, chunk: &ChunkId, value: &[u8]) -> Option<()> {
        let (servers, value_bytes) = (&self.inner.servers, value.len() as u64);
        let (server, path) = self.local_origin(&chunk.key).filter(|_| value_bytes >= ROOM_BYTES_MIN)?;
        let (claim, timeout) = (Claim::take(&path).ok()?, self.inner.options.give_up_after);
        let create = Local::CreateChunk { chunk: chunk.clone(), value_bytes, lock: claim.lock() };
        let Ok(ResponseBody::Room(place)) = servers.ask_local(&server, &create, timeout).await else { return None };
        let _room = claim.fill(&place, value).ok()?;
        let seal = Local::SealChunk { room: place.room, chunk: chunk.clone() };
        matches!(servers.ask_local(&server, &seal, timeout).await, Ok(ResponseBody::Written { .. })).then_some(())
    }
}

/// Allocates a buffer whose pages take memory only once they are written.
fn zeroed(bytes: usize) -> Result<Vec<u8>, ClientError> {
    // `vec!` aborts the process if the allocation fails.
    std::hint::black_box(&mut Vec::<u8>::new()).try_reserve_exact(bytes).map_err(|_| {
        let text = format!("a buffer of {bytes} bytes does not fit into memory. Write the object as a stream");
        ClientError::refused(ErrorCode::TooLarge, text)
    })?;
    Ok(vec![0; bytes])
}

impl Room {
    /// Promises that no forked child writes into this room. Its space then returns without waiting for those children to exit.
    pub fn exclude_forks(&mut self) {
        if let Value::InPlace { room, .. } = &mut self.value {
            room.exclude_forks();
        }
    }

    /// Returns whether the room lies in the mapped store of a server on this machine, and not on the heap.
    pub fn is_in_place(&self) -> bool {
        matches!(self.value, Value::InPlace { .. })
    }

    /// Stores the contents of the room under its key, and returns the new version.
    ///
    /// The write has the guarantees of [`StarClient::set`].
    pub async fn seal(self) -> Result<Version, ClientError> {
        match self.seal_if(Condition::Always).await? {
            CasOutcome::Written(version) => Ok(version),
            CasOutcome::Conflict(_) => Err(ClientError::unexpected("a conflict without a condition")),
        }
    }

    /// Stores the contents of the room under its key if `condition` holds. The room is consumed even after a conflict.
    pub async fn seal_if(self, condition: Condition) -> Result<CasOutcome, ClientError> {
        let Self { client, key, value } = self;
        let deadline = Clock.now() + client.inner.options.give_up_after;
        let (room, id, server) = match value {
            Value::Buffer(value) => return client.compare_and_set(key.as_str(), condition, value).await,
            Value::InPlace { room, id, server } => (room, id, server),
        };
        let names = &client.inner.servers.names;
        if names.lacks_offer(&key) {
            // After a refusal, the bytes would have to be copied.
            client.inner.servers.fetch_status(&server, deadline).await;
        }
        let mut body = RequestBody::Set { key, encoding: Encoding::Raw, condition, request_id: RequestId::Unnamed };
        let _ticket = names.assign(&mut body, deadline).await?;
        let request_id = body.request_id_mut().expect("a SET has a request id").clone();
        let question = Local::Seal { room: id, condition, request_id };
        let began = Clock.now();
        let (answer, may_be_done) = client.seal_in_place(&server, &question, deadline, room.len()).await;
        // Others get the time that the large value has taken here.
        let deadline = if room.len() >= BULK_BYTES { deadline + Clock.now().since(began) } else { deadline };
        // The bytes stay where and as they are while they are sent, if they must be: the room is kept as long.
        let mut request = Request { body, value: Bytes::from_owner(room) };
        let mut sent = match answer {
            Ok(ResponseBody::Error(failure)) => (Err(ClientError::Refused(failure)), false),
            Ok(body) => return outcome(body),
            // Another server may do it, or this one without the room. It is the same write, by its id.
            Err(_) => client.call_named(&request, deadline, None).await,
        };
        sent.1 |= may_be_done;
        if names.renew(&mut request.body, &sent, deadline) {
            sent = client.write_unnamed(request, deadline, None, None).await;
        }
        let (answer, may_be_done) = sent;
        outcome(answer.map_err(|error| if may_be_done { error.with_unknown_outcome() } else { error })?.body)
    }

    /// Discards the room, and waits for the server to confirm. Dropping a room also frees its space, slightly later.
    pub async fn abort(self) -> Result<(), ClientError> {
        let Value::InPlace { room, id, server } = self.value else { return Ok(()) };
        // Before the server is told, so that it can use the room at once.
        drop(room);
        let servers = &self.client.inner.servers;
        match servers.ask_local(&server, &Local::Abort { room: id }, self.client.inner.options.give_up_after).await {
            // Without its lock the room may have been taken back before the word came; and a server that ended has none.
            Ok(ResponseBody::Done | ResponseBody::Error(Failure { code: ErrorCode::BadRequest, .. })) => Ok(()),
            Ok(ResponseBody::Error(failure)) => Err(ClientError::Refused(failure)),
            Ok(other) => Err(ClientError::unexpected(other)),
            Err(error) => Err(error.into()),
        }
    }
}

impl StarClient {
    /// Asks the server that has the room to make it an object. Says, too, whether that may have been done before an error.
    async fn seal_in_place(
        &self,
        server: &Server,
        question: &Local,
        deadline: Time,
        value_bytes: usize,
    ) -> (Result<ResponseBody, ClientError>, bool) {
        let mut pause = PAUSE_MIN;
        // The server sends the value to the other members before it answers.
        let limit = self.inner.options.network.request_timeout + SEAL_FOR_MIB * (value_bytes >> 20) as u32;
        loop {
            let failure = match self.inner.servers.ask_local_within(server, question, limit).await {
                Ok(ResponseBody::Error(failure)) => failure,
                Ok(body) => return (Ok(body), false),
                Err(error) => {
                    let may_be_done = error.may_have_been_done();
                    return (Err(error.into()), may_be_done);
                }
            };
            match failure.code {
                ErrorCode::Overloaded if Clock.now() + pause < deadline => tokio::time::sleep(pause).await,
                ErrorCode::NoSpace | ErrorCode::Forgotten => return (Ok(ResponseBody::Error(failure)), false),
                code => return (Err(ClientError::Refused(failure)), code == ErrorCode::Unfinished),
            }
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Returns the size and usage of one server's store.
    ///
    /// If the client reads from a server on this machine, the result is the sum over that server's write threads. Otherwise it describes
    /// one store of any server.
    pub async fn capacity(&self) -> Result<Capacity, ClientError> {
        let (mut sum, mut answers, mut failed) = (Capacity::default(), 0, None);
        for server in self.inner.servers.all_of_this_machine() {
            match self.capacity_of(&server).await {
                Ok(one) => {
                    sum.objects += one.objects;
                    sum.used_bytes += one.used_bytes;
                    sum.capacity_bytes += one.capacity_bytes;
                    sum.largest_free_bytes = sum.largest_free_bytes.max(one.largest_free_bytes);
                    sum.room_bytes += one.room_bytes;
                    sum.pinned_bytes += one.pinned_bytes;
                    answers += 1;
                }
                // One of several may have ended, because there are fewer threads now.
                Err(error) => failed = Some(error),
            }
        }
        failed.filter(|_| answers == 0).map_or(Ok(sum), Err)
    }

    pub(super) async fn capacity_of(&self, server: &Server) -> Result<Capacity, ClientError> {
        match self.inner.servers.ask_local(server, &Local::Capacity, self.inner.options.give_up_after).await? {
            ResponseBody::Capacity(capacity) => Ok(capacity),
            ResponseBody::Error(failure) => Err(ClientError::Refused(failure)),
            other => Err(ClientError::unexpected(other)),
        }
    }
}

impl Deref for Room {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.value {
            Value::InPlace { room, .. } => room,
            Value::Buffer(value) => value,
        }
    }
}

impl DerefMut for Room {
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.value {
            Value::InPlace { room, .. } => room,
            Value::Buffer(value) => value,
        }
    }
}

impl fmt::Debug for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_in_place = self.is_in_place();
        f.debug_struct("Room").field("key", &self.key).field("in_place", &is_in_place).finish_non_exhaustive()
    }
}
