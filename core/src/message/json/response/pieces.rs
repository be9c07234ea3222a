//! Encodes the long values of a JSON response while it is sent. Their text may be six times as long as they are.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde_json::value::RawValue;

use super::{write_body_with, write_json, write_text, write_value};
use crate::{message::ResponseBody, store::Encoding};

/// How much of a value is encoded at a time. Base64 needs a multiple of three.
const STEP_BYTES: usize = 192 << 10;

/// A part of a response.
#[derive(Debug)]
pub(crate) enum Piece {
    /// Bytes that are sent as they are.
    Ready(Bytes),
    /// UTF-8 that is not escaped yet.
    Text(Bytes),
    /// Bytes that are not in Base64 yet.
    Binary(Bytes),
}

impl Piece {
    fn encoded_len(&self) -> usize {
        let escaped_len = |byte: &u8| match *byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
            0..0x20 => 6,
            _ => 1,
        };
        match self {
            Self::Ready(bytes) => bytes.len(),
            Self::Text(text) => text.iter().map(escaped_len).sum(),
            Self::Binary(bytes) => bytes.len().div_ceil(3) * 4,
        }
    }

    /// Removes the next bytes, and returns them encoded. Returns `None` at the end.
    pub(crate) fn encode_next(&mut self) -> Option<Bytes> {
        let encoded = match self {
            Self::Ready(bytes) => std::mem::take(bytes),
            Self::Binary(bytes) => STANDARD.encode(bytes.split_to(bytes.len().min(STEP_BYTES))).into(),
            Self::Text(text) => {
                let mut end = text.len().min(STEP_BYTES);
                let continues_character = |byte: &u8| byte & 0xc0 == 0x80;
                while text.get(end).is_some_and(continues_character) {
                    end += 1;
                }
                let mut quoted = Vec::with_capacity(end + 2);
                write_json(&mut quoted, &*String::from_utf8_lossy(&text.split_to(end)));
                quoted.pop();
                Bytes::from(quoted).slice(1..)
            }
        };
        (!encoded.is_empty()).then_some(encoded)
    }
}

/// Returns the bytes of [`super::response`] as pieces, and their encoded length. `values` has one value for each result.
#[cfg_attr(not(feature = "server"), allow(dead_code))]
pub(crate) fn response_pieces(body: &ResponseBody, values: &[Bytes]) -> (Vec<Piece>, usize) {
    let mut pieces = Vec::new();
    let mut out = Vec::new();
    if let ResponseBody::Many(entries) = body {
        write_text(&mut out, r#"{"status":"OK","results":["#);
        for (index, (entry, value)) in entries.iter().zip(values).enumerate() {
            write_text(&mut out, if index > 0 { "," } else { "" });
            write_result(&entry.body, value, &mut pieces, &mut out);
        }
        write_text(&mut out, "]}");
    } else {
        write_result(body, values.first().unwrap_or(&Bytes::new()), &mut pieces, &mut out);
    }
    pieces.push(Piece::Ready(out.into()));
    let text_bytes: usize = pieces.iter().map(Piece::encoded_len).sum();
    let length = (text_bytes as u64).to_be_bytes();
    pieces.insert(0, Piece::Ready(Bytes::copy_from_slice(&length)));
    (pieces, length.len() + text_bytes)
}

/// Appends one result. `out` has the text that follows the last piece.
fn write_result(body: &ResponseBody, value: &Bytes, pieces: &mut Vec<Piece>, out: &mut Vec<u8>) {
    write_body_with(body, value, out, |encoding, out| {
        if value.is_empty() {
            return write_value(encoding, value, out);
        }
        let (before, piece, after) = match (encoding, std::str::from_utf8(value)) {
            (Encoding::Raw, Ok(_)) => (r#""value":""#, Piece::Text(value.clone()), "\""),
            (Encoding::Json, Ok(text)) if let Ok(json) = serde_json::from_str::<&RawValue>(text) => {
                (r#""value":"#, Piece::Ready(value.slice_ref(json.get().as_bytes())), "")
            }
            _ => (r#""value_b64":""#, Piece::Binary(value.clone()), "\""),
        };
        write_text(out, before);
        pieces.extend([Piece::Ready(std::mem::take(out).into()), piece]);
        write_text(out, after);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ids::Version, message::ManyEntry};

    fn assert_same_bytes(body: &ResponseBody, values: &[Bytes]) {
        let mut expected = Vec::new();
        super::super::response(body, &values.concat(), &mut expected);
        let (pieces, bytes) = response_pieces(body, values);
        let steps = pieces.into_iter().flat_map(|mut piece| std::iter::from_fn(move || piece.encode_next()));
        assert!(steps.collect::<Vec<_>>().concat() == expected && bytes == expected.len());
    }

    #[test]
    fn pieces_add_up_to_the_response() {
        let ascii: Vec<u8> = (0..0x80).collect();
        let results = [
            (Encoding::Raw, ascii),
            (Encoding::Raw, format!("a{}", "\u{20ac}".repeat(STEP_BYTES / 2)).into_bytes()),
            (Encoding::Raw, vec![0xff; STEP_BYTES + 1]),
            (Encoding::Raw, Vec::new()),
            (Encoding::Json, br#" {"a": [1]} "#.to_vec()),
            (Encoding::Json, br#"1,"version":99"#.to_vec()),
        ];
        let mut entries = vec![ManyEntry { body: ResponseBody::NotFound, value_bytes: 0 }];
        let mut values = vec![Bytes::new()];
        for (encoding, value) in results {
            let body = ResponseBody::Value { version: Version(7), encoding };
            let value = Bytes::from(value);
            assert_same_bytes(&body, std::slice::from_ref(&value));
            entries.push(ManyEntry { body, value_bytes: value.len() as u32 });
            values.push(value);
        }
        assert_same_bytes(&ResponseBody::Many(entries), &values);
    }
}
