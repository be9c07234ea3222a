//! Computes the entity tag and the checksum of a stream, and compares them with what the client has declared.

use base64::{Engine, engine::general_purpose::STANDARD};
use fast_md5::Md5;

use super::checksum::{Algorithm, Checksum, Hasher};
use crate::{
    error::{Result, ensure},
    http::{
        Request,
        text::{hex, random_id},
    },
};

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
