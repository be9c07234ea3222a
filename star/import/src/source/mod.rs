//! The S3 server that is imported. Its client can send only GET and HEAD, without a body.

mod gaps;
mod listing;
mod object;

use std::{cell::Cell, path::PathBuf, rc::Rc, time::Duration};

use chrono::DateTime;
use hyper::{HeaderMap, StatusCode};
use star_core::{Clock, bounded::json};
pub(crate) use star_s3::remote::header;
use star_s3::{
    import::Version,
    remote::{
        self, Access, Client, ClientOptions, Element, Endpoint, FailedAttempt, Method, Request, RequestError, Response,
        expect_root, is_transient_refusal,
    },
};

use self::object::{check_texts, unquote};
pub(crate) use self::{
    gaps::Gaps,
    listing::{KEY_VERSIONS_MAX, Listed, Listing},
    object::{Download, SourceObject},
};

/// The content types with which clients mark a folder.
const FOLDER_TYPES: [&str; 2] = ["httpd/unix-directory", "application/x-directory"];

type Result<T, E = SourceError> = std::result::Result<T, E>;

/// The id of a version that was written without versioning.
pub(crate) const NULL_ID: &str = "null";
/// The owner of all buckets in `MinIO`.
const MINIO_OWNER: &str = "02d6176db174dc93cb1b899f7c6078f08654445fe8cf1b6ce98d8855f66bdbf4";

/// An S3 server that is only read.
pub struct Source {
    client: Client,
    product: Rc<Cell<Product>>,
}

/// The servers that need special treatment. A proxy may replace the header `Server`, so other signs count too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Product {
    Minio,
    Seaweedfs,
    Other,
    Unknown,
}

impl Product {
    fn shown_by(headers: &HeaderMap) -> Option<Self> {
        let server = header(headers, "server");
        let has_header = |start| headers.keys().any(|name| name.as_str().starts_with(start));
        if server.starts_with("MinIO") || has_header("x-minio-") {
            return Some(Self::Minio);
        }
        (server.starts_with("SeaweedFS") || has_header("seaweed-")).then_some(Self::Seaweedfs)
    }
}

fn may_retry(attempt: &FailedAttempt<'_>) -> bool {
    let limit = match attempt.error {
        // About a minute, for a source that restarts.
        RequestError::Unreachable { .. } if attempt.has_connected => 20,
        RequestError::Unreachable { .. } => 1,
        _ => 8,
    };
    attempt.number <= limit && attempt.error.is_transient()
}

pub(crate) fn parse_xml(body: &[u8]) -> Result<Element> {
    Ok(remote::parse_xml(body)?)
}

impl Source {
    /// Prepares a client of the server at `url`, such as `https://minio.example.com:9000`. It does not connect yet.
    ///
    /// The source may be silent for `timeout` during a request.
    pub fn new(url: &str, access: Access, timeout: Duration) -> Result<Self> {
        let endpoint = Endpoint::new(url, access.ca_file.as_deref())?;
        let product = Rc::new(Cell::new(Product::Unknown));
        let seen = Rc::clone(&product);
        let options = ClientOptions {
            access,
            limit: None,
            timeout,
            user_agent: concat!("star-import/", env!("CARGO_PKG_VERSION")),
            may_retry: Box::new(may_retry),
            on_response: Box::new(move |headers| seen.set(Product::shown_by(headers).unwrap_or(seen.get()))),
        };
        Ok(Self { client: Client::new(endpoint, options), product })
    }

    pub(crate) fn address(&self) -> &str {
        self.client.address()
    }

    pub(crate) fn key_id(&self) -> String {
        self.client.key_id()
    }

    /// Returns whether a response has shown that the server is `MinIO`.
    pub(crate) fn is_minio(&self) -> bool {
        self.product.get() == Product::Minio
    }

    pub(crate) fn is_seaweedfs(&self) -> bool {
        self.product.get() == Product::Seaweedfs
    }

    /// Like [`Self::is_seaweedfs`], but asks for one of the listed objects if only that can tell.
    pub(crate) async fn recognizes_seaweedfs(&self, bucket: &str, rows: &[Listed]) -> bool {
        let object = rows
            .iter()
            .find(|row| row.version.size > 0 && !row.key.ends_with('/'))
            .filter(|_| self.product.get() == Product::Unknown);
        if let Some(Listed { key, version, .. }) = object
            && matches!(self.stat(bucket, key, Some(&version.id)).await, Ok(Some(_)))
            && self.product.get() == Product::Unknown
        {
            self.product.set(Product::Other);
        }
        self.is_seaweedfs()
    }

