//! Uploads one run of chunks, and then writes the object that references it.

use std::{
    future::poll_fn,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use star_core::{
    ErrorCode, Key,
    message::{ChunkId, Condition, WriteOptions},
    object::{CHUNKS_MAX, Run},
};
use tokio::task::JoinSet;

use super::hold::{Hold, random_id};
use crate::{CasOutcome, ClientError, StarClient, outcome, room::put_chunk_in_place};

/// The number of chunks in flight. It bounds the memory of the client, and the queues in front of other clients' writes.
const CHUNKS_IN_FLIGHT: usize = 3;

#[derive(Debug)]
pub(crate) struct Upload {
    client: StarClient,
    key: Key,
    /// What has been sent so far.
    run: Run,
    in_flight: JoinSet<Result<(), ClientError>>,
    hold: Hold,
    /// The first error. The upload cannot be committed after it.
    failure: Option<ClientError>,
}

impl Upload {
    /// Writes a value in chunks.
    pub(crate) async fn put(
        client: &StarClient,
        key: &Key,
        value: &Bytes,
        options: WriteOptions,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        let mut upload = Self::begin(client.clone(), key.clone(), client.chunk_bytes()).await?;
        let mut rest = value.clone();
        while !rest.is_empty() && upload.ready().await.is_ok() {
            upload.send(rest.split_to(upload.chunk_bytes().min(rest.len())));
        }
        upload.commit(options, condition).await
    }

    pub(super) async fn begin(client: StarClient, key: Key, chunk_bytes: usize) -> Result<Self, ClientError> {
        let run = Run::new(random_id(), 0, chunk_bytes as u32);
        let hold = client.router().no_space().run(|| Hold::take(client.clone(), key.clone(), vec![run.id])).await?;
        Ok(Self { client, key, run, in_flight: JoinSet::new(), hold, failure: None })
    }

    pub(super) fn chunk_bytes(&self) -> usize {
        self.run.chunk_bytes as usize
    }

    /// Waits until another chunk may be sent.
    pub(super) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), ClientError>> {
        if self.run.chunks() >= CHUNKS_MAX {
            let text = format!("the object exceeds the limit of {CHUNKS_MAX} chunks of {} bytes", self.run.chunk_bytes);
            self.failure.get_or_insert(ClientError::refused(ErrorCode::TooLarge, text));
        }
        self.poll_in_flight(context, CHUNKS_IN_FLIGHT - 1)
    }

    pub(super) async fn ready(&mut self) -> Result<(), ClientError> {
        poll_fn(|context| self.poll_ready(context)).await
    }

    /// Waits until at most `count` chunks are in flight.
    pub(super) fn poll_in_flight(&mut self, context: &mut Context<'_>, count: usize) -> Poll<Result<(), ClientError>> {
        while self.failure.is_none() && self.in_flight.len() > count {
            if let Some(joined) = ready!(self.in_flight.poll_join_next(context)) {
                self.failure = joined.unwrap_or_else(|error| Err(ClientError::unexpected(error))).err();
            }
        }
        Poll::Ready(self.failure.clone().map_or(Ok(()), Err))
    }

    /// Starts to send the next chunk. Only the last one may be shorter than [`Self::chunk_bytes`].
    pub(super) fn send(&mut self, chunk: Bytes) {
        let id = ChunkId::new(self.key.clone(), self.run.id, self.run.chunks() as u32);
        self.run.bytes += chunk.len() as u64;
        let client = self.client.clone();
        let is_full = chunk.len() == self.chunk_bytes();
        self.in_flight.spawn(async move {
            if is_full && put_chunk_in_place(client.router(), &id, &chunk).await.is_some() {
                return Ok(());
            }
            let request = id.put(chunk);
            // A conflict means that an earlier attempt has stored the chunk.
            outcome(client.router().no_space().run(|| client.router().call(request.clone())).await?.body).map(drop)
        });
    }

    /// Waits for all chunks, and writes the object. Without it, the servers delete the chunks.
    pub(super) async fn commit(
        mut self,
        options: WriteOptions,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        let written = match poll_fn(|context| self.poll_in_flight(context, 0)).await {
            Ok(()) => self.client.put_head(&self.key, (Bytes::new(), vec![self.run]), options, condition).await,
            Err(error) => Err(error),
        };
        // Releasing the hold would wait as long again for servers that are gone.
        if !written.as_ref().is_err_and(ClientError::retry) {
            self.abort().await;
        }
        written
    }

    /// Waits for all chunks, and returns their run with the hold that keeps it.
    pub(super) async fn finish(mut self) -> Result<(Run, Hold), ClientError> {
        poll_fn(|context| self.poll_in_flight(context, 0)).await?;
        Ok((self.run, self.hold))
    }

    pub(super) async fn abort(mut self) {
        self.in_flight.abort_all();
        self.hold.release().await;
    }
}
