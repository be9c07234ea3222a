//! A pool of connections to one address.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{
    Cause, DialError, NetworkError,
    connection::{Answer, Call, Connection},
    dial,
};
use crate::{
    message::{Request, RequestBody, Response, Wire, frame::FrameKind},
    security::Credentials,
    time::{Clock, Time},
};

/// How a [`TcpClient`] behaves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    /// Connections to the address; at least one is made, and each only when it is first used.
    pub pool_size: usize,
    /// How long making a connection may take.
    pub connect_timeout: Duration,
    /// How long a request may take, from the call to the answer, unless the call says otherwise. A connection on which
    /// nothing at all was heard for so long while calls timed out is given up.
    pub request_timeout: Duration,
    /// The most bytes that header and tail of a frame may have, in both directions.
    pub frame_bytes_max: u64,
    /// The key and the trusted CAs. If a server refuses them, each request gets that error as its response.
    pub credentials: Credentials,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            pool_size: 2,
            connect_timeout: Duration::from_secs(1),
            request_timeout: Duration::from_secs(5),
            // As much as a server takes by default: room for the greatest object, also as JSON.
            frame_bytes_max: 96 << 20,
            credentials: Credentials::default(),
        }
    }
}

/// Sends requests to one address, many at a time, and connects when it needs to.
///
/// Cheap to clone; clones share the pool. Works on every tokio runtime; a connection lives on the runtime of the call
/// that made it. After a failed attempt to connect, further ones are made after 10 ms, then 20 ms, and so on up to 1 s;
/// calls in between fail at once, so that their callers can go to another server.
#[derive(Clone, Debug)]
pub struct TcpClient {
    pool: Arc<Pool>,
}

#[derive(Debug)]
struct Pool {
    addr: String,
    options: ClientOptions,
    slots: Box<[Slot]>,
    /// Counts calls, to spread them over the slots.
    turn: AtomicUsize,
    backoff: Mutex<Backoff>,
}

#[derive(Debug, Default)]
struct Slot {
    /// With the trust epoch of the credentials when it was made.
    connection: Mutex<Option<(Arc<Connection>, u64)>>,
    /// Held by the call that dials for everyone who waits for this slot.
    dialling: Arc<tokio::sync::Mutex<()>>,
}

enum NoConnection {
    Unreachable(NetworkError),
    Refused(DialError),
}

impl NoConnection {
    fn into_network(self, pool: &Pool) -> NetworkError {
        match self {
            Self::Unreachable(error) => error,
            Self::Refused(error) => pool.unreachable(error.cause(), error.to_string(), Duration::ZERO),
        }
    }
}

impl TcpClient {
    /// A client of the server at `addr` (`host:port`). Connects when first used, or in [`TcpClient::connect`].
    pub fn new(addr: String, options: ClientOptions) -> Self {
        let slots = (0..options.pool_size.max(1)).map(|_| Slot::default()).collect();
        let pool = Pool { addr, options, slots, turn: AtomicUsize::new(0), backoff: Mutex::default() };
        Self { pool: Arc::new(pool) }
    }

    /// The address this client talks to.
    pub fn addr(&self) -> &str {
        &self.pool.addr
    }

    /// Makes all connections of the pool now.
    pub async fn connect(&self) -> Result<(), NetworkError> {
        for index in 0..self.pool.slots.len() {
            self.pool.connected(index).await.map_err(|error| error.into_network(&self.pool))?;
        }
        Ok(())
    }

    /// Ends all connections; requests under way fail with `error`. The next call connects again.
    pub fn disconnect(&self, error: &NetworkError) {
        for slot in &self.pool.slots {
            if let Some((connection, _)) = slot.connection.lock().take() {
                connection.break_with(error);
            }
        }
        *self.pool.backoff.lock() = Backoff::default();
    }

    /// Sends a request and waits for its answer. A refusal by the server is an answer like others.
    ///
    /// Where there are several connections, reads of one key go over every other one, and all else over those between: a server
    /// has threads of their own for connections on which a client only reads.
    pub async fn call(&self, request: &Request) -> Result<Response, NetworkError> {
        let write = |out: &mut Vec<u8>| request.encode_header(out);
        let (limit, is_read) = (self.pool.options.request_timeout, matches!(request.body, RequestBody::Get { .. }));
        let (kind, header, tail) = self.send(FrameKind::Request, request.tail(), write, limit, is_read).await?;
        if kind != FrameKind::Response {
            return Err(self.unexpected(format!("expected a response, but received a frame of kind {kind:?}")));
        }
        Response::decode(&header, tail).map_err(|reason| self.unexpected(reason))
    }

    /// Sends a frame of any kind and waits for the frame that answers it: its kind, header and tail.
    pub async fn exchange(&self, kind: FrameKind, header: &[u8], tail: Bytes) -> Result<Answer, NetworkError> {
        self.exchange_within(kind, header, tail, self.pool.options.request_timeout).await
    }

