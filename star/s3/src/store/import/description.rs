//! What a source says about a version, and the digests that verify its bytes.

use std::{collections::BTreeMap, fmt};

use fast_md5::Md5;
use hyper::{HeaderMap, header::HeaderValue};

use super::{Result, Slot, Target, fingerprint};
use crate::{
    body::checksum::{Algorithm, Checksum, Hasher, Method},
    error::Code,
    http::text::{hex, parse_iso_time},
    store::{Acl, Mode, Object, Retention, STORED_HEADERS, encode},
};

/// The headers, metadata, checksum, tags, lock and ACL of a version.
#[derive(Clone, Debug, Default)]
pub struct Description(pub(super) Object);

/// Decodes UTF-8, or else Latin-1, as the gateway does.
fn decode(value: &HeaderValue) -> String {
    let bytes = value.as_bytes();
    str::from_utf8(bytes).map_or_else(|_| bytes.iter().copied().map(char::from).collect(), str::to_owned)
}

impl Description {
    /// Reads the response to a GET or HEAD. That has neither the tags nor the ACL.
    pub fn from_headers(headers: &HeaderMap) -> Result<Self> {
        let joined = |name: &str| headers.get_all(name).iter().map(decode).collect::<Vec<_>>().join(",");
        let text = |name: &str| Some(joined(name)).filter(|text| !text.is_empty());
        let mut object = Object::default();
        let Object { info, meta } = &mut object;
        info.attributes.content_type = text("content-type");
        for header in headers.keys().map(|header| header.as_str()) {
            if let Some(name) = header.strip_prefix("x-amz-meta-") {
                info.attributes.metadata.insert(name.to_owned(), joined(header));
            } else if STORED_HEADERS.contains(&header) {
                meta.headers.extend(text(header).map(|value| (header.to_owned(), value)));
            } else if let Some(Ok(algorithm)) = header.strip_prefix("x-amz-checksum-").map(Algorithm::parse) {
                meta.checksum = text(header).map(|value| Checksum { algorithm, value });
            }
        }
        meta.labels.legal_hold = text("x-amz-object-lock-legal-hold").map(|status| status.eq_ignore_ascii_case("ON"));
        if let Some(mode) = text("x-amz-object-lock-mode") {
            let until = joined("x-amz-object-lock-retain-until-date");
            let invalid =
                || Code::InvalidArgument.because(format!("the retention {mode:?} until {until:?} is not valid"));
            let parsed = Mode::parse(&mode.to_ascii_uppercase()).zip(parse_iso_time(&until)).ok_or_else(invalid)?;
            meta.labels.retention = Some(Retention { mode: parsed.0, until_ms: parsed.1 });
        }
        Ok(Self(object))
    }

    /// Sets the tags.
    pub fn set_tags(&mut self, tags: BTreeMap<String, String>) {
        self.0.meta.labels.tags = tags;
    }

    /// Sets a canned ACL, such as `public-read`, for a version in `target`. Any unknown name means `private`.
    pub async fn set_acl(&mut self, target: &Target, name: &str) -> Result<()> {
        let acl = serde_json::from_value(name.into()).unwrap_or(Acl::Private);
        target.bucket().await?.access.set_acl_of(&mut self.0.meta.labels, acl);
        Ok(())
    }

    /// Sets the ACL that the version has in Star.
    pub fn keep_acl(&mut self, slot: &Slot) {
        self.0.meta.labels.acl = slot.existing.as_ref().map_or(Acl::Private, |entry| entry.labels.acl);
        self.0.meta.labels.acl_generation = slot.existing.as_ref().map_or(0, |entry| entry.labels.acl_generation);
    }

    /// Leaves out the checksum.
    pub fn remove_checksum(&mut self) {
        self.0.meta.checksum = None;
    }

    /// Covers the parts that cannot change without a new write.
    pub(super) fn fingerprint(&self) -> u32 {
        let Object { info, meta } = &self.0;
        fingerprint(&encode(&(&info.attributes.content_type, &info.attributes.metadata, &meta.headers)))
    }
}

/// Hashes the bytes of one version.
pub struct Digester {
    /// The sizes of the parts; none for a single PUT.
    parts: Vec<u64>,
    expected: Option<Checksum>,
    /// The bytes so far of the current part.
    part_bytes: u64,
    md5: Md5,
    hasher: Option<Hasher>,
    part_md5s: Vec<[u8; 16]>,
    part_checksums: Vec<String>,
}

/// The result of a [`Digester`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The entity tag that S3 computes from MD5 hashes, without quotes.
    pub etag: String,
    /// Whether the bytes have the description's checksum. `None` if it has none, or one of unknown parts.
    pub matches_checksum: Option<bool>,
    pub(super) parts: Vec<u64>,
    pub(super) part_checksums: Vec<String>,
}

impl Digester {
    /// Begins a version that has parts of these sizes, or none.
    pub fn new(description: &Description, parts: &[u64]) -> Self {
        let expected = description.0.meta.checksum.clone().filter(|it| !parts.is_empty() || !it.value.contains('-'));
        Self {
            parts: parts.to_vec(),
            hasher: expected.as_ref().map(|checksum| Hasher::new(checksum.algorithm)),
            expected,
            part_bytes: 0,
            md5: Md5::new(),
            part_md5s: Vec::new(),
            part_checksums: Vec::new(),
        }
    }

    /// Hashes the next bytes.
    pub fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let index = self.part_md5s.len();
            let space = if index + 1 < self.parts.len() { self.parts[index] - self.part_bytes } else { u64::MAX };
            if space == 0 {
                self.end_part();
                continue;
            }
            let (head, rest) = bytes.split_at(space.min(bytes.len() as u64) as usize);
            self.md5.update(head);
            self.hasher.iter_mut().for_each(|hasher| hasher.update(head));
            self.part_bytes += head.len() as u64;
            bytes = rest;
        }
    }

    fn end_part(&mut self) {
        self.part_bytes = 0;
        self.part_md5s.push(std::mem::replace(&mut self.md5, Md5::new()).finalize());
        let next = self.expected.as_ref().map(|checksum| Hasher::new(checksum.algorithm));
        self.part_checksums.extend(std::mem::replace(&mut self.hasher, next).map(|hasher| hasher.finish().value));
    }

    /// Ends the version.
    pub fn finish(mut self) -> Digest {
        while self.part_md5s.len() < self.parts.len().max(1) {
            self.end_part();
        }
        let Self { parts, expected, part_md5s, mut part_checksums, .. } = self;
        let etag = match parts.len() {
            0 => hex(&part_md5s[0]),
            count => format!("{}-{count}", hex(&fast_md5::digest(part_md5s.as_flattened()))),
        };
        let matches_checksum = expected.map(|Checksum { algorithm, value }| {
            if parts.is_empty() {
                return part_checksums.pop() == Some(value);
            }
            let sized: Vec<_> = part_checksums.iter().map(String::as_str).zip(parts.iter().copied()).collect();
            Checksum::of_parts(Method { algorithm, is_full: !value.contains('-') }, &sized).value == value
        });
        Digest { etag, matches_checksum, parts, part_checksums }
    }
}

impl fmt::Debug for Digester {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Digester").field("parts", &self.parts).finish_non_exhaustive()
    }
}
