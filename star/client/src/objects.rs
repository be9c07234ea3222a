//! Objects of any size, with attributes and expiry: the calls of [`StarClient`]. `DESIGN/objects.md` describes the protocol.

mod colocate;
mod fence;
mod hold;
mod no_space;
mod pacer;
mod pieces;
mod reader;
mod reserve;
mod spool;
mod spooling_writer;
mod staged;
mod upload;
mod window;
mod writer;

use bytes::Bytes;
use star_core::{
    Clock, ErrorCode, Key, KeyRef, RequestId, Version,
    ids::StarId,
    message::{Condition, ObjectRequest, ObjectResponse, ReadPart, Request, RequestBody, ResponseBody, WriteOptions},
    object::{ByteRange, CHUNK_BYTES, ObjectInfo, Run, salted},
    store::Encoding,
    time::ClusterTime,
};
use tokio::task::JoinSet;

use self::upload::Upload;
pub(crate) use self::{no_space::RetryQueue, pacer::Pacer};
pub use self::{
    reader::ObjectReader, spool::Spool, spooling_writer::SpoolingWriter, staged::Staged, writer::ObjectWriter,
};
use crate::{CasOutcome, ClientError, Object, StarClient, mapped::MappedRead, outcome};

/// How often a read of a whole object starts again because the object was replaced meanwhile.
const READ_ATTEMPTS: usize = 8;

/// Chunks are whole memory pages on any machine, so that readers can map them side by side.
const PAGE_BYTES_MAX: usize = 64 << 10;

/// The number of concurrent deletes of [`StarClient::delete_prefix`].
const DELETES_IN_FLIGHT: usize = 256;

impl StarClient {
    /// Returns the cluster's time of day, whatever this machine's clock shows.
    ///
    /// ```no_run
    /// # async fn example(client: star_client::StarClient, deadline_ms: u64) -> Result<(), star_client::ClientError> {
    /// let has_passed = deadline_ms <= client.time().await?.reached_ms;
    /// # Ok(()) }
    /// ```
    pub async fn time(&self) -> Result<ClusterTime, ClientError> {
        if let ResponseBody::Object(response) = self.call(ObjectRequest::Time.into()).await?.body
            && let ObjectResponse::Time(time) = *response
        {
            return Ok(time);
        }
        Err(ClientError::unexpected("a response without the time"))
    }

    /// Stores `value` of any size under `key`, with attributes and an expiry time, if `condition` holds.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use star_client::{Condition, WriteOptions};
    ///
    /// # async fn example(client: star_client::StarClient) -> Result<(), star_client::ClientError> {
    /// let options = WriteOptions::default().content_type("text/plain").ttl(Duration::from_secs(60));
    /// client.put("session", "token", options, Condition::Always).await?;
    /// # Ok(()) }
    /// ```
    pub async fn put(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        options: WriteOptions,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        let key = Key::new(key);
        let value = value.into();
        if value.len() <= self.chunk_bytes() {
            self.put_head(&key, (value, Vec::new()), options, condition).await
        } else {
            self.put_chunks(&key, &value, options, condition).await
        }
    }

    /// Like [`Self::put`], but never splits `value` into chunks. It may have up to [`Self::value_bytes_max`] bytes.
    ///
    /// This is for restores. With [`Condition::Restore`] and only `options.modified_ms`, the object is stored as by [`Self::set`], but
    /// with that time.
    pub async fn put_unchunked(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        options: WriteOptions,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        self.put_head(&Key::new(key), (value.into(), Vec::new()), options, condition).await
    }

    /// Writes a value that is longer than a chunk: as one value if it fits, and otherwise in chunks.
    pub(crate) async fn write_large(
        &self,
        key: Key,
        value: Bytes,
        encoding: Encoding,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        if value.len() <= self.value_bytes_max() {
            let deadline = Clock.now() + self.inner.options.give_up_after;
            let body = RequestBody::Set { key: key.clone(), encoding, condition, request_id: RequestId::Unnamed };
            match self.write_unnamed(Request { body, value: value.clone() }, deadline, None, None).await {
                // A value needs memory in one piece, but chunks can go to disk one by one. They are a second write, so no attempt
                // of the first may have taken effect.
                (Err(error), false) if error.has_code(ErrorCode::NoSpace) => {}
                (response, _) => return outcome(response?.body),
            }
        }
        let mut options = WriteOptions::default();
        options.encoding = encoding;
        self.put_chunks(&key, &value, options, condition).await
    }