    /// Like [`TcpClient::exchange`], with a time limit of its own: for questions that are answered late on purpose.
    pub async fn exchange_within(
        &self,
        kind: FrameKind,
        header: &[u8],
        tail: Bytes,
        limit: Duration,
    ) -> Result<Answer, NetworkError> {
        self.send(kind, &tail, |out| out.extend_from_slice(header), limit, false).await
    }

    /// Like [`TcpClient::exchange_within`], for a message that is encoded straight into the connection's buffer.
    pub fn exchange_message(
        &self,
        kind: FrameKind,
        message: &impl Wire,
        limit: Duration,
    ) -> impl Future<Output = Result<Answer, NetworkError>> {
        self.send(kind, message.tail(), |out| message.encode_header(out), limit, false)
    }

    /// Sends a write if that needs no wait, and cannot fail at once. [`TcpClient::finish`] waits for its response.
    #[inline]
    pub fn try_send(&self, request: &Request, now: Time) -> Option<Call> {
        let Pool { slots, turn, options, .. } = &*self.pool;
        let index = slot_of(turn.load(Ordering::Relaxed), false, slots.len());
        let call = slots[index].live(options.credentials.trust_epoch())?.try_send(request, now)?;
        turn.fetch_add(1, Ordering::Relaxed);
        Some(call)
    }

    /// Waits for the response to a call of [`TcpClient::try_send`], until `limit` after its beginning.
    pub async fn finish(&self, call: Call, limit: Duration) -> Result<Answer, NetworkError> {
        let (connection, began) = (Arc::clone(&call.connection), call.began());
        let answer = timeout((began + limit).since(Clock.now()), call.finish()).await;
        answer.unwrap_or_else(|_| Err(self.timed_out(began, Some(&connection))))
    }

    /// Sends a frame that needs no response, if a connection is open. Returns whether it did.
    pub fn send_one_way(&self, kind: FrameKind, header: &[u8]) -> bool {
        let trust_epoch = self.pool.options.credentials.trust_epoch();
        let connection = self.pool.slots.iter().find_map(|slot| slot.live(trust_epoch));
        connection.is_some_and(|connection| connection.send_one_way(kind, header))
    }

    async fn send(
        &self,
        kind: FrameKind,
        tail: &Bytes,
        write: impl Fn(&mut Vec<u8>),
        limit: Duration,
        is_read: bool,
    ) -> Result<Answer, NetworkError> {
        let began = Clock.now();
        // Kept outside the timed part: what is known of the connection when the time is over.
        let mut used = None;
        let exchange = async {
            match self.pool.connection(is_read).await {
                Ok(connection) => {
                    Arc::clone(used.insert(connection)).send(kind, tail, write, began).await?.finish().await
                }
                Err(NoConnection::Unreachable(error)) => Err(error),
                Err(NoConnection::Refused(error)) => {
                    error.into_response().map_err(|error| self.unexpected(error.to_string()))
                }
            }
        };
        let answer = timeout(limit, exchange).await;
        answer.unwrap_or_else(|_| Err(self.timed_out(began, used.as_deref())))
    }

    fn timed_out(&self, began: Time, used: Option<&Connection>) -> NetworkError {
        let now = Clock.now();
        if let Some(connection) = used {
            connection.note_timeout(began, now, self.pool.options.request_timeout);
        }
        NetworkError::TimedOut { addr: self.pool.addr.clone(), waited_ms: now.since(began).as_millis() as u64 }
    }

    fn unexpected(&self, reason: String) -> NetworkError {
        NetworkError::Unexpected { addr: self.pool.addr.clone(), reason }
    }
}

