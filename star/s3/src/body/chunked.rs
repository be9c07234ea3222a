//! Decodes `aws-chunked` bodies. It passes a chunk's bytes on before it can verify them, so they count only after [`Decoder::finish`].

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use crate::{
    auth::v4::Chain,
    error::{Code, Result, S3Error, ensure},
};

/// The limit of a chunk's first line, and of the whole trailer.
const TEXT_BYTES_MAX: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Header,
    Data { left: u64 },
    LineEnd,
    Trailer,
}

pub(crate) struct Decoder {
    state: State,
    /// The incomplete line, or the trailer.
    text: Vec<u8>,
    /// `None` if chunks are not signed.
    chain: Option<Chain>,
    /// The current chunk's hash and signature.
    hash: Context,
    signature: String,
}

fn malformed() -> S3Error {
    Code::IncompleteBody.because("the body is not valid aws-chunked encoding")
}

impl Decoder {
    pub(crate) fn new(chain: Option<Chain>) -> Self {
        Self { state: State::Header, text: Vec::new(), chain, hash: Context::new(&SHA256), signature: String::new() }
    }

    /// Takes bytes from `input`, and returns the next data. `None` if all of `input` was taken.
    pub(crate) fn decode(&mut self, input: &mut Bytes) -> Result<Option<Bytes>> {
        while !input.is_empty() {
            if let State::Data { left } = self.state {
                let data = input.split_to(left.min(input.len() as u64) as usize);
                if self.chain.is_some() {
                    self.hash.update(&data);
                }
                let left = left - data.len() as u64;
                self.state = if left == 0 { State::LineEnd } else { State::Data { left } };
                return Ok(Some(data));
            }
            let end = memchr::memchr(b'\n', input).filter(|_| self.state != State::Trailer);
            let text = input.split_to(end.map_or(input.len(), |at| at + 1));
            if self.text.len() + text.len() > TEXT_BYTES_MAX {
                return Err(malformed());
            }
            self.text.extend_from_slice(&text);
            if end.is_some() {
                self.end_line()?;
            }
        }
        Ok(None)
    }

    fn end_line(&mut self) -> Result<()> {
        let line = str::from_utf8(&self.text).ok().and_then(|line| line.strip_suffix("\r\n")).ok_or_else(malformed)?;
        self.state = match self.state {
            State::Header => {
                let (size, signature) = line.split_once(";chunk-signature=").unwrap_or((line, ""));
                signature.clone_into(&mut self.signature);
                match u64::from_str_radix(size, 16).map_err(|_| malformed())? {
                    0 => State::Trailer,
                    left => State::Data { left },
                }
            }
            _ if line.is_empty() => State::Header,
            _ => return Err(malformed()),
        };
        self.text.clear();
        if let (Some(chain), State::Header | State::Trailer) = (&mut self.chain, self.state) {
            chain.verify_chunk(std::mem::replace(&mut self.hash, Context::new(&SHA256)).finish(), &self.signature)?;
        }
        Ok(())
    }

    /// Checks that the body was complete, and returns the trailer's headers.
    pub(crate) fn finish(&self) -> Result<Vec<(String, String)>> {
        ensure!(self.state == State::Trailer, IncompleteBody, "the body ends before its last chunk");
        let mut headers = Vec::new();
        let mut canonical = String::new();
        let mut signature = "";
        for line in str::from_utf8(&self.text).map_err(|_| malformed())?.lines().filter(|line| !line.trim().is_empty())
        {
            let (name, value) = line.split_once(':').ok_or_else(malformed)?;
            let name = name.trim().to_ascii_lowercase();
            let value = value.trim();
            if name == "x-amz-trailer-signature" {
                signature = value;
            } else {
                canonical.extend([&name, ":", value, "\n"]);
                headers.push((name, value.to_owned()));
            }
        }
        if let Some(chain) = self.chain.as_ref().filter(|_| !headers.is_empty()) {
            chain.verify_trailer(&canonical, signature)?;
        }
        Ok(headers)
    }
}
