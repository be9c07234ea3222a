//! A repository on an S3 server.

mod download;
mod failure;
mod listing;
mod worker;

use std::{collections::BTreeSet, fmt, ops::Range, path::PathBuf, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use star_core::security::Secret;
use star_s3::remote::{
    Client, ClientOptions, Content, DEFAULT_REGION, Endpoint, Request, RequestError, SigningKey, Writer,
};

use self::{listing::Page, worker::Worker};
use super::{FileInfo, Storage, StorageError};
use crate::repository::names::KEYS;

/// How long a request may make no progress.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Where a repository is, and the key for it.
#[derive(Clone)]
pub struct S3Options {
    /// `http://HOST[:PORT]/BUCKET[/PREFIX]`, or the same with `https`. The prefix is not percent-encoded.
    pub url: String,
    /// The id of the access key.
    pub key_id: String,
    /// The secret of the access key.
    pub secret: String,
    /// The token of a temporary key.
    pub session_token: Option<String>,
    /// The region of the first request. The server may name another one.
    pub region: Option<String>,
    /// A PEM file with CAs to trust beside the system's, or with the server's own certificate.
    pub ca_file: Option<PathBuf>,
    /// Gets a message while requests fail and are repeated.
    pub on_wait: fn(&str),
}

impl fmt::Debug for S3Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Options").field("url", &self.url).field("key_id", &self.key_id).finish_non_exhaustive()
    }
}

/// The objects below a prefix of a bucket. Only [`Storage::delete`] needs more than the rights to list, read and add.
#[derive(Debug)]
pub struct S3Storage {
    location: String,
    bucket: String,
    /// Empty, or with a slash at its end.
    prefix: String,
    worker: Worker,
    /// The files whose reads kept failing while others worked. They read as empty, which counts as damage.
    unreadable: Mutex<BTreeSet<String>>,
}

/// Returns the server's URL, the bucket, and the prefix without its last slash.
fn split_url(url: &str) -> Option<[&str; 3]> {
    let (_, path) = url.split_once("://")?.1.split_once('/')?;
    let server = &url[..url.len() - path.len() - 1];
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    let is_plain = !url.contains(['?', '#']) && path.split('/').all(|part| !["", ".", ".."].contains(&part));
    is_plain.then_some([server, bucket, prefix])
}

impl S3Storage {
    /// Prepares a client. It does not connect yet.
    pub fn new(options: S3Options) -> Result<Self, StorageError> {
        let S3Options { url, key_id, secret, session_token, region, ca_file, on_wait } = options;
        // An invalid URL may contain a secret.
        let invalid = |error| StorageError(format!("cannot use the repository: {}", failure::explain(&error)));
        let location = url.trim_end_matches('/');
        let [server, bucket, prefix] = split_url(location).ok_or(RequestError::InvalidUrl).map_err(invalid)?;
        let endpoint = Endpoint::new(server, ca_file.as_deref()).map_err(invalid)?;
        let region = region.filter(|region| !region.is_empty());
        let region = region.unwrap_or_else(|| endpoint.region().unwrap_or(DEFAULT_REGION).to_owned());
        let session_token = session_token.filter(|token| !token.is_empty()).map(Secret::new);
        let key = SigningKey { id: key_id, secret: Secret::new(secret), session_token };
        let may_retry = failure::retry_rule(location.to_owned(), on_wait);
        let worker = Worker::start(move || {
            let options = ClientOptions {
                key,
                region,
                timeout: TIMEOUT,
                user_agent: concat!("star-backup/", env!("CARGO_PKG_VERSION")),
                may_retry: Box::new(may_retry),
                on_response: Box::new(|_| {}),
            };
            Writer { client: Client::new(endpoint, options) }
        });
        Ok(Self {
            location: location.to_owned(),
            bucket: bucket.to_owned(),
            unreadable: Mutex::default(),
            prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
            worker: worker.map_err(|error| StorageError(format!("cannot start a thread for {location}: {error}")))?,
        })
    }

    /// Creates the bucket if the server says that it does not exist. Otherwise the key needs no right to create buckets.
    pub fn create_bucket_if_missing(&self) -> Result<(), StorageError> {
        match self.page("", None) {
            Err(error) if error.refusal() == (404, "NoSuchBucket") => {
                let created = self.call("", async |writer, bucket, _| writer.create_bucket(bucket).await);
                created.map_err(|error| self.failed("create the missing bucket of", "", &error))
            }
            listed => listed.map(drop).map_err(|error| self.failed("list", "", &error)),
        }
    }