impl Pool {
    async fn connection(self: &Arc<Self>, is_read: bool) -> Result<Arc<Connection>, NoConnection> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        self.connected(slot_of(turn, is_read, self.slots.len())).await
    }

    async fn connected(self: &Arc<Self>, index: usize) -> Result<Arc<Connection>, NoConnection> {
        let (slot, credentials) = (&self.slots[index], &self.options.credentials);
        if let Some(connection) = slot.live(credentials.trust_epoch()) {
            return Ok(connection);
        }
        let dialling = Arc::clone(&slot.dialling).lock_owned().await;
        if let Some(connection) = slot.live(credentials.trust_epoch()) {
            return Ok(connection);
        }
        self.may_dial().map_err(NoConnection::Unreachable)?;
        // A task of its own, because a handshake takes several round trips, and may outlast the timeout of each caller.
        let pool = Arc::clone(self);
        let task = tokio::spawn(async move {
            let _dialling = dialling;
            pool.dial(index).await
        });
        task.await
            .unwrap_or_else(|error| Err(NoConnection::Unreachable(self.dial_failed(Cause::Other, error.to_string()))))
    }

    async fn dial(&self, index: usize) -> Result<Arc<Connection>, NoConnection> {
        let ClientOptions { credentials, connect_timeout, frame_bytes_max, .. } = &self.options;
        let trust_epoch = credentials.trust_epoch();
        match dial(&self.addr, credentials, *connect_timeout).await {
            Ok(stream) => {
                *self.backoff.lock() = Backoff::default();
                let connection = Arc::new(Connection::start(&self.addr, *frame_bytes_max, stream));
                *self.slots[index].connection.lock() = Some((Arc::clone(&connection), trust_epoch));
                Ok(connection)
            }
            Err(DialError::Unreachable(cause, reason)) => {
                Err(NoConnection::Unreachable(self.dial_failed(cause, reason)))
            }
            Err(refused) => Err(NoConnection::Refused(refused)),
        }
    }

    fn may_dial(&self) -> Result<(), NetworkError> {
        let backoff = self.backoff.lock();
        let wait = backoff.next_attempt.since(Clock.now());
        if wait.is_zero() { Ok(()) } else { Err(self.unreachable(backoff.cause, backoff.reason.clone(), wait)) }
    }

    fn dial_failed(&self, cause: Cause, reason: String) -> NetworkError {
        let wait = self.backoff.lock().failed(Clock.now(), cause, reason.clone());
        self.unreachable(cause, reason, wait)
    }

    fn unreachable(&self, cause: Cause, reason: String, wait: Duration) -> NetworkError {
        NetworkError::Unreachable { addr: self.addr.clone(), reason, cause, retry_in_ms: wait.as_millis() as u64 }
    }
}

impl Slot {
    fn live(&self, trust_epoch: u64) -> Option<Arc<Connection>> {
        let slot = self.connection.lock();
        let (connection, epoch) = slot.as_ref()?;
        (*epoch == trust_epoch && !connection.is_broken()).then(|| Arc::clone(connection))
    }
}

/// Which of `slots` a call takes, by turns: those at even places are for reads, the others for all else.
fn slot_of(turn: usize, is_read: bool, slots: usize) -> usize {
    let first = usize::from(!is_read && slots > 1);
    let own = (slots - first).div_ceil(2);
    first + turn % own * 2
}

/// When to dial again an address that could not be reached.
#[derive(Debug, Default)]
struct Backoff {
    next_attempt: Time,
    wait: Duration,
    cause: Cause,
    reason: String,
}

impl Backoff {
    const WAIT_MIN: Duration = Duration::from_millis(10);
    const WAIT_MAX: Duration = Duration::from_secs(1);

    /// Takes notice of a failed attempt, and returns how long to wait for the next. Attempts that fail together, one
    /// for each slot of the pool, count as one.
    fn failed(&mut self, now: Time, cause: Cause, reason: String) -> Duration {
        if now >= self.next_attempt {
            self.wait = (self.wait * 2).clamp(Self::WAIT_MIN, Self::WAIT_MAX);
            self.next_attempt = now + self.wait;
            self.cause = cause;
            self.reason = reason;
        }
        self.next_attempt.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_from_10_ms_to_1_s() {
        let mut backoff = Backoff::default();
        let mut now = Time(1);
        let mut waits_ms = Vec::new();
        for _ in 0..9 {
            let wait = backoff.failed(now, Cause::ConnectionRefused, "refused".to_owned());
            assert_eq!(
                backoff.failed(now, Cause::ConnectionRefused, "refused".to_owned()),
                wait,
                "the attempt of another slot counts as the same"
            );
            waits_ms.push(wait.as_millis());
            now = now + wait;
        }
        assert_eq!(waits_ms, [10, 20, 40, 80, 160, 320, 640, 1000, 1000]);
    }

    #[test]
    fn reads_have_connections_of_their_own_where_there_are_several() {
        let slots = |is_read, slots| (0..6).map(|turn| slot_of(turn, is_read, slots)).collect::<Vec<_>>();
        assert_eq!((slots(true, 1), slots(false, 1)), (vec![0; 6], vec![0; 6]));
        assert_eq!((slots(true, 2), slots(false, 2)), (vec![0; 6], vec![1; 6]));
        assert_eq!((slots(true, 5), slots(false, 5)), (vec![0, 2, 4, 0, 2, 4], vec![1, 3, 1, 3, 1, 3]));
    }

    #[test]
    fn clients_can_be_shared_between_threads() {
        fn shared<T: Clone + Send + Sync + 'static>(_: &T) {}
        fn sent<T: Send>(_: T) {}
        let client = TcpClient::new("127.0.0.1:1".to_owned(), ClientOptions::default());
        shared(&client);
        sent(client.exchange(FrameKind::Control, &[], Bytes::new()));
    }
}
