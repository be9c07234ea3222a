//! [`ObjectReader`]: reads a range of one version of an object, chunk by chunk.

use std::{
    collections::VecDeque,
    fmt,
    future::poll_fn,
    io,
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use star_core::{
    ErrorCode, Key, KeyRef, Version,
    message::{ObjectRequest, ObjectResponse, ReadPart, ResponseBody},
    object::{ByteRange, ChunkRange, ChunkRanges, ObjectInfo, Run},
};
use tokio::{
    io::{AsyncRead, ReadBuf},
    task::JoinHandle,
};

use super::{hold::Hold, replaced};
use crate::{ClientError, ObjectRef, StarClient, mapped::MappedRead};

/// The number of chunks that are requested ahead.
const CHUNKS_IN_FLIGHT: usize = 2;

/// A read that lasts longer takes a hold. The servers keep the chunks of a replaced object for several times as long.
const HOLD_AFTER: Duration = Duration::from_secs(2);

/// Reads a range of one version of an object as a stream, from [`StarClient::reader`].
///
/// It buffers at most 16 MiB of an object in chunks, and otherwise the range. While its runtime runs tasks, the servers keep that version
/// even if the key is overwritten or deleted. If they have no space for that, the read fails with `REPLACED`. It never mixes versions.
///
/// The errors of [`AsyncRead`] wrap a [`ClientError`].
pub struct ObjectReader {
    client: StarClient,
    key: Key,
    info: ObjectInfo,
    range: Range<u64>,
    /// Bytes that have arrived, and were not returned yet.
    buffered: Bytes,
    unrequested: ChunkRanges,
    in_flight: VecDeque<JoinHandle<Result<Bytes, ClientError>>>,
    hold: Option<Hold>,
    /// Whether chunks are pinned instead of copied.
    is_in_place: bool,
    /// The first error. Later chunks must not follow a missing one.
    failure: Option<ClientError>,
}

impl ObjectReader {
    pub(super) async fn open(
        client: &StarClient,
        key: Key,
        range: ByteRange,
        if_version: Option<Version>,
    ) -> Result<Option<Self>, ClientError> {
        let (info, runs, buffered) = match client.read_object(&key, ReadPart::BytesOrRuns(range), if_version).await? {
            Some((ObjectResponse::Bytes(info, _), bytes)) => (info, Vec::new(), bytes),
            Some((ObjectResponse::Runs(info, runs), _)) => (info, runs, Bytes::new()),
            Some((other, _)) => return Err(ClientError::unexpected(other)),
            None => return Ok(None),
        };
        Ok(Some(Self::new(client, key, range, (info, runs, buffered))))
    }

    pub(super) async fn open_in_place(
        client: &StarClient,
        key: Key,
        range: ByteRange,
    ) -> Result<Option<Self>, ClientError> {
        let mut reader = match client.inner.servers.describe_mapped((&key).into()) {
            MappedRead::Answer(found) => found.map(|found| {
                let data = Bytes::from_owner(found.data);
                let part = range.within(data.len() as u64);
                Self::new(
                    client,
                    key,
                    range,
                    (found.info, found.runs, data.slice(part.start as usize..part.end as usize)),
                )
            }),
            MappedRead::AskServer => Box::pin(Self::open(client, key, range, None)).await?,
        };
        reader.iter_mut().for_each(|reader| reader.is_in_place = true);
        Ok(reader)
    }

    fn new(
        client: &StarClient,
        key: Key,
        range: ByteRange,
        (info, runs, buffered): (ObjectInfo, Vec<Run>, Bytes),
    ) -> Self {
        let client = client.clone();
        let range = range.within(info.size);
        let ids = runs.iter().map(|run| run.id).collect();
        let hold = (!runs.is_empty()).then(|| Hold::take_after(client.clone(), key.clone(), ids, HOLD_AFTER));
        let unrequested = ChunkRanges::new(runs, range.clone());
        Self {
            client,
            key,
            info,
            range,
            buffered,
            unrequested,
            in_flight: VecDeque::new(),
            hold,
            is_in_place: false,
            failure: None,
        }
    }

    /// Returns the description of the whole object.
    pub fn info(&self) -> &ObjectInfo {
        &self.info
    }

    /// Returns the offsets of the bytes that this reader yields.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Asks the servers now to keep this version for the reader. Otherwise that happens only once the read has lasted 2 s.
    ///
    /// It costs a write. Use it when a read starts again after `REPLACED`.
    pub async fn hold(&self) -> Result<(), ClientError> {
        match &self.hold {
            Some(hold) => hold.renew().await,
            None => Ok(()),
        }
    }

    /// Makes a reader from [`StarClient::reader_in_place`] return copies from now on.
    pub fn unpin(&mut self) {
        if std::mem::take(&mut self.is_in_place) {
            self.buffered = Bytes::copy_from_slice(&self.buffered);
        }
    }

    /// Returns the next bytes without copying them, or `None` at the end.
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>, ClientError> {
        poll_fn(|context| self.poll_fill(context)).await?;
        if self.buffered.is_empty() {
            // A program may exit right after the end, before a background task could release the hold.
            if let Some(hold) = self.hold.take() {
                hold.release().await;
            }
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.buffered)))
    }

    /// Returns all remaining bytes in one buffer.
    pub async fn read_all(mut self) -> Result<Bytes, ClientError> {
        if self.hold.is_none() && self.failure.is_none() {
            return Ok(std::mem::take(&mut self.buffered));
        }
        let mut all = Vec::new();
        let bytes = self.range.end - self.range.start;
        all.try_reserve_exact(usize::try_from(bytes).unwrap_or(usize::MAX)).map_err(|_| {
            let text = format!(
                "{bytes} bytes of {:?} do not fit into memory. Read the object as a stream, or in ranges",
                self.key
            );
            ClientError::refused(ErrorCode::TooLarge, text)
        })?;
        while let Some(bytes) = self.next_bytes().await? {
            all.extend_from_slice(&bytes);
        }
        Ok(all.into())
    }

    /// Returns whether background tasks work for this reader.
    pub(crate) fn has_tasks(&self) -> bool {
        self.hold.is_some()
    }

    /// Waits for the next chunk, unless bytes are buffered or the range has ended.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<Result<(), ClientError>> {
        while self.buffered.is_empty() && self.failure.is_none() {
            for part in self.unrequested.by_ref().take(CHUNKS_IN_FLIGHT - self.in_flight.len()) {
                let read = read_chunk(self.client.clone(), self.key.clone(), self.info.version, part, self.is_in_place);
                self.in_flight.push_back(tokio::spawn(read));
            }
            let Some(next) = self.in_flight.front_mut() else { break };
            let joined = ready!(Pin::new(next).poll(context));
            self.in_flight.pop_front();
            match joined.unwrap_or_else(|error| Err(ClientError::unexpected(error))) {
                Ok(bytes) => self.buffered = bytes,
                Err(error) => self.failure = Some(error),
            }
        }
        Poll::Ready(self.failure.clone().map_or(Ok(()), Err))
    }
}

