//! One connection: many callers, one task that writes what they queue and hands the answers out by id.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::{
    io::AsyncWriteExt,
    sync::{Notify, oneshot},
    task::AbortHandle,
};

use super::{DialError, NetworkError, Stream, StreamReader, StreamWriter};
use crate::{
    collections::Map,
    message::{
        Request, Wire,
        frame::{self, Decoder, Frame, FrameKind, HEADER_BYTES_MAX},
    },
    outbox::Outbox,
    time::{Clock, Time},
};

/// A frame that came as an answer: kind, header, tail.
pub(super) type Answer = (FrameKind, Bytes, Bytes);

/// Who waits for an answer.
type Caller = oneshot::Sender<Result<Answer, NetworkError>>;
type Receiver = oneshot::Receiver<Result<Answer, NetworkError>>;

/// Callers wait for room while more bytes than this wait to be written, so that a server that stopped reading does not
/// fill the memory of its clients.
const OUTBOX_BYTES_MAX: usize = 16 << 20;

/// How much is read at once when nothing is known of what comes.
const READ_BYTES: usize = 64 << 10;

/// A connection under way. Dropping it ends the connection.
#[derive(Debug)]
pub(super) struct Connection {
    shared: Arc<Shared>,
    task: AbortHandle,
}

#[derive(Debug)]
struct Shared {
    addr: String,
    frame_bytes_max: u64,
    state: Mutex<State>,
    /// There is something to write.
    filled: Notify,
    /// There is room to queue more.
    drained: Notify,
}

#[derive(Debug, Default)]
struct State {
    outbox: Outbox,
    /// Requests under way by id, each until its answer came or its caller went away.
    under_way: Map<u64, Caller>,
    last_id: u64,
    /// When bytes came in last.
    heard: Time,
    /// When the first of the calls began that timed out since bytes came in last.
    silent_since: Option<Time>,
    /// Why the connection ended; nothing is queued and nothing under way from then on.
    broken: Option<NetworkError>,
}

impl Connection {
    /// Starts the task of a connection that was just made.
    pub(super) fn start(addr: &str, frame_bytes_max: u64, stream: Stream) -> Self {
        let shared = Arc::new(Shared {
            addr: addr.to_owned(),
            frame_bytes_max,
            state: Mutex::default(),
            filled: Notify::new(),
            drained: Notify::new(),
        });
        let end = BreakAtEnd(Arc::clone(&shared));
        let task = tokio::spawn(async move { end.0.run(stream).await });
        Self { shared, task: task.abort_handle() }
    }

    pub(super) fn is_broken(&self) -> bool {
        self.shared.state.lock().broken.is_some()
    }

    /// Ends the connection; every request under way fails with `error`.
    pub(super) fn break_with(&self, error: &NetworkError) {
        self.shared.break_with(error);
        self.task.abort();
    }

    /// Queues a frame whose header `write` appends. Waits while too much is queued.
    pub(super) async fn send(
        self: Arc<Self>,
        kind: FrameKind,
        tail: &Bytes,
        write: impl Fn(&mut Vec<u8>),
        began: Time,
    ) -> Result<Call, NetworkError> {
        let (id, receiver) = loop {
            // Made before the look at the outbox, so that a drain between the look and the wait is not missed.
            let drained = self.shared.drained.notified();
            match self.shared.try_queue(kind, tail, &write)? {
                Some(queued) => break queued,
                None => drained.await,
            }
        };
        Ok(Call { connection: self, id, began, receiver, answer: None })
    }

    /// Like [`Self::send`], but sends nothing where that would wait or fail.
    #[inline]
    pub(super) fn try_send(self: Arc<Self>, request: &Request, began: Time) -> Option<Call> {
        let queued = self.shared.try_queue(FrameKind::Request, request.tail(), |out| request.encode_header(out));
        let (id, receiver) = queued.ok()??;
        Some(Call { connection: self, id, began, receiver, answer: None })
    }

    /// Queues a frame with the id [`frame::ONE_WAY_ID`]. Returns false, and sends nothing, unless that is possible at once.
    pub(super) fn send_one_way(&self, kind: FrameKind, header: &[u8]) -> bool {
        let mut state = self.shared.state.lock();
        let is_possible =
            state.broken.is_none() && state.outbox.len() < OUTBOX_BYTES_MAX && header.len() <= HEADER_BYTES_MAX;
        if is_possible {
            frame::encode_with(kind, frame::ONE_WAY_ID, 0, state.outbox.open(), |out| out.extend_from_slice(header));
            self.shared.filled.notify_one();
        }
        is_possible
    }

