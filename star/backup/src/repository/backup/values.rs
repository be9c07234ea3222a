//! Reads one object's value from the cluster, and stores the blobs of it that the repository lacks.

use bytes::{Bytes, BytesMut};
use star_client::{ClientError, ObjectInfo, ObjectReader, StarClient};
use star_core::{
    Key,
    collections::Map,
    message::{ObjectRequest, ObjectResponse, ReadPart, ResponseBody},
    object::Run,
};

use super::{Cluster, Session, Stall, known::Known};
use crate::repository::{
    Result,
    format::{BLOB_BYTES, Blob, ChunkPlace, Content, Digest, Extent, Note},
    short_list::ShortList,
};

/// The stored blobs of a key's earlier objects. A value that is written again, or restored, is not sent again.
#[derive(Default)]
pub(super) struct EarlierBlobs(Map<Digest, Blob>);

impl EarlierBlobs {
    pub(super) fn of(key: &str, earlier: Option<&Content>, known: &Known<'_>) -> Result<Self> {
        let resumed = known.resumed(key)?;
        let blobs = earlier.into_iter().chain(resumed.as_ref().map(|(_, content)| content)).flat_map(Content::blobs);
        Ok(Self(blobs.filter(|blob| known.is_usable(blob)).map(|blob| (blob.digest, *blob)).collect()))
    }

    fn store(&self, bytes: &[u8], session: &mut Session<'_>) -> Result<Blob> {
        session.totals.read_bytes += bytes.len() as u64;
        let digest = session.digest(bytes);
        self.0.get(&digest).map_or_else(|| session.writer.add_value(bytes, digest), |blob| Ok(*blob))
    }

    /// Stores a value that has no chunks.
    pub(super) fn store_value(&self, value: &[u8], session: &mut Session<'_>) -> Result<Extent> {
        let blobs = value.chunks(BLOB_BYTES as usize).map(|bytes| self.store(bytes, session)).collect::<Result<_>>()?;
        Ok(Extent { chunks: None, bytes: value.len() as u64, blobs })
    }
}

/// The response to a read of an object.
pub(super) struct Fetched {
    pub(super) info: ObjectInfo,
    /// The first bytes of an object without chunks.
    value: Bytes,
    pub(super) runs: Vec<Run>,
}

impl Fetched {
    /// Reads an object's description, and its runs or up to `bytes` of its value. Returns `None` if the key has no object.
    pub(super) async fn read(client: &StarClient, key: &str, bytes: u64) -> Result<Option<Self>, ClientError> {
        let part = ReadPart::BytesOrRuns((..bytes).into());
        let response = client.call(ObjectRequest::Read { key: Key::new(key), part, if_version: None }.into()).await?;
        let (info, runs) = match response.body {
            ResponseBody::NotFound => return Ok(None),
            ResponseBody::Object(body) => match *body {
                ObjectResponse::Bytes(info, _) => (info, Vec::new()),
                ObjectResponse::Runs(info, runs) => (info, runs),
                _ => return Err(unexpected("a read without an object")),
            },
            _ => return Err(unexpected("a read without an object")),
        };
        // A short value would keep the whole buffer of its connection.
        let is_short = response.value.len() < BLOB_BYTES as usize;
        let value = if is_short { Bytes::copy_from_slice(&response.value) } else { response.value };
        Ok(Some(Self { info, value, runs }))
    }

    pub(super) fn weight(&self) -> usize {
        self.value.len() + self.info.attributes.bytes()
    }

    /// Returns a reader of an object with chunks. The servers keep those while it exists.
    pub(super) fn reader(&self, client: &StarClient, key: &str, offset: u64) -> ObjectReader {
        client.reader_of_runs(key, self.info.clone(), self.runs.clone(), offset)
    }
}

/// One attempt to copy the latest object of a key.
pub(super) struct ValueCopy<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) key: &'a str,
    pub(super) earlier: &'a EarlierBlobs,
    /// Whether the servers are asked at once to keep the version, because an earlier one was replaced.
    pub(super) holds_now: bool,
}

/// An open reader, and the bytes that it has returned beyond the last blob.
type Stream = Option<(ObjectReader, Bytes)>;

