//! Decodes `multipart/form-data`: short fields, and then one file as a stream.

use bytes::{Buf, Bytes, BytesMut};
use memchr::memmem;

use crate::{
    auth::post_policy::Fields,
    error::{Code, Result, S3Error, ensure},
};

/// The limit of everything before the file's content. It is read before the signature can be checked.
const FIELDS_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// Inside the value of this field, or before the first one.
    Value(Option<String>),
    Headers,
    File,
    End,
}

#[derive(Debug)]
pub(crate) struct Decoder {
    delimiter: Vec<u8>,
    state: State,
    buffer: BytesMut,
    /// The bytes before the file that have left the buffer.
    consumed: usize,
    pub(crate) fields: Fields,
    pub(crate) file_name: String,
}

pub(crate) fn malformed(why: &str) -> S3Error {
    Code::MalformedPOSTRequest.because(format!("the form is not valid: {why}"))
}

/// Returns a parameter of a header such as `form-data; name="file"`.
fn parameter<'a>(header: &'a str, name: &str) -> Option<&'a str> {
    let mut is_quoted = false;
    let parts = header.split(|character| {
        is_quoted ^= character == '"';
        character == ';' && !is_quoted
    });
    let (_, value) =
        parts.filter_map(|part| part.split_once('=')).find(|(found, _)| found.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().trim_matches('"'))
}

impl Decoder {
    pub(crate) fn new(content_type: &str) -> Result<Self> {
        let boundary = parameter(content_type, "boundary").filter(|boundary| (1..=200).contains(&boundary.len()));
        let boundary = boundary.ok_or_else(|| malformed("its type must be multipart/form-data, with a boundary"))?;
        Ok(Self {
            delimiter: format!("\r\n--{boundary}").into(),
            state: State::Value(None),
            buffer: "\r\n".into(),
            consumed: 0,
            fields: Fields::new(),
            file_name: String::new(),
        })
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Decodes the buffered fields, and returns whether the file has begun.
    pub(crate) fn read_fields(&mut self) -> Result<bool> {
        loop {
            let end: &[u8] = match self.state {
                State::Value(_) => &self.delimiter,
                State::Headers if self.buffer.starts_with(b"--") => {
                    return Err(malformed("it has no field named file"));
                }
                State::Headers => b"\r\n\r\n",
                State::File | State::End => return Ok(true),
            };
            let found = memmem::find(&self.buffer, end);
            let consumed = self.consumed + found.map_or(self.buffer.len(), |at| at + end.len());
            ensure!(
                consumed <= FIELDS_BYTES_MAX,
                MaxPostPreDataLengthExceededError,
                "the form's fields exceed {FIELDS_BYTES_MAX} bytes"
            );
            let Some(at) = found else { return Ok(false) };
            let text = String::from_utf8(self.buffer[..at].to_vec()).map_err(|_| malformed("a field is not UTF-8"))?;
            self.buffer.advance(at + end.len());
            self.consumed = consumed;
            match std::mem::replace(&mut self.state, State::Headers) {
                State::Value(Some(name)) if self.fields.contains_key(&name) => {
                    return Err(malformed("a field occurs twice"));
                }
                State::Value(name) => self.fields.extend(name.zip(Some(text))),
                _ => self.begin_field(&text)?,
            }
        }
    }

    fn begin_field(&mut self, headers: &str) -> Result<()> {
        let mut headers = headers.lines().filter_map(|line| line.split_once(':'));
        let (_, disposition) =
            headers.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition")).unwrap_or_default();
        let name = parameter(disposition, "name").ok_or_else(|| malformed("a field has no name"))?.to_ascii_lowercase();
        let path = parameter(disposition, "filename").unwrap_or_default();
        path.rsplit(['/', '\\']).next().unwrap_or_default().clone_into(&mut self.file_name);
        self.state = if name == "file" { State::File } else { State::Value(Some(name)) };
        Ok(())
    }

    /// Returns the buffered bytes that are certain to belong to the file.
    pub(crate) fn read_file(&mut self) -> Bytes {
        let end = memmem::find(&self.buffer, &self.delimiter);
        if end.is_some() {
            self.state = State::End;
        }
        self.buffer.split_to(end.unwrap_or(self.buffer.len().saturating_sub(self.delimiter.len()))).freeze()
    }

    /// Decodes the buffered fields behind the complete file into [`Self::fields`], and returns whether no more need to be read.
    pub(crate) fn read_trailing_fields(&mut self) -> Result<bool> {
        if self.state == State::End {
            self.state = State::Value(None);
        }
        let has_file = match self.read_fields() {
            // The last boundary.
            Err(_) if self.state == State::Headers && self.buffer.starts_with(b"--") => return Ok(true),
            result => result?,
        };
        self.fields.extend(has_file.then(|| ("file".to_owned(), String::new())));
        Ok(has_file)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.state == State::End
    }
}
