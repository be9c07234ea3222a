//! Reads through a cache: asks a server for the object's head, and maps the file that the head identifies.

use std::io;

use bytes::Bytes;
use parking_lot::Mutex;
use star_core::{
    ErrorCode, Key,
    message::{ObjectResponse, ReadPart},
    object::{ObjectInfo, Run},
    planted::is_planted,
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    Cache,
    directory::Directory,
    download::{Claim, Download, POLL_INTERVAL, STALL_MIN, claim},
    entry::{CachedFile, ContentId, Entry},
};
use crate::{ClientError, Object, ObjectReader, ObjectRef, StarClient, objects::replaced};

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

/// One read of a whole object through a cache.
pub(crate) struct CacheRead<'a> {
    client: &'a StarClient,
    cache: &'a Cache,
    key: Key,
    label: Option<&'a ContentLabel>,
}

impl<'a> CacheRead<'a> {
    pub(crate) fn new(client: &'a StarClient, cache: &'a Cache, key: Key, label: Option<&'a ContentLabel>) -> Self {
        Self { client, cache, key, label }
    }

    /// Returns an object, and the cached file that it maps, if any.
    pub(crate) async fn get(self) -> Result<Option<(Object, Option<CachedFile>)>, ClientError> {
        match self.read_through().await {
            Ok(found) => Ok(found.map(|Found { info, bytes, file }| {
                (Object { value: bytes.into(), version: info.version, encoding: info.encoding }, file)
            })),
            Err(failure) => {
                tolerate(self.cache, failure)?;
                Ok(self.client.get_copy_from_server(self.key).await?.map(|object| (object, None)))
            }
        }
    }

    /// Returns a reader of a whole object.
    pub(crate) async fn reader(self) -> Result<Option<ObjectReader>, ClientError> {
        match self.read_through().await {
            Ok(found) => Ok(found.map(|found| ObjectReader::of_bytes(self.client, self.key, found.info, found.bytes))),
            Err(failure) => {
                tolerate(self.cache, failure)?;
                ObjectReader::open(self.client, self.key, (..).into(), None).await
            }
        }
    }

    async fn read_through(&self) -> Result<Option<Found>, Failure> {
        static PLANTED_RESULTS: Mutex<Vec<(Key, Found)>> = Mutex::new(Vec::new());
        let key = &self.key;
        let skips_server = is_planted("cache-skips-server");
        if skips_server && let Some((_, found)) = PLANTED_RESULTS.lock().iter().find(|(other, _)| other == key) {
            return Ok(Some(found.clone()));
        }
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.read_current().await {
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
    async fn read_current(&self) -> Result<Option<Found>, Failure> {
        let Self { client, cache, ref key, label } = *self;
        let wanted_bytes = if label.is_some() { 0 } else { SMALL_BYTES_MAX };
        let head = match client.router().read_object(key, ReadPart::BytesOrRuns((..wanted_bytes).into()), None).await? {
            None => return Ok(None),
            Some((ObjectResponse::Bytes(info, _), bytes)) if label.is_none() && bytes.len() as u64 == info.size => {
                return Ok(Some(Found { info, bytes, file: None }));
            }
            Some((ObjectResponse::Bytes(info, _), first_bytes)) => Head { info, runs: Vec::new(), first_bytes },
            Some((ObjectResponse::Runs(info, runs), _)) => Head { info, runs, first_bytes: Bytes::new() },
            Some((other, _)) => return Err(ClientError::unexpected(other).into()),
        };
        let entry = self.identify(&head)?;
        let file = match entry.open(&Directory::below(&cache.directory)) {
            Ok(Some(file)) => file,
            // The checks of a claim name the cause of an error better.
            Ok(None) | Err(_) => self.fetch(&head, entry).await?,
        };
        Ok(Some(Found { info: head.info, bytes: Bytes::from_owner(file.clone()), file: Some(file) }))
    }

    /// Key and version are not enough, because versions restart after a loss and in a new cluster. Runs are not enough either, because a
    /// client may use an upload's id again.
    fn identify(&self, head: &Head) -> io::Result<Entry> {
        let Self { client, ref key, label, .. } = *self;
        let ObjectInfo { version, size, modified_ms, .. } = head.info;
        let cluster = Cache::cluster_of(client);
        // An object that something else has overwritten lacks the label.
        if let Some(ContentLabel { scope, attribute, value }) = label
            && head.info.attributes.metadata.get(attribute) == Some(value)
        {
            return Entry::by_id(&ContentId { cluster, scope: scope.clone(), value: value.clone() }, size);
        }
        if head.runs.is_empty() && modified_ms.is_none() {
            let text = format!("{key:?} has no modification time, so nothing identifies it: write it again");
            return Err(io::Error::other(text));
        }
        let beginning = xxhash_rust::xxh3::xxh3_64(&head.first_bytes);
        Entry::by_description(&(cluster, key.as_str(), version, modified_ms, &head.runs, beginning), size)
    }

    /// Downloads the file, or waits for the process that does.
    async fn fetch(&self, head: &Head, entry: Entry) -> Result<CachedFile, Failure> {
        let Self { client, cache, .. } = *self;
        let stall = client.router().options().give_up_after.max(STALL_MIN);
        loop {
            let cache = cache.clone();
            match blocking(move || claim(&cache, entry, stall)).await? {
                Claim::Complete(file) => return Ok(file),
                Claim::Busy => sleep(POLL_INTERVAL).await,
                Claim::Granted(download) => return self.download(head, download).await,
            }
        }
    }

    async fn download(&self, head: &Head, mut download: Box<Download>) -> Result<CachedFile, Failure> {
        let Self { client, ref key, .. } = *self;
        let mut reader = if head.runs.is_empty() {
            let reader = ObjectReader::open(client, key.clone(), (..).into(), Some(head.info.version)).await?;
            reader.filter(|reader| *reader.info() == head.info).ok_or_else(|| replaced(key))?
        } else {
            ObjectReader::of_runs(client, key.clone(), head.info.clone(), head.runs.clone())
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