impl ValueCopy<'_> {
    /// Returns `None` if the key has no object.
    pub(super) fn run(&self, known: &mut Known<'_>, session: &mut Session<'_>) -> Result<Option<Content>> {
        // A value without chunks cannot be held, so after an overwrite it is read at once.
        let first_bytes = if self.holds_now { u64::MAX } else { BLOB_BYTES };
        let read = async || Fetched::read(&self.cluster.client, self.key, first_bytes).await;
        self.cluster.retry(session, read)?.map(|fetched| self.store(&fetched, known, session)).transpose()
    }

    /// Stores an object, and reads what `fetched` lacks of it.
    pub(super) fn store(&self, fetched: &Fetched, known: &mut Known<'_>, session: &mut Session<'_>) -> Result<Content> {
        let extents = if fetched.runs.is_empty() {
            [self.copy_value(&fetched.info, &fetched.value, session)?].into()
        } else {
            self.copy_runs(fetched, known, session)?
        };
        let content = Content::Saved { info: fetched.info.clone(), extents };
        if content.is_valid() { Ok(content) } else { Err(unexpected("a value of another size than its object").into()) }
    }

    /// Copies a value without chunks that begins with `first`. The rest is read in pieces, which bounds the memory.
    fn copy_value(&self, info: &ObjectInfo, first: &[u8], session: &mut Session<'_>) -> Result<Extent> {
        let mut extent = self.earlier.store_value(first, session)?;
        while extent.bytes < info.size {
            let piece = extent.bytes..info.size.min(extent.bytes + BLOB_BYTES);
            let read = async || {
                self.cluster.client.reader_of_version(self.key, info.version, piece.clone()).await?.read_all().await
            };
            let bytes = self.cluster.retry(session, read)?;
            if bytes.len() as u64 != piece.end - piece.start {
                return Err(unexpected("a value that is shorter than its object").into());
            }
            extent.blobs.push(self.earlier.store(&bytes, session)?);
            extent.bytes = piece.end;
        }
        Ok(extent)
    }

    fn copy_runs(
        &self,
        fetched: &Fetched,
        known: &mut Known<'_>,
        session: &mut Session<'_>,
    ) -> Result<ShortList<Extent>> {
        let star = known.star_of(self.key);
        let mut stream = None;
        let mut offset = 0;
        let mut extents = ShortList::new();
        for run in &fetched.runs {
            let mut blobs = ShortList::new();
            for index in 0..run.bytes.div_ceil(BLOB_BYTES) {
                let place = ChunkPlace { star, run: run.id, run_bytes: run.bytes, index };
                let length = BLOB_BYTES.min(run.bytes - index * BLOB_BYTES);
                let blob = if let Some(blob) = known.chunk(place)? {
                    stream = None;
                    blob
                } else {
                    let bytes = self.read(fetched, offset, length as usize, &mut stream, session)?;
                    let blob = self.earlier.store(&bytes, session)?;
                    known.add_chunk(place, blob)?;
                    session.note(Note::Chunk(place, blob));
                    session.tick()?;
                    blob
                };
                blobs.push(blob);
                offset += length;
            }
            extents.push(Extent { chunks: Some(run.id), bytes: run.bytes, blobs });
        }
        if let Some((mut reader, _)) = stream {
            // Reading the end releases the hold. Otherwise it expires.
            let _ = self.cluster.call(reader.next_bytes());
        }
        Ok(extents)
    }

    /// Reads a part of the object. An open `stream` must be at `offset`.
    fn read(
        &self,
        fetched: &Fetched,
        offset: u64,
        length: usize,
        stream: &mut Stream,
        session: &mut Session<'_>,
    ) -> Result<Bytes> {
        let mut stall = Stall::default();
        loop {
            match self.cluster.call(self.read_once(fetched, offset, length, stream)) {
                Ok(bytes) => return Ok(bytes),
                Err(error) => {
                    *stream = None;
                    self.cluster.wait(error, &mut stall, session)?;
                }
            }
        }
    }

    async fn read_once(
        &self,
        fetched: &Fetched,
        offset: u64,
        length: usize,
        stream: &mut Stream,
    ) -> Result<Bytes, ClientError> {
        let (reader, rest) = match stream {
            Some(open) => open,
            None => {
                let reader = fetched.reader(&self.cluster.client, self.key, offset);
                if self.holds_now {
                    // The read may succeed without a hold.
                    let _ = reader.hold().await;
                }
                stream.insert((reader, Bytes::new()))
            }
        };
        let mut bytes = BytesMut::new();
        while bytes.len() < length {
            if rest.is_empty() {
                *rest = reader
                    .next_bytes()
                    .await?
                    .ok_or_else(|| unexpected("an object that is shorter than its chunks"))?;
            }
            if bytes.is_empty() && rest.len() >= length {
                return Ok(rest.split_to(length));
            }
            bytes.extend_from_slice(&rest.split_to(rest.len().min(length - bytes.len())));
        }
        Ok(bytes.freeze())
    }
}

fn unexpected(what: &str) -> ClientError {
    ClientError::Unexpected(what.to_owned())
}
