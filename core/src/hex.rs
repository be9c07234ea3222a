//! Hexadecimal digits.

/// Returns two lower-case digits for each byte.
#[inline]
pub fn hex(bytes: &(impl AsRef<[u8]> + ?Sized)) -> String {
    let digits = bytes.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}
