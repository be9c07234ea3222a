//! Converts between headers and the description of an object.

use hyper::header::HeaderName;

use super::{acl, lock, tagging};
use crate::{
    body::checksum::Checksum,
    error::{Result, ensure},
    http::{
        Request, Response,
        text::{encoded_word, http_time},
    },
    store::{Bucket, Object, STORED_HEADERS},
};

pub(super) const VERSION_ID: &str = "x-amz-version-id";
const METADATA_PREFIX: &str = "x-amz-meta-";
const METADATA_BYTES_MAX: usize = 2 << 10;

/// Returns the description that a request gives its new object.
pub(super) fn new_object(request: &Request, bucket: &Bucket, reached_ms: u64) -> Result<Object> {
    let mut object = Object::default();
    let attributes = &mut object.info.attributes;
    for (header, name) in
        request.header_names().filter_map(|header| Some((header, header.strip_prefix(METADATA_PREFIX)?)))
    {
        ensure!(!name.is_empty(), InvalidArgument, "a name in the metadata is empty");
        attributes.metadata.insert(name.to_owned(), request.joined(header));
    }
    ensure!(
        attributes.bytes() <= METADATA_BYTES_MAX,
        MetadataTooLarge,
        "the user metadata exceeds {METADATA_BYTES_MAX} bytes"
    );
    attributes.content_type = request.header("content-type").filter(|text| !text.is_empty()).map(str::to_owned);
    for name in STORED_HEADERS {
        let items = request.values(name).flat_map(|value| value.split(',')).filter(|item| item.trim() != "aws-chunked");
        let value = items.collect::<Vec<_>>().join(",");
        if !value.is_empty() {
            object.meta.headers.insert(name.to_owned(), value.trim().to_owned());
        }
    }
    object.meta.labels = lock::from_headers(request, bucket, reached_ms)?;
    object.meta.labels.tags = tagging::from_header(request)?;
    bucket.access.set_acl_of(&mut object.meta.labels, acl::from_header(request, bucket)?);
    object.check_size().map(|()| object)
}

/// Returns the headers that identify a version.
pub(super) fn identify(bucket: &Bucket, object: &Object) -> Response {
    Response::default()
        .with("etag", object.quoted_etag())
        .with("last-modified", http_time(object.modified_ms(bucket)))
        .with_optional(VERSION_ID, object.meta.version_id.as_ref())
}

/// Adds the stored headers, unless the request overrides them.
pub(super) fn describe(mut response: Response, request: &Request, Object { info, meta }: &Object) -> Response {
    let overridden = |name| {
        request.query.iter().find(|(found, _)| found.strip_prefix("response-") == Some(name)).map(|(_, value)| value)
    };
    let content_type = overridden("content-type").or(info.attributes.content_type.as_ref());
    response.set("content-type", content_type.map_or("binary/octet-stream", String::as_str));
    for name in STORED_HEADERS {
        response = response.with_optional(name, overridden(name).or(meta.headers.get(name)));
    }
    let mut missing = 0;
    for (name, value) in &info.attributes.metadata {
        match HeaderName::try_from([METADATA_PREFIX, name].concat()) {
            Ok(header) if value.is_ascii() => response.set(header, value),
            Ok(header) => response.set(header, encoded_word(value)),
            Err(_) => missing += 1,
        }
    }
    let count = |count: usize| (count > 0).then(|| count.to_string());
    lock::add_headers(response, &meta.labels)
        .with("accept-ranges", "bytes")
        .with_optional("x-amz-missing-meta", count(missing))
        .with_optional("x-amz-tagging-count", count(meta.labels.tags.len()))
}

/// Gives an object an origin of its own, so that its script cannot reach a console that a proxy serves under the same one.
pub(super) fn isolate(response: Response) -> Response {
    const SANDBOX: &str = "sandbox allow-scripts allow-forms allow-modals allow-popups allow-downloads";
    // Browsers do not show these inside a sandbox. They use the last type of a list.
    let is_media = |kind: &str| {
        let is_stream = kind.starts_with("video/") || kind.starts_with("audio/");
        kind == "application/pdf" || is_stream && !kind.contains([',', '+'])
    };
    // The request may have replaced the stored type.
    let needs_sandbox = !response.headers.get("content-type").is_some_and(|kind| kind.to_str().is_ok_and(is_media));
    response.with_optional("content-security-policy", needs_sandbox.then_some(SANDBOX))
}

pub(super) fn add_checksum(response: Response, checksum: Option<&Checksum>) -> Response {
    let Some(checksum) = checksum else { return response };
    response.with(checksum.algorithm.header(), &checksum.value).with("x-amz-checksum-type", checksum.kind())
}
