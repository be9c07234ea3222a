//! A request without its body.

use std::str::FromStr;

use hyper::{
    HeaderMap, Method, Uri,
    header::{HeaderName, HeaderValue},
    http::request::Parts,
};

use super::text::{decode, parse_query};
use crate::error::{Code, Result, ensure};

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
    /// No name occurs twice.
    pub(crate) query: Vec<(String, String)>,
    /// Empty if the request is about all buckets.
    pub(crate) bucket: String,
    /// Empty if the request is about a bucket.
    pub(crate) key: String,
    /// Whether the host's name contains the bucket.
    pub(crate) is_virtual_host: bool,
    /// Whether the client uses HTTPS, to the gateway or to a proxy that says so.
    pub(crate) is_secure: bool,
}

impl Request {
    /// Finds the bucket in the host's name if that is below one of `domains`, and otherwise in the path.
    pub(crate) fn new(Parts { method, uri, mut headers, .. }: Parts, domains: &[String]) -> Result<Self> {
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

        // A signature does not cover the order of parameters, so the order must not matter.
        let mut query = parse_query(uri.query().unwrap_or_default())?;
        query.sort();
        query.dedup();
        if let Some(pair) = query.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(crate::S3Error::unsupported(format_args!(
                "operations that repeat the parameter {:?}",
                pair[0].0
            )));
        }

        let host = headers.get("host").and_then(|host| host.to_str().ok()).unwrap_or_default();
        let host = host.rsplit_once(':').map_or(host, |(name, _)| name).to_ascii_lowercase();
        let below = domains.iter().filter_map(|domain| host.strip_suffix(domain)?.strip_suffix('.'));
        let in_host = below.min_by_key(|bucket| bucket.len()).filter(|_| !domains.contains(&host));
        let path = decode(uri.path().strip_prefix('/').unwrap_or_default())?;
        let (bucket, key) =
            in_host.map(|bucket| (bucket, &*path)).or_else(|| path.split_once('/')).unwrap_or((&path, ""));
        ensure!(!bucket.is_empty() || key.is_empty(), InvalidBucketName, "the bucket's name is empty");
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        let is_virtual_host = in_host.is_some();
        let is_secure = is_forwarded_https(&headers);
        Ok(Self { method, uri, headers, latin1_headers, query, bucket, key, is_virtual_host, is_secure })
    }

    /// Returns its URL, without the query.
    pub(crate) fn url(&self) -> String {
        let scheme = if self.is_secure { "https" } else { "http" };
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

/// Returns whether the first proxy has received the request over HTTPS. A client that claims this exposes only its own requests.
fn is_forwarded_https(headers: &HeaderMap) -> bool {
    let first = |name| headers.get(name)?.to_str().ok()?.split(',').next();
    let in_forwarded = || {
        let mut pairs = first("forwarded")?.split(';').filter_map(|pair| pair.trim().split_once('='));
        pairs.find(|(name, _)| name.eq_ignore_ascii_case("proto")).map(|(_, value)| value.trim_matches('"'))
    };
    first("x-forwarded-proto").or_else(in_forwarded).is_some_and(|scheme| scheme.trim().eq_ignore_ascii_case("https"))
}

fn number(name: &str, text: Option<&str>) -> Result<Option<u64>> {
    let parsed = text.filter(|text| !text.is_empty()).map(str::parse).transpose();
    parsed.map_err(|_| Code::InvalidArgument.because(format!("{name} must be a whole number, and not negative")))
}
