//! Reads through a cache: asks a server for the object's head, and maps the file that the head identifies.

use std::io;

use bytes::Bytes;
use parking_lot::Mutex;
use star_core::{
    ErrorCode, Key, KeyRef,
    message::{ObjectResponse, ReadPart},
    object::{ObjectInfo, Run},
    planted::is_planted,
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    Cache,
    directory::Directory,
    download::{Claim, Download, POLL_INTERVAL, STALL_MIN, claim},
    entry::{CachedFile, Entry},
};
use crate::{ClientError, Object, ObjectReader, ObjectRef, StarClient, mapped::LocalRead, objects::replaced};

/// Objects up to this size come with their head, and are not cached.
const SMALL_BYTES_MAX: u64 = 64 << 10;

/// How often a download starts, if the object is replaced each time. One that changes so often gains nothing from a cache.
const DOWNLOAD_ATTEMPTS: usize = 2;

/// The result of [`StarClient::get_shared`].
#[derive(Debug)]
pub struct SharedObject {
    /// The object.
    pub object: ObjectRef,
    /// The file that `object` maps, if it is from a cache.
    pub file: Option<CachedFile>,
}

/// User metadata that identifies an object's bytes, such as their digest. Objects with the same label share one cached file.
#[derive(Debug)]
pub struct ContentLabel {
    /// Labels count only within a scope, whose objects have the same writers. So no writer can pass its bytes off as another's.
    pub scope: String,
    /// The name of the metadata entry.
    pub attribute: String,
    /// Its expected value.
    pub value: String,
}

/// What a server has said about an object.
struct Head {
    info: ObjectInfo,
    runs: Vec<Run>,
    /// The beginning of an object without chunks.
    first_bytes: Bytes,
}

/// A whole object.
#[derive(Clone)]
struct Found {
    info: ObjectInfo,
    bytes: Bytes,
    file: Option<CachedFile>,
}

enum Failure {
    Read(ClientError),
    Cache(io::Error),
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Read(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Cache(error)
    }
}

impl StarClient {
    /// Like [`Self::get_ref`], with another cache than that of the options. With a `label`, it caches objects of any size.
    #[doc(hidden)]
    pub async fn get_shared(
        &self,
        key: &str,
        cache: Option<&Cache>,
        label: Option<&ContentLabel>,
    ) -> Result<Option<SharedObject>, ClientError> {
        let uncached = |object| SharedObject { object, file: None };
        if let Some(found) = self.try_get_ref(key) {
            return Ok(found.map(uncached));
        }
        if let LocalRead::Ready(found) = self.pin_or_await_local(KeyRef::new(key)).await? {
            return Ok(found.map(uncached));
        }
        let Some(cache) = cache else {
            return Ok(self.get_copy_from_server(Key::new(key)).await?.map(|object| uncached(object.into())));
        };
        let found = Box::pin(self.get_through(cache, Key::new(key), label)).await?;
        Ok(found.map(|(object, file)| SharedObject { object: object.into(), file }))
    }

    /// Returns an object, and the cached file that it maps, if any.
    pub(crate) async fn get_through(
        &self,
        cache: &Cache,
        key: Key,
        label: Option<&ContentLabel>,
    ) -> Result<Option<(Object, Option<CachedFile>)>, ClientError> {
        match self.read_through(cache, &key, label).await {
            Ok(found) => Ok(found.map(|Found { info, bytes, file }| {
                (Object { value: bytes.into(), version: info.version, encoding: info.encoding }, file)
            })),
            Err(failure) => {
                tolerate(cache, failure)?;
                Ok(self.get_copy_from_server(key).await?.map(|object| (object, None)))
            }
        }
    }

    /// Returns a reader of a whole object.
    pub(crate) async fn reader_through(&self, cache: &Cache, key: Key) -> Result<Option<ObjectReader>, ClientError> {
        match self.read_through(cache, &key, None).await {
            Ok(found) => Ok(found.map(|found| ObjectReader::of_bytes(self, key, found.info, found.bytes))),
            Err(failure) => {
                tolerate(cache, failure)?;
                ObjectReader::open(self, key, (..).into(), None).await
            }
        }
    }

