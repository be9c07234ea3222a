//! Cross-origin resource sharing: which web pages may send requests to a bucket.

use hyper::HeaderMap;

use super::Call;
use crate::{
    error::{Code, Result, ensure},
    http::{Request, Response, xml::Element},
    server::Worker,
    store::Bucket,
};

const RULES_MAX: usize = 100;
const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];
/// The headers that scripts may read under the default rule. With credentials, browsers ignore a wildcard here.
const EXPOSED_BY_DEFAULT: [&str; 9] = [
    "ETag",
    "Accept-Ranges",
    "Content-Disposition",
    "Content-Encoding",
    "Content-Range",
    "Location",
    "x-amz-request-id",
    "x-amz-version-id",
    "*",
];

/// Returns the configuration of buckets that have none: these origins may send any request.
pub(crate) fn default_configuration(origins: &[String]) -> Option<Element> {
    let rule = Element::new("CORSRule").field("AllowedHeader", "*").field("MaxAgeSeconds", 600);
    let rule = origins.iter().fold(rule, |rule, origin| rule.field("AllowedOrigin", origin));
    let rule = METHODS.into_iter().fold(rule, |rule, method| rule.field("AllowedMethod", method));
    let rule = EXPOSED_BY_DEFAULT.into_iter().fold(rule, |rule, header| rule.field("ExposeHeader", header));
    (!origins.is_empty()).then(|| Element::new("CORSConfiguration").with(rule))
}

/// Returns the rules that apply to a bucket, which may not exist.
pub(super) fn configuration<'a>(worker: &'a Worker, bucket: Option<&'a Bucket>) -> Option<&'a Element> {
    bucket.and_then(|bucket| bucket.cors.as_ref()).or(worker.shared.default_cors.as_ref())
}

fn texts<'a>(rule: &'a Element, name: &'static str) -> impl Iterator<Item = &'a str> {
    rule.all(name).map(|child| child.text.trim())
}

pub(crate) fn validate(configuration: &Element) -> Result<()> {
    for rule in configuration.rules(RULES_MAX)? {
        rule.required("AllowedOrigin").and(rule.required("AllowedMethod")).and(rule.parsed::<u32>("MaxAgeSeconds"))?;
        for method in texts(rule, "AllowedMethod") {
            ensure!(METHODS.contains(&method), InvalidRequest, "a rule cannot allow the method {method:?}");
        }
        for pattern in texts(rule, "AllowedOrigin").chain(texts(rule, "AllowedHeader")) {
            ensure!(pattern.matches('*').count() <= 1, InvalidRequest, "{pattern:?} has more than one wildcard");
        }
    }
    Ok(())
}

pub(super) fn get(bucket: &Bucket) -> Result<Response> {
    bucket
        .cors
        .as_ref()
        .map(Response::xml)
        .ok_or_else(|| Code::NoSuchCORSConfiguration.because("the bucket has no CORS rules"))
}

pub(super) async fn set(call: &Call, body: Element) -> Result<Response> {
    let configuration = Element::new("CORSConfiguration").with_all(body.children);
    validate(&configuration)?;
    call.configure(|bucket| bucket.cors = Some(configuration.clone())).await.map(|()| Response::default())
}

fn matches(pattern: &str, text: &str) -> bool {
    let pattern = pattern.to_ascii_lowercase();
    let text = text.to_ascii_lowercase();
    pattern
        .split_once('*')
        .map_or(pattern == text, |(start, end)| text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)))
}

/// Returns the headers of the first rule that allows a request.
fn allow(configuration: Option<&Element>, origin: &str, method: &str, headers: &str) -> Option<Response> {
    let rule = configuration?.children.iter().find(|rule| {
        let allows = |name, text: &str| texts(rule, name).any(|pattern| matches(pattern, text));
        let mut headers = headers.split(',').map(str::trim).filter(|header| !header.is_empty());
        allows("AllowedOrigin", origin)
            && allows("AllowedMethod", method)
            && headers.all(|header| allows("AllowedHeader", header))
    })?;
    let list = |name| Some(texts(rule, name).collect::<Vec<_>>().join(", ")).filter(|list| !list.is_empty());
    let is_for_all = texts(rule, "AllowedOrigin").find(|pattern| matches(pattern, origin)) == Some("*");
    let response = Response::default()
        .with("access-control-allow-origin", if is_for_all { "*" } else { origin })
        .with_optional("access-control-allow-credentials", (!is_for_all).then_some("true"))
        .with_optional("access-control-allow-methods", list("AllowedMethod"))
        .with_optional("access-control-allow-headers", (!headers.is_empty()).then_some(headers))
        .with_optional("access-control-expose-headers", list("ExposeHeader"))
        .with_optional("access-control-max-age", list("MaxAgeSeconds"));
    Some(response.with("vary", "Origin, Access-Control-Request-Headers, Access-Control-Request-Method"))
}

pub(super) async fn preflight(worker: &Worker, request: &Request) -> Result<Response> {
    let asked = request.header("origin").zip(request.header("access-control-request-method"));
    let (origin, method) =
        asked.ok_or_else(|| Code::InvalidRequest.because("OPTIONS needs Origin and Access-Control-Request-Method"))?;
    let headers = request.joined("access-control-request-headers");
    // The request is not signed, so the error does not say whether the bucket exists.
    let bucket = if request.bucket.is_empty() { None } else { worker.store.buckets().find(&request.bucket).await? };
    let response = allow(configuration(worker, bucket.as_deref()), origin, method, &headers);
    response.ok_or_else(|| Code::AccessDenied.because("no CORS rule of the bucket allows this request"))
}

/// Returns the headers to add to any other response.
pub(super) async fn headers(worker: &Worker, request: &Request) -> HeaderMap {
    let bucket = match worker.store.buckets().find(&request.bucket).await {
        // The bucket's own rules may allow less than the default.
        Err(error) if !error.is_refusal() => return HeaderMap::new(),
        found => found.ok().flatten(),
    };
    let configuration = configuration(worker, bucket.as_deref());
    let response =
        request.header("origin").and_then(|origin| allow(configuration, origin, request.method.as_str(), ""));
    response.unwrap_or_default().headers
}
