//! Requests about one version at the source.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::{HeaderMap, StatusCode};
use star_s3::{
    import::{Element, Version},
    remote::{Method, RequestError, Retries},
};

use super::{NULL_ID, Request, Response, Result, Source, SourceError, expect_root, header};
use crate::{Failure, acl};

const PART_REQUESTS_IN_FLIGHT: usize = 4;

pub(super) fn unquote(etag: &str) -> &str {
    etag.trim().trim_start_matches("W/").trim_matches('"')
}

/// Fails unless the gateway can send a version's id and entity tag in headers.
pub(super) fn check_texts(version: Version) -> Result<Version> {
    let is_valid = |text: &str| text.len() <= 1024 && text.bytes().all(|byte| byte.is_ascii_graphic());
    if is_valid(&version.id) && is_valid(&version.etag) {
        return Ok(version);
    }
    Err(SourceError::Invalid("it has a version id or an ETag that no header can have".to_owned()))
}

/// A version as the source has listed it.
pub(crate) struct SourceObject<'a> {
    pub(crate) source: &'a Source,
    pub(crate) bucket: &'a str,
    pub(crate) key: &'a str,
    pub(crate) version: &'a Version,
    /// Whether its bucket has versioning.
    pub(crate) is_versioned: bool,
}

impl SourceObject<'_> {
    fn request(&self, method: Method) -> Request<'_> {
        let request = Request { method, ..Request::object(self.bucket, self.key) };
        let has_id = self.is_versioned || self.version.id != NULL_ID;
        if has_id { request.parameter("versionId", &self.version.id) } else { request }
    }

    /// Sends a GET or HEAD of the version itself. Fails if the response is about another one.
    async fn fetch(&self, request: &Request<'_>) -> Result<Response, Failure> {
        let response = match self.source.send(request).await {
            // A delete marker has replaced the version `null`.
            Err(error) if error.status() == 405 && self.version.id == NULL_ID => return Err(Failure::Changed),
            response => response?,
        };
        let etag = unquote(header(&response.headers, "etag"));
        let id = header(&response.headers, "x-amz-version-id");
        let is_other = |found: &str, listed: &str| !found.is_empty() && !listed.is_empty() && found != listed;
        if is_other(etag, &self.version.etag) || is_other(id, &self.version.id) {
            return Err(Failure::Changed);
        }
        Ok(response)
    }

    pub(crate) async fn head(&self) -> Result<HeaderMap, Failure> {
        let mut response = match self.fetch(&self.request(Method::Head)).await {
            // Only the error of a GET has a code.
            Err(Failure::Source(error)) if (400..500).contains(&error.status()) => {
                self.fetch(&self.request(Method::Get)).await?
            }
            response => response?,
        };
        Ok(std::mem::take(&mut response.headers))
    }

    /// Begins to read the bytes, and returns the headers.
    pub(crate) async fn open(&self) -> Result<(Download<'_>, HeaderMap), Failure> {
        let mut response = self.fetch(&self.request(Method::Get).header("x-amz-checksum-mode", "ENABLED")).await?;
        let headers = std::mem::take(&mut response.headers);
        Ok((Download { object: self, response, offset: 0, retries: Retries::default() }, headers))
    }

    /// Returns `false` only if the source says that it lacks the version.
    pub(crate) async fn exists(&self) -> Result<bool> {
        // SeaweedFS answers NoSuchKey to a HEAD or a range of an object that is also a directory.
        match self.source.send(&self.request(Method::Get)).await {
            Ok(response) => Ok(unquote(header(&response.headers, "etag")) == self.version.etag
                || !self.source.is_directory(self.key, &response.headers)),
            Err(error) if error.is_missing_version() => Ok(false),
            // It is a delete marker.
            Err(error) if error.status() == 405 => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Returns `None` for an ACL that equals no canned one.
    pub(crate) async fn canned_acl(&self) -> Result<Option<&'static str>> {
        Ok(acl::canned(&self.document("acl").await?, &self.source.key_id()))
    }

    async fn document(&self, subresource: &'static str) -> Result<Element> {
        self.source.document(&self.request(Method::Get).parameter(subresource, "")).await
    }

    pub(crate) async fn tags(&self) -> Result<BTreeMap<String, String>> {
        let tagging = expect_root(self.document("tagging").await?, &["Tagging"])?;
        let text = |tag: &Element, name| tag.text_of(name).unwrap_or_default().to_owned();
        let tags = tagging.all("TagSet").flat_map(|set| &set.children);
        Ok(tags.map(|tag| (text(tag, "Key"), text(tag, "Value"))).collect())
    }

    pub(crate) async fn may_read_lock(&self) -> Result<bool> {
        for subresource in ["retention", "legal-hold"] {
            match self.document(subresource).await {
                Err(error) if error.is_denied() => return Ok(false),
                Err(error) if error.is_transient() || error.is_fatal() || error.is_missing_version() => {
                    return Err(error);
                }
                // A version without a lock gives an error too.
                _ => {}
            }
        }
        Ok(true)
    }

    /// Returns the sizes of its `count` parts, or `None` if the source does not tell them.
    pub(crate) async fn part_sizes(&self, count: usize) -> Result<Option<Vec<u64>>> {
        let accept = |result: Result<Vec<u64>>| match result {
            Err(error) if error.is_transient() || error.is_fatal() => Err(error),
            result => Ok(result.ok().filter(|sizes| {
                let total = sizes.iter().try_fold(0_u64, |total, size| total.checked_add(*size));
                sizes.len() == count && total == Some(self.version.size)
            })),
        };
        if let Some(sizes) = accept(self.sizes_in_attributes(count).await)? {
            return Ok(Some(sizes));
        }
        // Amazon has the parts in the attributes only if they have checksums.
        let sizes = stream::iter(1..=count).map(|number| self.part_size(number));
        accept(sizes.buffered(PART_REQUESTS_IN_FLIGHT).try_collect().await)
    }

    async fn sizes_in_attributes(&self, count: usize) -> Result<Vec<u64>> {
        let mut sizes = Vec::new();
        let first =
            self.request(Method::Get).parameter("attributes", "").header("x-amz-object-attributes", "ObjectParts");
        let mut request = first.clone();
        while sizes.len() < count {
            let mut response = self.source.send(&request).await?;
            // A server may ignore the parameter, and send the object.
            if response.headers.contains_key("accept-ranges") && !self.source.is_minio() {
                break;
            }
            let attributes = super::parse_xml(&response.read_all().await?)?;
            let parts: Vec<_> = attributes.all("ObjectParts").flat_map(|list| list.all("Part")).collect();
            let Some(last) = parts.last().and_then(|part| part.text_of("PartNumber")?.parse::<u32>().ok()) else {
                break;
            };
            sizes.extend(parts.iter().map(|part| part.text_of("Size").and_then(|it| it.parse().ok()).unwrap_or(0_u64)));
            request = first.clone().header("x-amz-part-number-marker", last.to_string());
        }
        Ok(sizes)
    }

    async fn part_size(&self, number: usize) -> Result<u64> {
        let response =
            self.source.send(&self.request(Method::Head).parameter("partNumber", number.to_string())).await?;
        let size = header(&response.headers, "content-length").parse().ok();
        let size = size.filter(|_| response.headers.contains_key("x-amz-mp-parts-count"));
        size.ok_or_else(|| SourceError::Invalid("it does not describe a part".to_owned()))
    }
}

