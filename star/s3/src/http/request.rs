//! A request without its body.

use std::{borrow::Cow, net::IpAddr, str::FromStr};

use hyper::{
    HeaderMap, Method, Uri,
    header::{HeaderName, HeaderValue},
    http::request::Parts,
};

use super::{forwarded, query, text::decode};
use crate::{
    Settings,
    error::{Code, Result, ensure},
};

/// The limit of the URL and all headers together.
const HEAD_BYTES_MAX: usize = 32 << 10;

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    /// All values are UTF-8.
    pub(crate) headers: HeaderMap,
    /// The headers that arrived in Latin-1.
    pub(crate) latin1_headers: Vec<HeaderName>,
    /// Sorted by name, and no name occurs twice. The parameters that a read ignores are only in `uri`.
    pub(crate) query: Vec<(String, String)>,
    /// Empty if the request is about all buckets.
    pub(crate) bucket: String,
    /// Empty if the request is about a bucket.
    pub(crate) key: String,
    /// Whether the host's name contains the bucket.
    pub(crate) is_virtual_host: bool,
    /// Whether the client uses HTTPS, to the gateway or to a trusted proxy that says so.
    pub(crate) is_secure: bool,
    /// The client's address in canonical form; `None` if it is unknown.
    pub(crate) client_ip: Option<IpAddr>,
    /// See [`Settings::trims_leading_slashes`].
    pub(crate) trims_leading_slashes: bool,
}

impl Request {
    /// Finds the bucket in the host's name if that is below one of the gateway's domains, and otherwise in the path.
    pub(crate) fn new(head: Parts, settings: &Settings) -> Result<Self> {
        let client_ip = forwarded::client_ip(&head, &settings.trusted_proxies);
        let is_secure = forwarded::is_https(&head, &settings.trusted_proxies);
        let Parts { method, uri, mut headers, .. } = head;
        let mut bytes = uri.path_and_query().map_or(0, |target| target.as_str().len());
        let mut latin1_headers = Vec::new();
        for (name, value) in &mut headers {
            bytes += name.as_str().len() + value.len();
            if str::from_utf8(value.as_bytes()).is_err() {
                let text: String = value.as_bytes().iter().copied().map(char::from).collect();
                *value = HeaderValue::from_bytes(text.as_bytes()).expect("only bytes beyond ASCII have changed");
                latin1_headers.push(name.clone());
            }
        }
        ensure!(
            bytes <= HEAD_BYTES_MAX,
            RequestHeaderSectionTooLarge,
            "the URL and headers exceed {HEAD_BYTES_MAX} bytes"
        );

        let domains = &settings.domains;
        let host = headers.get("host").and_then(|host| host.to_str().ok()).unwrap_or_default();
        let host = host.rsplit_once(':').map_or(host, |(name, _)| name).to_ascii_lowercase();
        let below = domains.iter().filter_map(|domain| host.strip_suffix(domain)?.strip_suffix('.'));
        let in_host = below.min_by_key(|bucket| bucket.len()).filter(|_| !domains.contains(&host));
        let path = decode(uri.path().strip_prefix('/').unwrap_or_default())?;
        let (bucket, key) =
            in_host.map(|bucket| (bucket, &*path)).or_else(|| path.split_once('/')).unwrap_or((&path, ""));
        ensure!(!bucket.is_empty() || key.is_empty(), InvalidBucketName, "the bucket's name is empty");
        let is_on_object = !key.is_empty();
        let trims_leading_slashes = settings.trims_leading_slashes;
        let key = if trims_leading_slashes { trim_leading_slashes(key).into_owned() } else { key.to_owned() };
        // With an empty key, the request would be about the bucket.
        ensure!(!(is_on_object && key.is_empty()), InvalidArgument, "the key has nothing but slashes");
        let bucket = bucket.to_owned();
        let mut query = query::parse(uri.query().unwrap_or_default(), &method, is_on_object)?;
        if trims_leading_slashes {
            trim_prefix_of_uploads(&mut query);
        }
        Ok(Self {
            is_virtual_host: in_host.is_some(),
            is_secure,
            method,
            uri,
            headers,
            latin1_headers,
            query,
            bucket,
            key,
            client_ip,
            trims_leading_slashes,
        })
    }

    /// Returns the stored form of a key that the request names in its body or in a header.
    pub(crate) fn stored_key<'a>(&self, key: &'a str) -> Cow<'a, str> {
        if self.trims_leading_slashes { trim_leading_slashes(key) } else { key.into() }
    }

    /// Returns its URL, without the query.
    pub(crate) fn url(&self) -> String {
        // The scheme grants nothing here, so any proxy may report it.
        let is_https = self.is_secure || forwarded::https_reports(&self.headers).next() == Some(true);
        let scheme = if is_https { "https" } else { "http" };
        format!("{scheme}://{}{}", self.header("host").unwrap_or_default(), self.uri.path())
    }

    /// Returns whether it is a request to the security token service, which shares the gateway's address.
    pub(crate) fn is_for_sts(&self) -> bool {
        self.method == Method::POST && self.bucket.is_empty()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.values(name).next()
    }

    /// Returns the values of a header that may be repeated.
    pub(crate) fn values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.headers.get_all(name).into_iter().filter_map(|value| str::from_utf8(value.as_bytes()).ok())
    }

    /// Returns the values of a header, separated by commas.
    pub(crate) fn joined(&self, name: &str) -> String {
        self.values(name).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn header_names(&self) -> impl Iterator<Item = &str> {
        self.headers.keys().map(HeaderName::as_str)
    }

    pub(crate) fn is_true(&self, header: &str) -> bool {
        self.header(header).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Sets a header from a query parameter or a form's field.
    pub(crate) fn set_header(&mut self, name: &str, value: &str) -> Result<()> {
        let header = HeaderName::from_str(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        let is_set = header.is_some_and(|(name, value)| self.headers.try_insert(name, value).is_ok());
        ensure!(is_set, InvalidArgument, "{name:?} has characters that a header cannot have");
        Ok(())
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn number_parameter(&self, name: &str) -> Result<Option<u64>> {
        number(name, self.parameter(name))
    }

    pub(crate) fn number_header(&self, name: &str) -> Result<Option<u64>> {
        number(name, self.header(name))
    }

    pub(crate) fn version_id(&self) -> Result<Option<&str>> {
        let id = self.parameter("versionId");
        ensure!(id != Some(""), InvalidArgument, "the version id is empty");
        Ok(id)
    }
}

/// Removes a key's leading slashes. As in `MinIO`, such a key also loses its repeated slashes, and other keys stay as they are.
fn trim_leading_slashes(key: &str) -> Cow<'_, str> {
    if key.starts_with('/') {
        Cow::Owned(key.split_inclusive('/').filter(|segment| *segment != "/").collect())
    } else {
        Cow::Borrowed(key)
    }
}

/// Trims the prefix in a listing of uploads, with which clients find the uploads of one key. `MinIO` trims that of no other listing.
fn trim_prefix_of_uploads(query: &mut [(String, String)]) {
    if query.iter().any(|(name, _)| name == "uploads")
        && let Some((_, prefix)) = query.iter_mut().find(|(name, _)| name == "prefix")
        // The empty prefix would select every upload.
        && prefix.bytes().any(|byte| byte != b'/')
    {
        *prefix = trim_leading_slashes(prefix).into_owned();
    }
}

fn number(name: &str, text: Option<&str>) -> Result<Option<u64>> {
    let parsed = text.filter(|text| !text.is_empty()).map(str::parse).transpose();
    parsed.map_err(|_| Code::InvalidArgument.because(format!("{name} must be a whole number, and not negative")))
}
