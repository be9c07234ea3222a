//! Computes the entity tag and the checksum that a version's bytes have with given parts.

use std::fmt;

use fast_md5::Md5;

use super::Description;
use crate::{
    body::checksum::{Checksum, Hasher, Method},
    http::text::hex,
};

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