    /// Returns the names of the buckets, with their creation dates.
    pub(crate) async fn buckets(&self) -> Result<Vec<(String, Option<String>)>> {
        let mut buckets = Vec::new();
        let mut request = Request::get("");
        loop {
            let page = expect_root(self.document(&request).await?, &["ListAllMyBucketsResult"])?;
            if page.child("Owner").and_then(|owner| owner.text_of("ID")) == Some(MINIO_OWNER) {
                self.product.set(Product::Minio);
            }
            for bucket in page.all("Buckets").flat_map(|list| &list.children) {
                let text = |name| bucket.text_of(name).map(str::to_owned);
                buckets.extend(text("Name").map(|name| (name, text("CreationDate"))));
            }
            let next = page.text_of("ContinuationToken").filter(|token| !token.is_empty());
            match next.map(|token| Request::get("").parameter("continuation-token", token)) {
                Some(next) if next.query != request.query => request = next,
                Some(_) => return Err(SourceError::Invalid("the list of buckets repeats its page".to_owned())),
                None => return Ok(buckets),
            }
        }
    }

    pub(crate) async fn bucket_setting(&self, bucket: &str, subresource: &'static str) -> Result<Vec<u8>> {
        self.read(&Request::get(bucket).parameter(subresource, "")).await
    }

    /// Returns a bucket's limit in bytes from `MinIO`'s admin API.
    pub(crate) async fn minio_quota(&self, bucket: &str) -> Result<Option<u64>> {
        let request = Request { path: "/minio/admin/v3/get-bucket-quota".to_owned(), ..Request::get(bucket) };
        let body = match self.read(&request.parameter("bucket", bucket)).await {
            Err(error) if error.status() == 404 => return Ok(None),
            body => body?,
        };
        let quota: serde_json::Value =
            json::parse(&body, json::DOCUMENT_VALUES_MAX).map_err(|it| SourceError::Invalid(it.to_string()))?;
        Ok(["size", "quota"].into_iter().filter_map(|name| quota[name].as_u64()).find(|bytes| *bytes > 0))
    }

    async fn document(&self, request: &Request<'_>) -> Result<Element> {
        parse_xml(&self.read(request).await?)
    }

    async fn read(&self, request: &Request<'_>) -> Result<Vec<u8>> {
        Ok(self.client.read(request).await?)
    }

    /// Returns a successful response, whose body is unread.
    async fn send(&self, request: &Request<'_>) -> Result<Response> {
        Ok(self.client.send(request).await?)
    }

    /// Describes a version, or else the current one. Returns `None` if the source shows neither an object nor a delete marker.
    pub(crate) async fn stat(&self, bucket: &str, key: &str, id: Option<&str>) -> Result<Option<Version>> {
        Ok(self.stat_with_headers(bucket, key, id).await?.map(|(version, _)| version))
    }

    pub(crate) async fn stat_with_headers(
        &self,
        bucket: &str,
        key: &str,
        id: Option<&str>,
    ) -> Result<Option<(Version, HeaderMap)>> {
        let mut request = Request { accepts_missing: true, ..Request::object(bucket, key) };
        request.query.extend(id.map(|id| ("versionId", id.to_owned())));
        match self.describe(&Request { method: Method::Head, ..request.clone() }).await? {
            // SeaweedFS shows an object that is also a directory only to a GET.
            None => self.describe(&request).await,
            found => Ok(found),
        }
    }

    /// Returns whether the body of an object begins to arrive.
    pub(crate) async fn sends_bytes(&self, bucket: &str, key: &str) -> Result<bool> {
        let request = Request::object(bucket, key);
        Ok(matches!(self.send(&request).await?.next().await, Ok(Some(_))))
    }

    /// Returns whether a response is about a directory of `SeaweedFS`, which it serves like an empty object.
    pub(crate) fn is_directory(&self, key: &str, headers: &HeaderMap) -> bool {
        let etag = unquote(header(headers, "etag"));
        let has_folder_type = FOLDER_TYPES.iter().any(|name| header(headers, "content-type").starts_with(name));
        self.is_seaweedfs()
            && header(headers, "content-length") == "0"
            && ["", NULL_ID].contains(&header(headers, "x-amz-version-id"))
            && (etag.is_empty() || etag.ends_with("-0") || has_folder_type && !key.ends_with('/'))
    }

    async fn describe(&self, request: &Request<'_>) -> Result<Option<(Version, HeaderMap)>> {
        let mut response = match self.send(request).await {
            // The version is a delete marker.
            Err(error) if error.status() == 405 => return Ok(None),
            response => response?,
        };
        if response.status == StatusCode::NOT_FOUND {
            // The connection can be used again once the error is read.
            response.read_all().await.ok();
        }
        let text = |name| header(&response.headers, name);
        let mut version = Version { is_marker: response.status == StatusCode::NOT_FOUND, ..Version::default() };
        if version.is_marker && text("x-amz-delete-marker") != "true" {
            return Ok(None);
        }
        Some(text("x-amz-version-id")).filter(|id| !id.is_empty()).unwrap_or(NULL_ID).clone_into(&mut version.id);
        let time = DateTime::parse_from_rfc2822(text("last-modified"));
        version.modified_ms = time.map_or_else(|_| Clock.unix_ms(), |time| time.timestamp_millis().max(0) as u64);
        if !version.is_marker {
            unquote(text("etag")).clone_into(&mut version.etag);
            let size = text("content-length").parse();
            version.size = size.map_err(|_| SourceError::Invalid("an object has no Content-Length".to_owned()))?;
        }
        Ok(Some((check_texts(version)?, std::mem::take(&mut response.headers))))
    }
}

