//! Decodes the text files that editors and shells write.

use super::{FileError, Result};

/// The size limit of the file, and of each file that it names.
pub const FILE_BYTES_MAX: usize = 16 << 20;

/// Decodes UTF-8 or UTF-16, removes a byte order mark, and turns CRLF into LF.
pub(super) fn decode(bytes: &[u8]) -> Result<String> {
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => match str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            Err(error) => return Err(invalid_after(&String::from_utf8_lossy(&bytes[..error.valid_up_to()]))),
        },
    };
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n"))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::new();
    for decoded in char::decode_utf16(pairs.iter().copied().map(unit)) {
        let character = decoded.map_err(|_| invalid_after(&text))?;
        text.push(character);
    }
    if rest.is_empty() { Ok(text) } else { Err(invalid_after(&text)) }
}

fn invalid_after(valid: &str) -> FileError {
    FileError::new(valid.matches('\n').count() + 1, "the text is neither UTF-8 nor UTF-16. Save the file as UTF-8")
}
