//! A read-only client of an S3 server. It retries, and follows a bucket into its region.

mod error;
mod gaps;
mod http;
mod listing;
mod object;
mod sign;
mod tls;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    path::PathBuf,
    time::Duration,
};

use hyper::{HeaderMap, Uri, http::uri::Authority};
use star_core::session::random_number;
use star_s3::import::{Element, encode_path, encode_query};

use self::http::{Method, Pool, Response};
pub use self::{error::SourceError, sign::Credentials};
pub(crate) use self::{
    gaps::Gaps,
    listing::{KEY_VERSIONS_MAX, Listed, Listing},
    object::{Download, SourceObject},
};

type Result<T, E = SourceError> = std::result::Result<T, E>;

/// The id of a version that was written without versioning.
pub(crate) const NULL_ID: &str = "null";
/// The owner of all buckets in `MinIO`.
const MINIO_OWNER: &str = "02d6176db174dc93cb1b899f7c6078f08654445fe8cf1b6ce98d8855f66bdbf4";

/// How to reach a source.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SourceOptions {
    /// The region of the first request. The source may name another one.
    pub region: String,
    /// A PEM file with CAs to trust beside the system's, or with the server's own certificate.
    pub ca_file: Option<PathBuf>,
    /// How long the source may be silent during a request.
    pub timeout: Duration,
}

impl Default for SourceOptions {
    fn default() -> Self {
        Self { region: "us-east-1".to_owned(), ca_file: None, timeout: Duration::from_secs(60) }
    }
}

/// An S3 server that is only read, in path style.
#[non_exhaustive]
pub struct Source {
    host: Authority,
    credentials: Credentials,
    region: String,
    /// The regions that the source has named, by bucket.
    regions: RefCell<BTreeMap<String, String>>,
    pool: Pool,
    product: Cell<Product>,
}

/// The servers that need special treatment. A proxy may replace the header `Server`, so other signs count too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Product {
    Minio,
    Seaweedfs,
    Other,
    Unknown,
}