    /// Takes notice that a call which began at `began` timed out. A connection on which nothing at all was heard for
    /// `silence_max` since the first call of that kind is broken: the server, or the way to it, is gone without a word.
    pub(super) fn note_timeout(&self, began: Time, now: Time, silence_max: Duration) {
        let silence = {
            let mut state = self.shared.state.lock();
            let heard = state.heard;
            let since = *state.silent_since.get_or_insert(began.max(heard));
            now.since(since)
        };
        if silence >= silence_max {
            let reason = format!("no data received for {} ms", silence.as_millis());
            self.break_with(&NetworkError::broken(&self.shared.addr, reason));
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Fails what is under way when the task ends, however that comes about: also when its runtime shuts down.
struct BreakAtEnd(Arc<Shared>);

impl Drop for BreakAtEnd {
    fn drop(&mut self) {
        self.0.break_with(&NetworkError::broken(&self.0.addr, "the client's runtime shut down"));
    }
}

/// A request in flight. As a future, it is ready once it has its result. Dropping it abandons the request.
#[derive(Debug)]
pub struct Call {
    pub(super) connection: Arc<Connection>,
    id: u64,
    began: Time,
    receiver: Receiver,
    answer: Option<Result<Answer, NetworkError>>,
}

impl Call {
    /// Returns the time from which its timeout counts.
    pub fn began(&self) -> Time {
        self.began
    }

    /// Returns the kind, header and tail of the response, if one has arrived.
    #[inline]
    pub fn answer(&self) -> Option<&Answer> {
        self.answer.as_ref()?.as_ref().ok()
    }

    pub(super) async fn finish(mut self) -> Result<Answer, NetworkError> {
        (&mut self).await;
        self.answer.take().expect("the call is ready")
    }
}

impl Future for Call {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.answer.is_none() {
            let answer = ready!(Pin::new(&mut self.receiver).poll(context));
            self.answer = Some(answer.unwrap_or_else(|_| Err(self.connection.shared.broken_error())));
        }
        Poll::Ready(())
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.receiver.is_terminated() {
            self.connection.shared.state.lock().under_way.remove(&self.id);
        }
    }
}

impl Shared {
    /// Queues a frame, and returns its id. Returns `None` while too much is queued.
    #[inline]
    fn try_queue(
        &self,
        kind: FrameKind,
        tail: &Bytes,
        write: impl Fn(&mut Vec<u8>),
    ) -> Result<Option<(u64, Receiver)>, NetworkError> {
        if tail.len() as u64 > self.frame_bytes_max.min(u64::from(u32::MAX)) {
            return Err(self.too_large(tail.len()));
        }
        let mut state = self.state.lock();
        if let Some(error) = &state.broken {
            return Err(error.clone());
        }
        if state.outbox.len() >= OUTBOX_BYTES_MAX {
            return Ok(None);
        }
        let was_empty = state.outbox.len() == 0;
        let id = state.last_id + 1;
        let joined = state.outbox.open();
        let start = joined.len();
        frame::encode_with(kind, id, tail.len(), joined, write);
        let header_bytes = joined.len() - start - frame::FIXED_BYTES;
        if header_bytes > HEADER_BYTES_MAX || (header_bytes + tail.len()) as u64 > self.frame_bytes_max {
            joined.truncate(start);
            return Err(self.too_large(header_bytes + tail.len()));
        }
        state.outbox.push(tail);
        state.last_id = id;
        let (sender, answer) = oneshot::channel();
        state.under_way.insert(id, sender);
        if was_empty {
            self.filled.notify_one();
        }
        Ok(Some((id, answer)))
    }

    fn too_large(&self, frame_bytes: usize) -> NetworkError {
        NetworkError::RequestTooLarge {
            addr: self.addr.clone(),
            frame_bytes: frame_bytes as u64,
            max_bytes: self.frame_bytes_max,
        }
    }

    async fn run(&self, mut stream: Stream) {
        let (reader, writer) = stream.split();
        let error = tokio::select! {
            error = self.read(reader) => error,
            reason = self.write(writer) => NetworkError::broken(&self.addr, reason),
        };
        self.break_with(&error);
    }

    /// Writes what is queued, one batch after another: what comes in during a write leaves with the next one.
    async fn write(&self, mut writer: StreamWriter<'_>) -> String {
        let mut batch = Outbox::default();
        loop {
            std::mem::swap(&mut batch, &mut self.state.lock().outbox);
            if batch.len() == 0 {
                self.filled.notified().await;
                continue;
            }
            self.drained.notify_waiters();
            if let Err(error) = batch.write_to(&mut writer).await {
                // Tells the server at once, also where it reads no more than what has been sent.
                let _ = writer.shutdown().await;
                return error.to_string();
            }
        }
    }

    async fn read(&self, mut reader: StreamReader<'_>) -> NetworkError {
        let mut decoder = Decoder::new(self.frame_bytes_max);
        let mut buffer = BytesMut::new();
        let mut answers = Vec::new();
        loop {
            // Callers still hold their responses, so each `reserve` allocates. Small responses therefore share a buffer.
            let wanted_bytes = decoder.wanted_bytes(&buffer);
            if buffer.capacity() - buffer.len() < wanted_bytes.max(READ_BYTES / 2) {
                buffer.reserve(wanted_bytes.max(READ_BYTES));
            }
            match reader.read_buf(&mut buffer).await {
                Ok(0) => return NetworkError::broken(&self.addr, "the server closed it"),
                Ok(_) => {}
                // A server reports only now that it does not trust this side's certificate.
                Err(error) => {
                    let error = DialError::from(error);
                    return NetworkError::Broken {
                        addr: self.addr.clone(),
                        reason: error.to_string(),
                        cause: error.cause(),
                    };
                }
            }
            let end = self.dispatch(&mut decoder, &mut buffer, &mut answers);
            // Callers are woken outside the lock, which they take next.
            for (caller, answer) in answers.drain(..) {
                let _ = caller.send(answer);
            }
            if let Err(error) = end {
                return error;
            }
        }
    }

    /// Takes all whole frames out of `buffer` and pairs them with their callers. Answers nobody waits for any more are
    /// dropped.
    fn dispatch(
        &self,
        decoder: &mut Decoder,
        buffer: &mut BytesMut,
        answers: &mut Vec<(Caller, Result<Answer, NetworkError>)>,
    ) -> Result<(), NetworkError> {
        let mut state = self.state.lock();
        state.heard = Clock.now();
        state.silent_since = None;
        loop {
            let (id, answer) =
                match decoder.decode(buffer).map_err(|error| NetworkError::of_frame(&self.addr, error))? {
                    None => return Ok(()),
                    Some(Frame::Compact { kind, id, header, tail }) => (id, Ok((kind, header, tail))),
                    Some(Frame::TooLarge { id: Some(id), frame_bytes }) => {
                        let max_bytes = self.frame_bytes_max;
                        (id, Err(NetworkError::AnswerTooLarge { addr: self.addr.clone(), frame_bytes, max_bytes }))
                    }
                    Some(Frame::Json(_) | Frame::TooLarge { id: None, .. }) => {
                        return Err(NetworkError::broken(&self.addr, "the server answered a compact frame in JSON"));
                    }
                };
            if let Some(caller) = state.under_way.remove(&id) {
                answers.push((caller, answer));
            }
        }
    }

    /// The first reason stays.
    fn break_with(&self, error: &NetworkError) {
        let under_way = {
            let mut state = self.state.lock();
            if state.broken.is_some() {
                return;
            }
            state.broken = Some(error.clone());
            state.outbox = Outbox::default();
            std::mem::take(&mut state.under_way)
        };
        for (_, caller) in under_way {
            let _ = caller.send(Err(error.clone()));
        }
        self.drained.notify_waiters();
    }

    fn broken_error(&self) -> NetworkError {
        let broken = self.state.lock().broken.clone();
        broken.unwrap_or_else(|| NetworkError::broken(&self.addr, "the connection's task exited"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server that reads and never answers.
    async fn silent() -> (Arc<Connection>, tokio::task::JoinHandle<u64>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.unwrap_or(0)
        });
        let stream = Stream::new(tokio::net::TcpStream::connect(&addr).await.unwrap(), None);
        (Arc::new(Connection::start(&addr, 1 << 20, stream)), server)
    }

    async fn call(connection: &Arc<Connection>) -> Result<Answer, NetworkError> {
        let call =
            Arc::clone(connection).send(FrameKind::Request, &Bytes::new(), |out| out.push(1), Time::ZERO).await?;
        call.finish().await
    }

    #[tokio::test]
    async fn a_call_that_is_given_up_leaves_nothing_behind() {
        let (connection, _server) = silent().await;
        for _ in 0..100 {
            let given_up = tokio::time::timeout(Duration::from_millis(1), call(&connection)).await;
            assert!(given_up.is_err(), "the server never answers");
        }
        assert_eq!(connection.shared.state.lock().under_way.len(), 0);
        assert!(!connection.is_broken());
    }

    #[tokio::test]
    async fn a_silent_connection_breaks_once_silence_lasted() {
        let (connection, _server) = silent().await;
        let second = Duration::from_secs(1);
        let began = Clock.now() + second;
        connection.note_timeout(began, began + second / 2, second);
        assert!(!connection.is_broken(), "half of the time has passed");
        connection.note_timeout(began + second / 2, began + second, second);
        assert!(connection.is_broken(), "counted from the first call that timed out");
        assert!(
            matches!(call(&connection).await, Err(NetworkError::Broken { reason, .. }) if reason.contains("1000 ms"))
        );
    }

    #[tokio::test]
    async fn dropping_the_connection_closes_the_socket() {
        let (connection, server) = silent().await;
        let _ = tokio::time::timeout(Duration::from_millis(20), call(&connection)).await;
        drop(connection);
        let sent_bytes = tokio::time::timeout(Duration::from_secs(60), server).await.unwrap().unwrap();
        assert_eq!(sent_bytes, frame::FIXED_BYTES as u64 + 1);
    }
}