    async fn read_through(
        &self,
        cache: &Cache,
        key: &Key,
        label: Option<&ContentLabel>,
    ) -> Result<Option<Found>, Failure> {
        static PLANTED_RESULTS: Mutex<Vec<(Key, Found)>> = Mutex::new(Vec::new());
        let skips_server = is_planted("cache-skips-server");
        if skips_server && let Some((_, found)) = PLANTED_RESULTS.lock().iter().find(|(other, _)| other == key) {
            return Ok(Some(found.clone()));
        }
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.read_current(cache, key, label).await {
                Err(Failure::Read(error)) if error.has_code(ErrorCode::Replaced) && attempts < DOWNLOAD_ATTEMPTS => {}
                Ok(Some(found)) if skips_server => {
                    PLANTED_RESULTS.lock().push((key.clone(), found.clone()));
                    return Ok(Some(found));
                }
                result => return result,
            }
        }
    }

    /// The read of the head is the linearization point. It also checks the key's rights.
    async fn read_current(
        &self,
        cache: &Cache,
        key: &Key,
        label: Option<&ContentLabel>,
    ) -> Result<Option<Found>, Failure> {
        let wanted_bytes = if label.is_some() { 0 } else { SMALL_BYTES_MAX };
        let head = match self.read_object(key, ReadPart::BytesOrRuns((..wanted_bytes).into()), None).await? {
            None => return Ok(None),
            Some((ObjectResponse::Bytes(info, _), bytes)) if label.is_none() && bytes.len() as u64 == info.size => {
                return Ok(Some(Found { info, bytes, file: None }));
            }
            Some((ObjectResponse::Bytes(info, _), first_bytes)) => Head { info, runs: Vec::new(), first_bytes },
            Some((ObjectResponse::Runs(info, runs), _)) => Head { info, runs, first_bytes: Bytes::new() },
            Some((other, _)) => return Err(ClientError::unexpected(other).into()),
        };
        let entry = self.identify(key, &head, label)?;
        let file = match entry.open(&Directory::below(&cache.directory)) {
            Ok(Some(file)) => file,
            // The checks of a claim name the cause of an error better.
            Ok(None) | Err(_) => self.fetch(cache, key, &head, entry).await?,
        };
        Ok(Some(Found { info: head.info, bytes: Bytes::from_owner(file.clone()), file: Some(file) }))
    }

    /// Key and version are not enough, because versions restart after a loss and in a new cluster. Runs are not enough either, because a
    /// client may use an upload's id again.
    fn identify(&self, key: &Key, head: &Head, label: Option<&ContentLabel>) -> io::Result<Entry> {
        let ObjectInfo { version, size, modified_ms, .. } = head.info;
        let directory = self.inner.servers.directory();
        let cluster = directory.cluster.as_ref().map(|state| &state.cluster);
        // An object that something else has overwritten lacks the label.
        if let Some(ContentLabel { scope, attribute, value }) = label
            && head.info.attributes.metadata.get(attribute) == Some(value)
        {
            return Entry::by_description(&(cluster, scope, value), size);
        }
        if head.runs.is_empty() && modified_ms.is_none() {
            let text = format!("{key:?} has no modification time, so nothing identifies it: write it again");
            return Err(io::Error::other(text));
        }
        let beginning = xxhash_rust::xxh3::xxh3_64(&head.first_bytes);
        Entry::by_description(&(cluster, key.as_str(), version, modified_ms, &head.runs, beginning), size)
    }

    /// Downloads the file, or waits for the process that does.
    async fn fetch(&self, cache: &Cache, key: &Key, head: &Head, entry: Entry) -> Result<CachedFile, Failure> {
        let stall = self.inner.options.give_up_after.max(STALL_MIN);
        loop {
            let cache = cache.clone();
            match blocking(move || claim(&cache, entry, stall)).await? {
                Claim::Complete(file) => return Ok(file),
                Claim::Busy => sleep(POLL_INTERVAL).await,
                Claim::Granted(download) => return self.download(key, head, download).await,
            }
        }
    }

    async fn download(&self, key: &Key, head: &Head, mut download: Box<Download>) -> Result<CachedFile, Failure> {
        let mut reader = if head.runs.is_empty() {
            let reader = ObjectReader::open(self, key.clone(), (..).into(), Some(head.info.version)).await?;
            reader.filter(|reader| *reader.info() == head.info).ok_or_else(|| replaced(key))?
        } else {
            ObjectReader::of_runs(self, key.clone(), head.info.clone(), head.runs.clone())
        };
        while let Some(bytes) = reader.next_bytes().await? {
            download = blocking(move || download.write(&bytes).map(|()| download)).await?;
        }
        Ok(blocking(move || download.finish()).await?)
    }
}

/// Returns the error of a read that has failed. After any other failure, the caller reads without the cache.
fn tolerate(cache: &Cache, failure: Failure) -> Result<(), ClientError> {
    match failure {
        // An object without chunks takes two requests here. Without the cache it takes one, which no overwrite can disturb.
        Failure::Read(error) if error.has_code(ErrorCode::Replaced) => {}
        Failure::Read(error) => return Err(error),
        Failure::Cache(cause) => cache.warn_once(&cache.unusable(cause)),
    }
    Ok(())
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}