    pub(crate) async fn put_chunks(
        &self,
        key: &Key,
        value: &Bytes,
        options: WriteOptions,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        let mut upload = Upload::begin(self.clone(), key.clone(), self.chunk_bytes()).await?;
        let mut rest = value.clone();
        while !rest.is_empty() && upload.ready().await.is_ok() {
            upload.send(rest.split_to(upload.chunk_bytes().min(rest.len())));
        }
        upload.commit(options, condition).await
    }

    /// Writes an object that consists of a value, or of uploaded runs. This is the linearization point of an upload.
    async fn put_head(
        &self,
        key: &Key,
        (value, runs): (Bytes, Vec<Run>),
        mut options: WriteOptions,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        options.follows_bucket_rules |= self.follows_bucket_rules;
        let uses_reserve = options.uses_reserve;
        let request = ObjectRequest::Put { key: key.clone(), options, runs, condition, request_id: RequestId::Unnamed };
        let response = if uses_reserve {
            Box::pin(self.call_with_reserve(request, value)).await
        } else {
            let request = request.with_value(value);
            self.inner.no_space.run(|| self.call(request.clone())).await
        };
        outcome(response?.body)
    }

    /// Returns a writer that stores a stream of any length under `key`, with bounded memory.
    ///
    /// The key does not change until [`ObjectWriter::commit`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use star_client::{Condition, WriteOptions};
    ///
    /// # async fn example(client: star_client::StarClient, mut file: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut writer = client.writer("model.bin", WriteOptions::default());
    /// tokio::io::copy(&mut file, &mut writer).await?;
    /// writer.commit(Condition::Always).await?;
    /// # Ok(()) }
    /// ```
    pub fn writer(&self, key: &str, options: WriteOptions) -> ObjectWriter {
        ObjectWriter::new(self.clone(), Key::new(key), options)
    }

    /// Returns a reader of a range of `key`'s object, such as `..` or `0..4096`; `None` if the key has no object.
    ///
    /// All bytes are of the version that is the latest during this call. With a [`Cache`](crate::Cache), it first fetches a whole object.
    pub async fn reader(&self, key: &str, range: impl Into<ByteRange>) -> Result<Option<ObjectReader>, ClientError> {
        let range = range.into();
        if let Some(cache) = &self.inner.options.cache
            && range.within(u64::MAX) == (0..u64::MAX)
            && !self.inner.servers.is_serving_locally(KeyRef::new(key))
        {
            return Box::pin(self.reader_through(cache, Key::new(key))).await;
        }
        ObjectReader::open(self, Key::new(key), range, None).await
    }

    /// Like [`Self::reader`], but [`ObjectReader::next_bytes`] returns bytes that are pinned in a local mapped store where possible.
    ///
    /// They take space there until they are dropped, so pass them on soon.
    pub async fn reader_in_place(
        &self,
        key: &str,
        range: impl Into<ByteRange>,
    ) -> Result<Option<ObjectReader>, ClientError> {
        ObjectReader::open_in_place(self, Key::new(key), range.into()).await
    }

    /// Like [`Self::reader`], for further ranges of an object whose version is known.
    ///
    /// # Errors
    ///
    /// `REPLACED` if the key has another version by now, or no object.
    pub async fn reader_of_version(
        &self,
        key: &str,
        version: Version,
        range: impl Into<ByteRange>,
    ) -> Result<ObjectReader, ClientError> {
        let key = Key::new(key);
        let reader = ObjectReader::open(self, key.clone(), range.into(), Some(version)).await?;
        reader.filter(|reader| reader.info().version == version).ok_or_else(|| replaced(&key))
    }

    /// Returns the size, version and attributes of `key`'s object, or `None` if the key has no object.
    pub async fn stat(&self, key: &str) -> Result<Option<ObjectInfo>, ClientError> {
        if let MappedRead::Answer(found) = self.inner.servers.describe_mapped(KeyRef::new(key)) {
            return Ok(found.map(|found| found.info));
        }
        let key = Key::new(key);
        match self.read_object(&key, ReadPart::Info, None).await? {
            Some((ObjectResponse::Info(info), _)) => Ok(Some(info)),
            Some((other, _)) => Err(ClientError::unexpected(other)),
            None => Ok(None),
        }
    }