/// Reads a part of a chunk of the object with this key and version.
async fn read_chunk(
    client: StarClient,
    key: Key,
    version: Version,
    part: ChunkRange,
    is_in_place: bool,
) -> Result<Bytes, ClientError> {
    if let Some(bytes) = read_mapped_chunk(&client, &key, &part, is_in_place) {
        return Ok(bytes);
    }
    let range = (part.range.start as u64..part.range.end as u64).into();
    let request = ObjectRequest::ReadChunk { key: key.clone(), run: part.run, index: part.index, range };
    let response = client.call_object(request.into()).await?;
    match response.body {
        ResponseBody::Object(_) if response.value.len() == part.range.len() => Ok(response.value),
        ResponseBody::NotFound if client.stat(key.as_str()).await?.is_some_and(|info| info.version == version) => {
            let text = format!("a chunk of {key:?} is lost. Write the object again, or delete it");
            Err(ClientError::refused(ErrorCode::Damaged, text))
        }
        ResponseBody::NotFound => Err(replaced(&key)),
        other => Err(ClientError::unexpected(other)),
    }
}

fn read_mapped_chunk(client: &StarClient, key: &Key, part: &ChunkRange, is_in_place: bool) -> Option<Bytes> {
    let servers = &client.inner.servers;
    let stars = u16::try_from(servers.directory().stars().count()).ok().filter(|stars| *stars > 0)?;
    let chunk_key = part.run.chunk_key(part.index, key.star(stars), stars);
    if is_in_place && let MappedRead::Answer(Some(chunk)) = servers.describe_mapped(KeyRef::from(&chunk_key)) {
        let bytes = Bytes::from_owner(chunk.data);
        return (bytes.len() == part.chunk_bytes).then(|| bytes.slice(part.range.clone()));
    }
    let MappedRead::Answer(Some(chunk)) = servers.pin_mapped(KeyRef::from(&chunk_key)) else { return None };
    // A copy, because the caller may keep the bytes for longer than the store can spare them.
    let bytes = chunk.get(part.range.clone()).map(Bytes::copy_from_slice);
    if let (ObjectRef::InPlace(chunk), true) = (&chunk, part.range.len() == part.chunk_bytes) {
        // Otherwise a long stream would count the whole store as this process's memory.
        chunk.release_pages();
    }
    bytes
}

impl AsyncRead for ObjectReader {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_fill(context)).map_err(io::Error::other)?;
        buffer.put_slice(&this.buffered.split_to(buffer.remaining().min(this.buffered.len())));
        Poll::Ready(Ok(()))
    }
}

impl Drop for ObjectReader {
    fn drop(&mut self) {
        self.in_flight.iter().for_each(JoinHandle::abort);
    }
}

impl fmt::Debug for ObjectReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObjectReader").field("key", &self.key).field("range", &self.range).finish_non_exhaustive()
    }
}