    /// Runs `job` on the client's thread, with the bucket and the key of `name`.
    fn call<T: Send + 'static>(
        &self,
        name: &str,
        job: impl AsyncFnOnce(&Writer, &str, &str) -> T + Send + 'static,
    ) -> T {
        let bucket = self.bucket.clone();
        let key = format!("{}{name}", self.prefix);
        self.worker.run(async move |writer| job(writer, &bucket, &key).await)
    }

    fn failed(&self, action: &str, name: &str, error: &RequestError) -> StorageError {
        let slash = if name.is_empty() { "" } else { "/" };
        StorageError(format!("cannot {action} {}{slash}{name}: {}", self.location, failure::explain(error)))
    }

    fn page(&self, prefix: &str, token: Option<&str>) -> Result<Page, RequestError> {
        let sent_token = token.map(str::to_owned);
        let body = self.call(prefix, async move |writer, bucket, prefix| {
            let request = Request::get(bucket).parameter("list-type", "2").parameter("encoding-type", "url");
            let mut request = request.parameter("prefix", prefix);
            request.query.extend(sent_token.map(|token| ("continuation-token", token)));
            writer.client.read(&request).await
        })?;
        Page::parse(&body, &self.prefix, prefix, token)
    }

    fn read(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, RequestError> {
        self.call(name, async move |writer, bucket, key| download::read(&writer.client, bucket, key, range).await)
    }

    fn is_unlisted(&self, name: &str) -> bool {
        self.page(name, None).is_ok_and(|page| page.next.is_none() && page.files.iter().all(|file| file.name != name))
    }

    fn can_read_another_than(&self, name: &str) -> bool {
        let other = self.page(KEYS, None).ok().and_then(|page| page.files.into_iter().find(|file| file.name != name));
        other.is_some_and(|file| matches!(self.read(&file.name, 0..1), Ok(Some(_))))
    }

    fn has_file(&self, name: &str, bytes: &Bytes) -> bool {
        self.read(name, 0..bytes.len() as u64 + 1).is_ok_and(|found| found.as_ref() == Some(bytes))
    }
}

impl Storage for S3Storage {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn put(&self, name: &str, bytes: Bytes) -> Result<(), StorageError> {
        let content = Content::new(bytes.clone());
        match self.call(name, async move |writer, bucket, key| writer.put(bucket, key, content).await) {
            // An attempt whose response was lost may have written it, and the key may be unable to overwrite it.
            Err(error) if (400..500).contains(&error.refusal().0) && self.has_file(name, &bytes) => Ok(()),
            result => result.map_err(|error| self.failed("write", name, &error)),
        }
    }

    fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, StorageError> {
        if self.unreadable.lock().contains(name) {
            return Ok(Some(Bytes::new()));
        }
        match self.read(name, range) {
            // Otherwise one object that the server has lost would end every restore and verification.
            Err(error)
                if matches!(error.refusal(), (500 | 503, code) if !code.is_empty())
                    && self.can_read_another_than(name) =>
            {
                self.unreadable.lock().insert(name.to_owned());
                Ok(Some(Bytes::new()))
            }
            // A server may hide that an object is missing from a key that may list only a prefix.
            Err(error) if error.refusal() == (403, "AccessDenied") && self.is_unlisted(name) => Ok(None),
            result => result.map_err(|error| self.failed("read", name, &error)),
        }
    }

    fn list(&self, prefix: &str, visit: &mut dyn FnMut(FileInfo) -> bool) -> Result<(), StorageError> {
        let mut token: Option<String> = None;
        loop {
            let page = self.page(prefix, token.as_deref()).map_err(|error| self.failed("list", prefix, &error))?;
            token = page.next;
            if !page.files.into_iter().all(&mut *visit) || token.is_none() {
                return Ok(());
            }
        }
    }

    fn delete(&self, name: &str) -> Result<(), StorageError> {
        let deleted = self.call(name, async |writer, bucket, key| writer.delete(bucket, key).await);
        deleted.map_err(|error| self.failed("remove", name, &error))
    }
}