    /// Deletes all objects whose keys begin with `prefix`, and returns their number.
    ///
    /// This is not a transaction. Objects that are written meanwhile may stay, and after an error some objects may be deleted.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<u64, ClientError> {
        let mut after = None::<String>;
        let mut count = 0;
        loop {
            let page = self.list(prefix, after.as_deref(), u32::MAX).await?;
            count += self.delete_many(&page.keys).await?;
            after = page.keys.into_iter().next_back();
            if !page.more {
                return Ok(count);
            }
        }
    }

    /// Deletes the objects of `keys` concurrently, each by itself, and returns how many there were.
    pub async fn delete_many(&self, keys: &[String]) -> Result<u64, ClientError> {
        let mut count = 0;
        for batch in keys.chunks(DELETES_IN_FLIGHT) {
            let delete = |key: &String| {
                let client = self.clone();
                let key = key.clone();
                async move { client.delete(&key, Condition::Always).await }
            };
            for outcome in batch.iter().map(delete).collect::<JoinSet<_>>().join_all().await {
                count += u64::from(outcome?.is_some());
            }
        }
        Ok(count)
    }

    /// Returns a clone whose puts and deletes pass the guards of buckets. The S3 gateway's library uses it, with admin rights.
    #[doc(hidden)]
    #[must_use]
    pub fn following_bucket_rules(self) -> Self {
        Self { follows_bucket_rules: true, ..self }
    }

    /// Sets or removes the guard that refuses native writes in a bucket, in every shard. It needs admin rights.
    #[doc(hidden)]
    pub async fn set_guard(&self, bucket: &str, exists: bool) -> Result<(), ClientError> {
        let stars = self.star_count()?;
        let set = |star| {
            let client = self.clone();
            let key = salted(format!("{bucket}/"), StarId(star), stars);
            let request = ObjectRequest::SetGuard { key, exists, request_id: RequestId::Unnamed };
            async move { client.call(request.into()).await.map(drop) }
        };
        (0..stars).map(set).collect::<JoinSet<_>>().join_all().await.into_iter().collect()
    }

    /// Returns the longest value that the servers accept in one request (`[limits] value_bytes_max`). Longer ones are stored in chunks.
    pub fn value_bytes_max(&self) -> usize {
        self.inner.servers.value_bytes_max()
    }

    pub(crate) fn chunk_bytes(&self) -> usize {
        let bytes = self.value_bytes_max().min(CHUNK_BYTES);
        if bytes < PAGE_BYTES_MAX { bytes } else { bytes - bytes % PAGE_BYTES_MAX }
    }

    /// Reads an object that does not fit into one response.
    pub(crate) async fn get_in_chunks(&self, key: &Key) -> Result<Option<Object>, ClientError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let Some(reader) = ObjectReader::open(self, key.clone(), (..).into(), None).await? else { return Ok(None) };
            let ObjectInfo { version, encoding, .. } = *reader.info();
            match reader.read_all().await {
                Err(error) if error.has_code(ErrorCode::Replaced) && attempts < READ_ATTEMPTS => {}
                value => return Ok(Some(Object { value: value?.into(), version, encoding })),
            }
        }
    }

    /// Sends a read. Returns `None` if the key has no object.
    pub(crate) async fn read_object(
        &self,
        key: &Key,
        part: ReadPart,
        if_version: Option<Version>,
    ) -> Result<Option<(ObjectResponse, Bytes)>, ClientError> {
        let response = self.call(ObjectRequest::Read { key: key.clone(), part, if_version }.into()).await?;
        match response.body {
            ResponseBody::Object(body) => Ok(Some((*body, response.value))),
            ResponseBody::NotFound => Ok(None),
            ResponseBody::Conflict { .. } => Err(replaced(key)),
            other => Err(ClientError::unexpected(other)),
        }
    }
}

pub(crate) fn replaced(key: &Key) -> ClientError {
    ClientError::refused(ErrorCode::Replaced, format!("{key:?} was replaced or deleted during the read. Read it again"))
}
