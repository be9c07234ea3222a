//! The decoded body of a signed request.

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use super::{Source, chunked::Decoder};
use crate::{
    auth::{
        Identity,
        v4::{PAYLOAD_HEADER, UNSIGNED_PAYLOAD},
    },
    error::{Code, Result, ensure},
    http::{Request, text::hex},
};

enum Encoding<'a> {
    Unsigned,
    Hashed { hash: Box<Context>, declared: &'a str },
    Chunked { decoder: Box<Decoder>, input: Bytes },
}

pub(crate) struct Payload<'a> {
    source: &'a mut Source,
    encoding: Encoding<'a>,
    /// The declared length after decoding.
    pub(crate) length: Option<u64>,
    received: u64,
}

impl<'a> Payload<'a> {
    pub(crate) fn new(request: &'a Request, identity: &Identity, source: &'a mut Source) -> Result<Self> {
        let chunked = |chain| Encoding::Chunked { decoder: Decoder::new(chain).into(), input: Bytes::new() };
        let encoding = match request.header(PAYLOAD_HEADER) {
            None | Some(UNSIGNED_PAYLOAD) => Encoding::Unsigned,
            Some("STREAMING-UNSIGNED-PAYLOAD-TRAILER") => chunked(None),
            Some("STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER")
                if identity.chain.is_some() =>
            {
                chunked(identity.chain.clone())
            }
            Some(declared) if declared.len() == 64 => Encoding::Hashed { hash: Context::new(&SHA256).into(), declared },
            Some(other) => return Err(Code::InvalidArgument.because(format!("{PAYLOAD_HEADER} cannot be {other:?}"))),
        };
        // With a declared length, an encoded body cannot pass for the object's bytes.
        let raw_length = source.remaining().filter(|_| !matches!(encoding, Encoding::Chunked { .. }));
        let length = request.number_header("x-amz-decoded-content-length")?.or(raw_length);
        Ok(Self { source, encoding, length, received: 0 })
    }

    /// Returns the next bytes. They are authentic only if [`Self::finish`] succeeds.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        let bytes = match &mut self.encoding {
            Encoding::Unsigned => self.source.next().await?,
            Encoding::Hashed { hash, .. } => self.source.next().await?.inspect(|bytes| hash.update(bytes)),
            Encoding::Chunked { decoder, input } => loop {
                if let Some(data) = decoder.decode(input)? {
                    break Some(data);
                }
                let Some(more) = self.source.next().await? else { break None };
                *input = more;
            },
        };
        self.received += bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
        ensure!(
            self.length.is_none_or(|length| self.received <= length),
            IncompleteBody,
            "the body is longer than declared"
        );
        Ok(bytes)
    }

    /// Checks the body's length and signature after its end. Returns the headers of its trailer.
    pub(crate) fn finish(self) -> Result<Vec<(String, String)>> {
        ensure!(
            self.length.is_none_or(|length| self.received == length),
            IncompleteBody,
            "the body is shorter than declared"
        );
        match self.encoding {
            Encoding::Chunked { decoder, .. } => decoder.finish(),
            Encoding::Hashed { hash, declared } => {
                let is_equal = hex(&hash.finish()).eq_ignore_ascii_case(declared);
                ensure!(is_equal, XAmzContentSHA256Mismatch, "the body does not match {PAYLOAD_HEADER}");
                Ok(Vec::new())
            }
            Encoding::Unsigned => Ok(Vec::new()),
        }
    }
}