/// Why the source could not be read. No variant contains a secret.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The URL is not that of a server.
    #[error("the source must be http://HOST[:PORT] or https://HOST[:PORT], without a key, a bucket or a query")]
    InvalidUrl,
    /// The key or the region cannot be put into a header.
    #[error("the source's key id, session token or region has characters that a header cannot have")]
    InvalidCredentials,
    /// The source of temporary keys has failed.
    #[error("{0}")]
    NoKey(String),
    /// The file of certificates cannot be used.
    #[error("cannot read certificates from {}: {reason}", path.display())]
    Certificates {
        /// The file.
        path: PathBuf,
        /// Why not.
        reason: String,
    },
    /// There is no connection.
    #[error("cannot connect to the source at {address}: {reason}")]
    Unreachable {
        /// The host and the port.
        address: String,
        /// Why not.
        reason: String,
    },
    /// TLS has failed.
    #[error("TLS with the source failed: {0}. Check that it serves HTTPS, and name a private CA with --ca-cert")]
    Tls(String),
    /// A connection has ended or stalled.
    #[error("the connection to the source failed: {0}")]
    Interrupted(String),
    /// The source has responded with an error.
    #[error("the source responded with status {status}{}", detail(code, message))]
    Refused {
        /// The HTTP status.
        status: u16,
        /// S3's error code, if the response has one.
        code: String,
        /// The source's text.
        message: String,
    },
    /// The response is not what S3 defines.
    #[error("the source's response is not valid S3: {0}")]
    Invalid(String),
}

impl From<RequestError> for SourceError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::InvalidUrl => Self::InvalidUrl,
            RequestError::InvalidCredentials => Self::InvalidCredentials,
            RequestError::NoKey { message, .. } => Self::NoKey(message),
            RequestError::Certificates { path, reason } => Self::Certificates { path, reason },
            RequestError::Unreachable { address, reason } => Self::Unreachable { address, reason },
            RequestError::Tls(reason) => Self::Tls(reason),
            RequestError::Interrupted(reason) => Self::Interrupted(reason),
            RequestError::Refused { status, code, message } => Self::Refused { status, code, message },
            RequestError::Invalid(reason) => Self::Invalid(reason),
        }
    }
}

fn detail(code: &str, message: &str) -> String {
    [code, message].iter().filter(|text| !text.is_empty()).flat_map(|text| [": ", text]).collect()
}

impl SourceError {
    fn refusal(&self) -> (u16, &str) {
        if let Self::Refused { status, code, .. } = self { (*status, code) } else { (0, "") }
    }

    /// Returns whether all further requests would fail too.
    pub(crate) fn is_fatal(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Tls(_) | Self::InvalidCredentials | Self::NoKey(_))
            || ["InvalidAccessKeyId", "ExpiredToken", "RequestTimeTooSkewed"].contains(&self.refusal().1)
    }

    pub(crate) fn is_transient(&self) -> bool {
        let (status, code) = self.refusal();
        matches!(self, Self::Unreachable { .. } | Self::Interrupted(_)) || is_transient_refusal(status, code)
    }

    pub(crate) fn is_denied(&self) -> bool {
        self.refusal() == (403, "AccessDenied")
    }

    pub(crate) fn is_not_implemented(&self) -> bool {
        matches!(self.refusal(), (405 | 501, _) | (_, "NotImplemented" | "AccessControlListNotSupported"))
    }

    /// Returns whether a bucket lacks the requested setting.
    pub(crate) fn is_absent(&self) -> bool {
        self.is_not_implemented() || matches!(self.refusal(), (404, code) if !["", "NoSuchBucket"].contains(&code))
    }

    /// Returns whether the response has status 404 and no body.
    pub(crate) fn is_empty_404(&self) -> bool {
        matches!(self, Self::Refused { status: 404, code, message } if code.is_empty() && message.is_empty())
    }

    /// Returns whether S3 itself, and not just a proxy, says that a version does not exist.
    pub(crate) fn is_missing_version(&self) -> bool {
        matches!(self.refusal(), (404, "NoSuchKey" | "NoSuchVersion"))
    }

    pub(crate) fn is_missing_bucket(&self) -> bool {
        matches!(self.refusal(), (404, "NoSuchBucket"))
    }

    pub(crate) fn status(&self) -> u16 {
        self.refusal().0
    }
}
