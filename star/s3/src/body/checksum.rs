//! Computes the entity tag of a stream and the checksums of S3's `x-amz-checksum-` headers, and compares them with what the client has declared.

use base64::{Engine, engine::general_purpose::STANDARD};
use crc_fast::CrcAlgorithm;
use fast_md5::Md5;
use ring::digest;
use serde::{Deserialize, Serialize};

use crate::{
    error::{Result, S3Error, ensure},
    http::{
        Request,
        text::{hex, random_id},
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
    Sha512,
}

impl Algorithm {
    pub(crate) fn parse(name: &str) -> Result<Self> {
        let all = [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256, Self::Sha512];
        let found = all.into_iter().find(|algorithm| algorithm.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| S3Error::unsupported(format_args!("the checksum algorithm {name:?}")))
    }

    pub(crate) fn name(self) -> &'static str {
        self.element().trim_start_matches("Checksum")
    }

    pub(crate) fn element(self) -> &'static str {
        match self {
            Self::Crc32 => "ChecksumCRC32",
            Self::Crc32c => "ChecksumCRC32C",
            Self::Crc64Nvme => "ChecksumCRC64NVME",
            Self::Sha1 => "ChecksumSHA1",
            Self::Sha256 => "ChecksumSHA256",
            Self::Sha512 => "ChecksumSHA512",
        }
    }

    pub(crate) fn header(self) -> &'static str {
        match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Crc64Nvme => "x-amz-checksum-crc64nvme",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
            Self::Sha512 => "x-amz-checksum-sha512",
        }
    }

    pub(crate) fn crc(self) -> Option<CrcAlgorithm> {
        match self {
            Self::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            Self::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            Self::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            Self::Sha1 | Self::Sha256 | Self::Sha512 => None,
        }
    }

    fn encode_crc(self, crc: u64) -> String {
        STANDARD.encode(&crc.to_be_bytes()[if self == Self::Crc64Nvme { 0 } else { 4 }..])
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksum {
    pub(crate) algorithm: Algorithm,
    /// In base64. A checksum of the checksums of parts ends with a hyphen and their number.
    pub(crate) value: String,
}

impl Checksum {
    pub(crate) fn kind(&self) -> &'static str {
        kind(!self.value.contains('-'))
    }

    /// Returns the checksum of an object from the checksums and sizes of its parts.
    pub(crate) fn of_parts(Method { algorithm, is_full }: Method, parts: &[(&str, u64)]) -> Self {
        let decoded = parts.iter().map(|(value, size)| (STANDARD.decode(value).unwrap_or_default(), *size));
        let value = if let Some(crc) = algorithm.crc().filter(|_| is_full) {
            let number = |bytes: Vec<u8>| bytes.into_iter().fold(0, |number, byte| number << 8 | u64::from(byte));
            algorithm.encode_crc(
                decoded.fold(0, |sum, (bytes, size)| crc_fast::checksum_combine(crc, sum, number(bytes), size)),
            )
        } else {
            let mut hasher = Hasher::new(algorithm);
            decoded.for_each(|(bytes, _)| hasher.update(&bytes));
            format!("{}-{}", hasher.finish().value, parts.len())
        };
        Self { algorithm, value }
    }
}

/// How a multipart upload computes the checksum of its object. It is stored as an array.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(from = "(Algorithm, bool)", into = "(Algorithm, bool)")]
pub(crate) struct Method {
    pub(crate) algorithm: Algorithm,
    /// Whether the checksum covers all bytes instead of the parts' checksums.
    pub(crate) is_full: bool,
}

impl From<(Algorithm, bool)> for Method {
    fn from((algorithm, is_full): (Algorithm, bool)) -> Self {
        Self { algorithm, is_full }
    }
}

impl From<Method> for (Algorithm, bool) {
    fn from(Method { algorithm, is_full }: Method) -> Self {
        (algorithm, is_full)
    }
}

/// Returns S3's name for a checksum of all bytes, or for one of the parts' checksums.
pub(crate) fn kind(is_full: bool) -> &'static str {
    if is_full { "FULL_OBJECT" } else { "COMPOSITE" }
}

pub(crate) struct Hasher {
    algorithm: Algorithm,
    state: State,
}

enum State {
    Crc(Box<crc_fast::Digest>),
    Sha(Box<digest::Context>),
}

