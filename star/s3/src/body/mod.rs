//! Reads and verifies the bodies of requests, as streams.

pub(crate) mod checksum;
pub(crate) mod chunked;
pub(crate) mod form;

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Either, Full};
use hyper::{
    HeaderMap,
    body::{Body, Incoming},
};
use ring::digest::{Context, SHA256};
use tokio::time::timeout;

pub(crate) use self::checksum::Digests;
use self::chunked::Decoder;
use crate::{
    auth::{
        Identity,
        v4::{PAYLOAD_HEADER, UNSIGNED_PAYLOAD},
    },
    error::{Code, Result, ensure},
    http::{Request, text::hex},
};

/// How long the rest of a refused body is discarded. Many clients read the response only after they have sent all of it.
const DISCARD_FOR: Duration = Duration::from_secs(10);
/// With more unread bytes, a client should stop sending and connect again.
const DISCARD_BYTES_MAX: u64 = 16 << 20;

/// The body of a request: that of an HTTP connection, or some bytes.
pub type RequestBody = Either<Incoming, Full<Bytes>>;

pub(crate) struct Source {
    incoming: RequestBody,
    idle_timeout: Duration,
    /// Whether the client waits for `100 Continue`. hyper sends that at the first read, and never for an empty body.
    awaits_continue: bool,
    has_ended: bool,
    has_failed: bool,
    /// The bytes read so far.
    pub(crate) received_bytes: u64,
}

impl Source {
    pub(crate) fn new(incoming: RequestBody, headers: &HeaderMap, idle_timeout: Duration) -> Self {
        let awaits_continue =
            headers.get("expect").is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        Self {
            has_ended: incoming.is_end_stream(),
            incoming,
            idle_timeout,
            awaits_continue,
            has_failed: false,
            received_bytes: 0,
        }
    }

    /// Returns the number of unread bytes, if the client has declared a length.
    pub(crate) fn remaining(&self) -> Option<u64> {
        self.incoming.size_hint().exact()
    }

    /// Returns the next bytes, or `None` after the complete body.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.has_ended {
            return Ok(None);
        }
        self.awaits_continue = false;
        self.has_failed = true;
        let frame = timeout(self.idle_timeout, self.incoming.frame()).await;
        let frame = frame.map_err(|_| {
            Code::RequestTimeout.because(format!("no byte of the body arrived for {:?}", self.idle_timeout))
        })?;
        let frame = frame.transpose().map_err(|_| Code::IncompleteBody.because("the body was cut off"))?;
        self.has_ended = frame.is_none() || self.incoming.is_end_stream();
        self.has_failed = false;
        let bytes = frame.map(|frame| frame.into_data().unwrap_or_default());
        Ok(bytes.inspect(|bytes| self.received_bytes += bytes.len() as u64))
    }

    /// Discards what is unread, in the background. Returns whether the connection can take another request.
    pub(crate) fn finish(mut self) -> bool {
        if self.awaits_continue || self.has_failed {
            return false;
        }
        let is_reusable = self.has_ended || self.remaining().is_some_and(|bytes| bytes <= DISCARD_BYTES_MAX);
        if !self.has_ended {
            tokio::task::spawn_local(timeout(DISCARD_FOR, async move { while let Ok(Some(_)) = self.next().await {} }));
        }
        is_reusable
    }
}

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
