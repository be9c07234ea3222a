//! Decodes the text files that editors and shells write.
//!
//! A file is in UTF-8, unless its byte order mark says UTF-16. Nothing is guessed.

use std::{borrow::Cow, io};

/// The bytes are not text. The message never quotes them, because they may be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not in UTF-8, nor in UTF-16 with a byte order mark; save the text as UTF-8")]
pub struct NotText {
    /// The line of the cause, from 1.
    pub line: usize,
}

impl NotText {
    fn at_first(character: char, text: &str) -> Self {
        Self { line: 1 + text.chars().take_while(|&found| found != character).filter(|&found| found == '\n').count() }
    }
}

impl From<NotText> for io::Error {
    fn from(error: NotText) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Returns every character after the byte order mark, also CR and NUL.
pub fn decode_exact(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed { Err(NotText::at_first(char::REPLACEMENT_CHARACTER, &text)) } else { Ok(text) }
}

/// Returns the text with LF for each CRLF. It refuses NUL, because UTF-16 without its mark would otherwise pass as UTF-8.
///
/// ```
/// assert_eq!(star_core::text::decode(b"\xff\xfea\0\r\0\n\0").unwrap(), "a\n");
/// ```
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let text = decode_exact(bytes)?;
    if text.contains('\0') { Err(NotText::at_first('\0', &text)) } else { Ok(text.replace("\r\n", "\n")) }
}

/// Returns the text of a file in PEM. Tools write names in any encoding around its blocks, so invalid bytes are replaced.
pub fn decode_pem(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_in_latin_1_leaves_the_blocks_of_pem_intact() {
        let block = "\n-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let bytes = [b"friendlyName: M\xfcller", block.as_bytes()].concat();
        assert!(decode_pem(&bytes).ends_with(block));
    }

    #[test]
    fn files_as_users_save_them_give_the_same_text() {
        let clean = "für\n\u{1f511} \u{fffd}\n";
        let windows = clean.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        assert_eq!(decode(clean.as_bytes()).unwrap(), clean);
        for bytes in [windows.as_bytes(), marked.as_bytes(), little.as_slice(), big.as_slice()] {
            assert_eq!(decode(bytes).unwrap(), clean);
            assert_eq!(decode_exact(bytes).unwrap(), windows);
        }
    }

    #[test]
    fn anything_else_is_refused_with_its_line() {
        let cases: [(&str, &[u8], usize); 6] = [
            ("Latin-1", b"a\nf\xfcr\n", 2),
            ("UTF-16 that is cut off", b"\xff\xfea\0\n\0b", 2),
            ("half of a surrogate pair", b"\xff\xfe\x3d\xd8a\0", 1),
            ("UTF-16 without a mark", b"a\0b\0", 1),
            ("UTF-32", b"\xff\xfe\0\0a\0\0\0", 1),
            ("NUL", b"a\r\nb\r\n\0", 3),
        ];
        for (name, bytes, line) in cases {
            assert_eq!(decode(bytes), Err(NotText { line }), "{name}");
        }
    }
}