impl Hasher {
    pub(crate) fn new(algorithm: Algorithm) -> Self {
        let sha = |algorithm| State::Sha(digest::Context::new(algorithm).into());
        let state = match (algorithm.crc(), algorithm) {
            (Some(crc), _) => State::Crc(crc_fast::Digest::new(crc).into()),
            (None, Algorithm::Sha1) => sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            (None, Algorithm::Sha512) => sha(&digest::SHA512),
            (None, _) => sha(&digest::SHA256),
        };
        Self { algorithm, state }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        match &mut self.state {
            State::Crc(state) => state.update(bytes),
            State::Sha(state) => state.update(bytes),
        }
    }

    pub(crate) fn finish(self) -> Checksum {
        let value = match self.state {
            State::Crc(state) => self.algorithm.encode_crc(state.finalize()),
            State::Sha(state) => STANDARD.encode(state.finish()),
        };
        Checksum { algorithm: self.algorithm, value }
    }
}

pub(crate) struct Digests {
    md5: Option<Md5>,
    hasher: Option<Hasher>,
    declared_md5: Option<Vec<u8>>,
    declared: Declared,
}

/// Where the client's checksum is.
enum Declared {
    Nowhere,
    Header(String),
    Trailer,
}

impl Digests {
    /// Without MD5, the entity tag is random, and has the form of a multipart one so that no client verifies it.
    pub(crate) fn new(needs_md5: bool, algorithm: Option<Algorithm>) -> Self {
        Self {
            md5: needs_md5.then(Md5::new),
            hasher: algorithm.map(Hasher::new),
            declared_md5: None,
            declared: Declared::Nowhere,
        }
    }

    /// Also verifies the request's `Content-MD5`.
    pub(crate) fn expect_md5(mut self, request: &Request) -> Result<Self> {
        if let Some(text) = request.header("content-md5") {
            let bytes = STANDARD.decode(text).unwrap_or_default();
            ensure!(bytes.len() == 16, InvalidDigest, "Content-MD5 must be 16 bytes in base64");
            self.md5 = Some(Md5::new());
            self.declared_md5 = Some(bytes);
        }
        Ok(self)
    }

    /// Verifies all that a request declares. Its checksum must be of the `required` algorithm, if there is one.
    pub(crate) fn of_request(request: &Request, needs_md5: bool, required: Option<Algorithm>) -> Result<Self> {
        let declared = request.header("x-amz-checksum-algorithm").filter(|name| !name.is_empty());
        let required = required.or(declared.map(Algorithm::parse).transpose()?);
        let trailer = request.joined("x-amz-trailer").to_ascii_lowercase();
        let names = request.header_names().chain(trailer.split(',').map(str::trim));
        let mut names = names
            .filter_map(|name| name.strip_prefix("x-amz-checksum-"))
            .filter(|name| !["algorithm", "type", "mode"].contains(name));
        let sent = names.next().map(Algorithm::parse).transpose()?;
        ensure!(names.next().is_none(), InvalidRequest, "a request may have only one checksum");
        if let Some((sent, required)) = sent.zip(required) {
            ensure!(
                sent == required,
                InvalidRequest,
                "the checksum is {}, but the upload uses {}",
                sent.name(),
                required.name()
            );
        }
        let declared = sent.map_or(Declared::Nowhere, |sent| {
            request.header(sent.header()).map_or(Declared::Trailer, |value| Declared::Header(value.to_owned()))
        });
        Self { declared, ..Self::new(needs_md5, sent.or(required)) }.expect_md5(request)
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.md5.iter_mut().for_each(|md5| md5.update(bytes));
        self.hasher.iter_mut().for_each(|hasher| hasher.update(bytes));
    }

    /// Returns the entity tag and the checksum.
    pub(crate) fn finish(self, trailer: &[(String, String)]) -> Result<(String, Option<Checksum>)> {
        let md5 = self.md5.map(|md5| md5.finalize().to_vec());
        let checksum = self.hasher.map(Hasher::finish);
        ensure!(
            self.declared_md5.is_none() || self.declared_md5 == md5,
            BadDigest,
            "the body does not match its Content-MD5"
        );
        let announced = usize::from(matches!(self.declared, Declared::Trailer));
        ensure!(
            trailer.len() == announced,
            InvalidRequest,
            "the trailer must have exactly the checksum that x-amz-trailer names"
        );
        if let Some(Checksum { algorithm, value }) = &checksum {
            let is_right = match &self.declared {
                Declared::Nowhere => true,
                Declared::Header(declared) => declared == value,
                Declared::Trailer => {
                    trailer.iter().any(|(name, declared)| name == algorithm.header() && declared == value)
                }
            };
            ensure!(is_right, BadDigest, "the body does not match its {} checksum", algorithm.name());
        }
        Ok((md5.map_or_else(|| random_id() + "-1", |md5| hex(&md5)), checksum))
    }
}