#[derive(Clone, Debug)]
struct Request<'a> {
    method: Method,
    /// Empty for a request about no bucket.
    bucket: &'a str,
    path: String,
    query: Vec<(&'static str, String)>,
    headers: Vec<(&'static str, String)>,
    /// Whether status 404 counts as a success.
    accepts_missing: bool,
}

impl<'a> Request<'a> {
    fn get(bucket: &'a str) -> Self {
        Self {
            method: Method::Get,
            bucket,
            path: format!("/{bucket}"),
            query: Vec::new(),
            headers: Vec::new(),
            accepts_missing: false,
        }
    }

    fn parameter(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.query.push((name, value.into()));
        self
    }

    fn has(&self, parameter: &str) -> bool {
        self.query.iter().any(|(name, _)| *name == parameter)
    }

    fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

/// The failed attempts of one request.
#[derive(Default)]
struct Retries(u32);

impl Retries {
    /// Waits before the next attempt, or returns the error.
    async fn wait(&mut self, source: &Source, error: SourceError) -> Result<()> {
        self.0 += 1;
        let limit = match error {
            // About a minute, for a source that restarts.
            SourceError::Unreachable { .. } if source.pool.has_connected.get() => 20,
            SourceError::Unreachable { .. } => 1,
            _ => 8,
        };
        if self.0 > limit || !error.is_transient() {
            return Err(error);
        }
        let longest_ms = (25_u64 << self.0).min(5000);
        tokio::time::sleep(Duration::from_millis(longest_ms / 2 + random_number() % (longest_ms / 2))).await;
        Ok(())
    }
}

/// Returns a header's text, which is empty if the header is missing.
pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

pub(crate) fn parse_xml(body: &[u8]) -> Result<Element> {
    Element::parse(body).map_err(|error| SourceError::Invalid(error.message().to_owned()))
}

/// Fails unless a document has this root. Anything else must not pass for an empty list.
fn expect_root(document: Element, names: &[&str]) -> Result<Element> {
    if names.contains(&&*document.name) {
        return Ok(document);
    }
    Err(SourceError::Invalid(format!("it is {} instead of {}. Check the URL and the port", document.name, names[0])))
}

fn is_region(name: &str) -> bool {
    (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

impl Source {
    /// Prepares a client of the server at `url`, such as `https://minio.example.com:9000`. It does not connect yet.
    pub fn new(url: &str, credentials: Credentials, options: SourceOptions) -> Result<Self> {
        let url: Uri = url.parse().map_err(|_| SourceError::InvalidUrl)?;
        let is_plain = url.path() == "/" && url.query().is_none();
        let host = url.authority().filter(|host| is_plain && !host.as_str().contains('@'));
        let host = host.ok_or(SourceError::InvalidUrl)?.clone();
        if host.port_u16().is_none() && host.as_str() != host.host() {
            return Err(SourceError::InvalidUrl);
        }
        let tls = match url.scheme_str() {
            Some("https") => Some(tls::connector(options.ca_file.as_deref())?),
            Some("http") => None,
            _ => return Err(SourceError::InvalidUrl),
        };
        let pool = Pool::new(tls, options.timeout);
        Ok(Self {
            host,
            credentials,
            region: options.region,
            regions: RefCell::default(),
            pool,
            product: Cell::new(Product::Unknown),
        })
    }

    pub(crate) fn address(&self) -> &str {
        self.host.as_str()
    }

    pub(crate) fn key_id(&self) -> &str {
        &self.credentials.id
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
            serde_json::from_slice(&body).map_err(|it| SourceError::Invalid(it.to_string()))?;
        Ok(["size", "quota"].into_iter().filter_map(|name| quota[name].as_u64()).find(|bytes| *bytes > 0))
    }

    async fn document(&self, request: &Request<'_>) -> Result<Element> {
        parse_xml(&self.read(request).await?)
    }

    async fn read(&self, request: &Request<'_>) -> Result<Vec<u8>> {
        let mut retries = Retries::default();
        loop {
            match self.send(request).await?.read_all().await {
                Err(error) => retries.wait(self, error).await?,
                body => return body,
            }
        }
    }

    /// Returns a successful response, whose body is unread.
    async fn send(&self, request: &Request<'_>) -> Result<Response> {
        let mut retries = Retries::default();
        let mut may_move = true;
        loop {
            let region = self.regions.borrow().get(request.bucket).unwrap_or(&self.region).clone();
            let mut response = match Box::pin(self.send_once(request, &region)).await {
                Ok(response) if response.status.is_success() => return Ok(response),
                Ok(response) if response.status == 404 && request.accepts_missing => return Ok(response),
                Ok(response) => response,
                Err(error) => {
                    retries.wait(self, error).await?;
                    continue;
                }
            };
            let bytes = response.read_all().await;
            let body = Element::parse(bytes.as_deref().unwrap_or_default()).unwrap_or_default();
            let status = response.status.as_u16();
            let named = [body.text_of("Region").unwrap_or_default(), header(&response.headers, "x-amz-bucket-region")];
            let moved = named.into_iter().find(|name| is_region(name) && *name != region);
            if let Some(moved) = moved.filter(|_| may_move && [301, 307, 400].contains(&status)) {
                self.regions.borrow_mut().insert(request.bucket.to_owned(), moved.to_owned());
                may_move = false;
                continue;
            }
            let text = |name| body.text_of(name).unwrap_or_default().chars().take(500).collect::<String>();
            let (code, mut message) = (text("Code"), text("Message"));
            if code.is_empty() && message.is_empty() && !bytes.is_ok_and(|bytes| bytes.trim_ascii().is_empty()) {
                message.push_str("the body is no error of S3");
            }
            retries.wait(self, SourceError::Refused { status, code, message }).await?;
        }
    }

    async fn send_once(&self, request: &Request<'_>, region: &str) -> Result<Response> {
        let host = self.host_in(region);
        let path = encode_path(&request.path).into_owned();
        let query = encode_query(request.query.iter().map(|(name, value)| (*name, value.as_str())));
        let mut headers = request.headers.clone();
        headers.push(("host", host.to_string()));
        headers.push(("accept-encoding", "identity".to_owned()));
        headers.push(("user-agent", concat!("star-import/", env!("CARGO_PKG_VERSION")).to_owned()));
        self.credentials.sign([request.method.name(), &path, &query], region, &mut headers);
        let target = if query.is_empty() { path } else { format!("{path}?{query}") };
        let response = self.pool.send(request.method, &host, &target, &headers).await?;
        let server = header(&response.headers, "server");
        let has_header = |start| response.headers.keys().any(|name| name.as_str().starts_with(start));
        if server.starts_with("MinIO") || has_header("x-minio-") {
            self.product.set(Product::Minio);
        } else if server.starts_with("SeaweedFS") || has_header("seaweed-") {
            self.product.set(Product::Seaweedfs);
        }
        Ok(response)
    }

    /// Amazon serves each region under a name of its own. A `Location` header is never followed, so no response can choose the host.
    fn host_in(&self, region: &str) -> Authority {
        let name = self.host.host();
        let moves = region != self.region && name.starts_with("s3.") && name.ends_with(".amazonaws.com");
        let regional = moves.then(|| format!("s3.{region}.amazonaws.com").parse().ok()).flatten();
        regional.unwrap_or_else(|| self.host.clone())
    }
}
