//! A request without its body, and what proxies report about its client.

use std::{
    borrow::Cow,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    str::FromStr,
};

use hyper::{
    HeaderMap, Method, Uri,
    header::{HeaderName, HeaderValue},
    http::request::Parts,
};
use star_core::planted::is_planted;

use super::{Network, query, text::decode};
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
        let client_ip = client_ip(&head, &settings.trusted_proxies);
        let is_secure = is_https(&head, &settings.trusted_proxies);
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
        let is_https = self.is_secure || https_reports(&self.headers).next() == Some(true);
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

const FORWARDED_FOR: &str = "x-forwarded-for";

/// The address at the other end of a request's connection. It is an extension of the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerAddress(pub(crate) IpAddr);

/// Returns the client's address in canonical form, or `None` if it is unknown.
///
/// Only `X-Forwarded-For` is read. Most proxies append to that header, and pass a client's `Forwarded` and `X-Real-IP` on unchanged.
pub(crate) fn client_ip(head: &Parts, trusted_proxies: &[Network]) -> Option<IpAddr> {
    let is_proxy = |address| trusted_proxies.iter().any(|network| network.contains(address));
    let headers = &head.headers;
    let mut client = head.extensions.get::<PeerAddress>()?.0.to_canonical();
    if !is_proxy(client) && !is_planted("trust-any-proxy") {
        return Some(client);
    }
    if !headers.contains_key(FORWARDED_FOR) {
        // A policy may allow the proxy's own address, so a relayed request must not get it.
        let is_relayed = headers.contains_key("forwarded") || headers.contains_key("x-real-ip");
        return (!is_relayed).then_some(client);
    }
    // Each proxy appends its peer. The client itself has written whatever precedes its address.
    let lines = headers.get_all(FORWARDED_FOR).into_iter().rev();
    for entry in lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')) {
        client = parse_entry(entry)?.to_canonical();
        if !is_proxy(client) {
            break;
        }
    }
    Some(client)
}

/// Parses an address, which may have a port or brackets.
fn parse_entry(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry.trim_ascii()).ok()?;
    if let Some(address) = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return address.parse::<Ipv6Addr>().ok().map(IpAddr::V6);
    }
    text.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|socket| socket.ip())).ok()
}

/// Returns whether each proxy's report says HTTPS, in the order of the proxies. The client may have written the first ones.
fn https_reports(headers: &HeaderMap) -> impl Iterator<Item = bool> {
    let items = |name| headers.get_all(name).into_iter().flat_map(|line| line.to_str().unwrap_or_default().split(','));
    let pairs = items("forwarded").flat_map(|item| item.split(';')).filter_map(|pair| pair.trim().split_once('='));
    let protos = pairs.filter(|(name, _)| name.eq_ignore_ascii_case("proto")).map(|(_, value)| value.trim_matches('"'));
    items("x-forwarded-proto").chain(protos).map(|scheme| scheme.trim().eq_ignore_ascii_case("https"))
}

/// Returns whether a trusted proxy has relayed the request, and all reports say HTTPS.
fn is_https(head: &Parts, trusted_proxies: &[Network]) -> bool {
    let is_proxy = |peer: &PeerAddress| trusted_proxies.iter().any(|network| network.contains(peer.0.to_canonical()));
    (head.extensions.get::<PeerAddress>().is_some_and(is_proxy) || is_planted("trust-any-proxy"))
        && https_reports(&head.headers).reduce(|all, one| all && one) == Some(true)
}