/// The bytes of a version. After a failed connection, it continues where it was.
pub(crate) struct Download<'a> {
    object: &'a SourceObject<'a>,
    response: Response,
    offset: u64,
    /// The attempts since the last byte.
    retries: Retries,
}

impl Download<'_> {
    /// Returns `None` after exactly the listed number of bytes.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let size = self.object.version.size;
        loop {
            let error = match self.response.next().await {
                Ok(Some(bytes)) if bytes.len() as u64 > size - self.offset => {
                    return Err(Failure::Mismatch(format!("the source sent more than the {size} bytes that it lists")));
                }
                Ok(Some(bytes)) => {
                    self.offset += bytes.len() as u64;
                    self.retries = Retries::default();
                    return Ok(Some(bytes));
                }
                _ if self.offset == size => return Ok(None),
                Ok(None) => RequestError::Interrupted(format!("it sent {} of {size} bytes", self.offset)),
                Err(error) => error,
            };
            self.retries.wait(&self.object.source.client, error).await.map_err(SourceError::from)?;
            Box::pin(self.resume()).await?;
        }
    }

    async fn resume(&mut self) -> Result<(), Failure> {
        let Self { object, offset, .. } = *self;
        let response = object.fetch(&object.request(Method::Get).header("range", format!("bytes={offset}-"))).await?;
        let is_rest = response.status == StatusCode::PARTIAL_CONTENT
            && header(&response.headers, "content-range").starts_with(&format!("bytes {offset}-"));
        if !is_rest && offset > 0 {
            return Err(Failure::Mismatch("the download was cut off, and the source does not send ranges".to_owned()));
        }
        self.response = response;
        Ok(())
    }
}
