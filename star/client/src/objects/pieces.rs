//! Reads one piece of an object: a range of a chunk or of a value, from a local mapped store or from a server.

use std::ops::Range;

use bytes::Bytes;
use star_core::{
    ErrorCode, Key, KeyRef, Version,
    message::{ObjectRequest, ObjectResponse, ReadPart, ResponseBody},
    object::ChunkRange,
};

use super::replaced;
use crate::{ClientError, ObjectRef, StarClient, mapped::MappedRead};

const DETACHED_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, Debug)]
pub(super) enum Piece {
    Chunk(ChunkRange),
    /// A range of an object without chunks. No hold keeps it.
    Value(Range<usize>),
}

impl Piece {
    fn range_mut(&mut self) -> &mut Range<usize> {
        match self {
            Self::Chunk(part) => &mut part.range,
            Self::Value(range) => range,
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Chunk(part) => part.range.len(),
            Self::Value(range) => range.len(),
        }
    }

    /// Shortens this piece to `bytes`, and returns the rest, if there is any.
    pub(super) fn split_off(&mut self, bytes: usize) -> Option<Self> {
        let mut rest = (self.len() > bytes).then(|| self.clone())?;
        let at = self.range_mut().start + bytes;
        self.range_mut().end = at;
        rest.range_mut().start = at;
        Some(rest)
    }

    /// Reads this piece of the object with this key and version. `is_in_place`: a chunk is pinned instead of copied.
    pub(super) async fn read(
        self,
        client: StarClient,
        key: Key,
        version: Version,
        is_in_place: bool,
    ) -> Result<Bytes, ClientError> {
        match self {
            Self::Chunk(part) => read_chunk(&client, key, version, part, is_in_place).await,
            Self::Value(range) => Box::pin(read_value(&client, key, version, range)).await,
        }
    }
}

/// Copies a short response out of its connection's buffer. A slow caller would keep all of that buffer.
fn detached(bytes: Bytes) -> Bytes {
    if bytes.len() <= DETACHED_BYTES_MAX { Bytes::copy_from_slice(&bytes) } else { bytes }
}

async fn read_value(
    client: &StarClient,
    key: Key,
    version: Version,
    range: Range<usize>,
) -> Result<Bytes, ClientError> {
    if let MappedRead::Answer(found) = client.router().servers().describe_mapped((&key).into()) {
        let found = found.filter(|found| found.info.version == version);
        return found
            .and_then(|found| found.data.as_ref().get(range).map(Bytes::copy_from_slice))
            .ok_or_else(|| replaced(&key));
    }
    let part = ReadPart::BytesOrRuns((range.start as u64..range.end as u64).into());
    match client.router().read_object(&key, part, Some(version)).await? {
        Some((ObjectResponse::Bytes(info, _), bytes)) if info.version == version && bytes.len() == range.len() => {
            Ok(detached(bytes))
        }
        _ => Err(replaced(&key)),
    }
}

async fn read_chunk(
    client: &StarClient,
    key: Key,
    version: Version,
    part: ChunkRange,
    is_in_place: bool,
) -> Result<Bytes, ClientError> {
    if let Some(bytes) = read_mapped_chunk(client, &key, &part, is_in_place) {
        return Ok(bytes);
    }
    let range = (part.range.start as u64..part.range.end as u64).into();
    let request = ObjectRequest::ReadChunk { key: key.clone(), run: part.run, index: part.index, range };
    let response = client.router().call(request.into()).await?;
    match response.body {
        ResponseBody::Object(_) if response.value.len() == part.range.len() => Ok(detached(response.value)),
        ResponseBody::NotFound if client.stat(key.as_str()).await?.is_some_and(|info| info.version == version) => {
            let text = format!("a chunk of {key:?} is lost. Write the object again, or delete it");
            Err(ClientError::refused(ErrorCode::Damaged, text))
        }
        ResponseBody::NotFound => Err(replaced(&key)),
        other => Err(ClientError::unexpected(other)),
    }
}

fn read_mapped_chunk(client: &StarClient, key: &Key, part: &ChunkRange, is_in_place: bool) -> Option<Bytes> {
    let servers = client.router().servers();
    let stars = client.router().servers().star_count().ok()?;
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
