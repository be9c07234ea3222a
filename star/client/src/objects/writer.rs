//! [`ObjectWriter`]: cuts a stream into chunks.

use std::{
    fmt,
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use star_core::{
    Key,
    message::{Condition, WriteOptions},
};
use tokio::{io::AsyncWrite, task::JoinSet};

use super::{Staged, upload::Upload};
use crate::{CasOutcome, ClientError, StarClient};

/// Writes one object as a stream, from [`StarClient::writer`]. It buffers at most 16 MiB.
///
/// Nothing is visible before [`Self::commit`]: neither a flush nor a shutdown stores the object. If the writer is dropped or its process
/// dies, the servers delete what it has sent. A writer may be idle for any time, as long as its runtime runs tasks.
///
/// The errors of [`AsyncWrite`] wrap a [`ClientError`]. After an error, the writer cannot commit.
pub struct ObjectWriter {
    client: StarClient,
    key: Key,
    options: WriteOptions,
    /// The bytes that are not sent yet.
    buffer: Vec<u8>,
    chunk_bytes: usize,
    state: State,
}

enum State {
    /// The bytes so far fit into one chunk, and need no upload.
    Small,
    /// The only task takes the upload's hold.
    Starting(JoinSet<Result<Upload, ClientError>>),
    Uploading(Upload),
    Failed(ClientError),
}

impl ObjectWriter {
    pub(crate) fn new(client: StarClient, key: Key, options: WriteOptions) -> Self {
        Self { chunk_bytes: client.chunk_bytes(), client, key, options, buffer: Vec::new(), state: State::Small }
    }

    /// Returns the options, which may change until the commit. A checksum of the stream can be added to the metadata, for example.
    pub fn options_mut(&mut self) -> &mut WriteOptions {
        &mut self.options
    }

    /// Announces that about `bytes` more will be appended, which saves copies while the buffer grows.
    pub fn reserve(&mut self, bytes: u64) {
        self.buffer.reserve_exact(bytes.min(self.chunk_bytes.saturating_sub(self.buffer.len()) as u64) as usize);
    }

    /// Appends bytes to the object.
    pub async fn append(&mut self, mut bytes: &[u8]) -> Result<(), ClientError> {
        while !bytes.is_empty() {
            bytes = &bytes[poll_fn(|context| self.poll_append(context, bytes)).await?..];
        }
        Ok(())
    }

    /// Like [`Self::append`], but sends whole chunks of `bytes` without a copy.
    pub async fn append_shared(&mut self, mut bytes: Bytes) -> Result<(), ClientError> {
        while !bytes.is_empty() {
            let space = poll_fn(|context| self.poll_space(context)).await?;
            let part = bytes.split_to(space.min(bytes.len()));
            match &mut self.state {
                State::Uploading(upload) if part.len() == self.chunk_bytes => {
                    upload.ready().await?;
                    upload.send(part);
                }
                _ => self.buffer.extend_from_slice(&part),
            }
        }
        Ok(())
    }

    /// Makes the written bytes the key's object if `condition` holds, in one atomic step.
    pub async fn commit(self, condition: Condition) -> Result<CasOutcome, ClientError> {
        let Self { client, key, options, buffer, state, .. } = self;
        match state {
            State::Small | State::Starting(_) => client.put(key.as_str(), buffer, options, condition).await,
            State::Uploading(mut upload) => {
                if !buffer.is_empty() && upload.ready().await.is_ok() {
                    upload.send(buffer.into());
                }
                upload.commit(options, condition).await
            }
            State::Failed(error) => Err(error),
        }
    }

    /// Ends the stream without changing any key. The result can be committed several times, with options of its own.
    pub async fn stage(self) -> Result<Staged, ClientError> {
        self.stage_after(Vec::new()).await
    }

    /// Like [`Self::stage`], for an object that begins with existing runs.
    pub(super) async fn stage_after(self, mut runs: Vec<star_core::object::Run>) -> Result<Staged, ClientError> {
        let Self { client, key, buffer, state, chunk_bytes, .. } = self;
        let mut upload = match state {
            State::Failed(error) => return Err(error),
            State::Uploading(upload) => upload,
            _ if runs.is_empty() => return Ok(Staged::of_value(client, key, buffer.into()).await),
            _ if buffer.is_empty() => return Ok(Staged::new(client, Bytes::new(), runs, None)),
            _ => Upload::begin(client.clone(), key, chunk_bytes).await?,
        };
        if !buffer.is_empty() {
            upload.ready().await?;
            upload.send(buffer.into());
        }
        let (run, hold) = upload.finish().await?;
        runs.push(run);
        Ok(Staged::new(client, Bytes::new(), runs, Some(hold)))
    }

    /// Discards the written bytes. Unlike dropping the writer, this waits until the servers know that.
    pub async fn abort(self) {
        if let State::Uploading(upload) = self.state {
            upload.abort().await;
        }
    }

    pub(super) fn chunk_bytes(&self) -> usize {
        self.chunk_bytes
    }

    /// Sends a whole chunk that more bytes will follow, without a copy. Nothing may be buffered.
    pub(super) async fn send_chunk(&mut self, chunk: Bytes) -> Result<(), ClientError> {
        if matches!(self.state, State::Small) {
            let begun = Upload::begin(self.client.clone(), self.key.clone(), self.chunk_bytes).await;
            self.state = begun.map_or_else(State::Failed, State::Uploading);
        }
        match &mut self.state {
            State::Uploading(upload) => upload.ready().await.map(|()| upload.send(chunk)),
            _ => self.append(&chunk).await,
        }
    }

    /// Like [`Self::stage`], after a last piece of at most one chunk.
    pub(super) async fn stage_with(mut self, last: Bytes) -> Result<Staged, ClientError> {
        if matches!(self.state, State::Small) {
            return Ok(Staged::of_value(self.client, self.key, last).await);
        }
        self.send_chunk(last).await?;
        self.stage().await
    }

    /// Like [`Self::commit`], after a last piece of at most one chunk.
    pub(super) async fn commit_with(mut self, last: Bytes, condition: Condition) -> Result<CasOutcome, ClientError> {
        if matches!(self.state, State::Small) {
            return self.client.put(self.key.as_str(), last, self.options, condition).await;
        }
        self.send_chunk(last).await?;
        self.commit(condition).await
    }

    /// Returns whether background tasks work for this writer.
    pub(crate) fn has_tasks(&self) -> bool {
        matches!(self.state, State::Uploading(_))
    }

    fn poll_append(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize, ClientError>> {
        let taken = ready!(self.poll_space(context))?.min(bytes.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Poll::Ready(Ok(taken))
    }

    /// Sends the buffer if it is full, and returns how many more bytes it takes.
    fn poll_space(&mut self, context: &mut Context<'_>) -> Poll<Result<usize, ClientError>> {
        loop {
            let space = self.chunk_bytes.saturating_sub(self.buffer.len());
            match &mut self.state {
                State::Failed(error) => return Poll::Ready(Err(error.clone())),
                _ if space > 0 => return Poll::Ready(Ok(space)),
                State::Small => {
                    let begin = Upload::begin(self.client.clone(), self.key.clone(), self.chunk_bytes);
                    self.state = State::Starting(JoinSet::from_iter([begin]));
                }
                State::Starting(task) => {
                    let joined = ready!(task.poll_join_next(context)).expect("the set has one task");
                    let begun = joined.unwrap_or_else(|error| Err(ClientError::unexpected(error)));
                    self.state = begun.map_or_else(State::Failed, State::Uploading);
                }
                State::Uploading(upload) => {
                    ready!(upload.poll_ready(context))?;
                    upload.send(std::mem::replace(&mut self.buffer, Vec::with_capacity(self.chunk_bytes)).into());
                }
            }
        }
    }
}

impl AsyncWrite for ObjectWriter {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        self.get_mut().poll_append(context, bytes).map_err(io::Error::other)
    }

    /// Waits for the chunks in flight. The last, incomplete chunk stays in the buffer.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().state {
            State::Uploading(upload) => upload.poll_in_flight(context, 0).map_err(io::Error::other),
            State::Failed(error) => Poll::Ready(Err(io::Error::other(error.clone()))),
            State::Small | State::Starting(_) => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}

impl fmt::Debug for ObjectWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObjectWriter").field("key", &self.key).finish_non_exhaustive()
    }
}
