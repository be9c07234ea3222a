//! The parser of sizes. Clients need it too, and have no configuration.

pub(crate) const SIZE: &str = r#"a size such as "64 MiB", "1.5 GiB" or "2 GB""#;

/// Parses a number of bytes, with an optional unit in either case. `K`, `KB`, `M`, `MB` … are powers of 1000, and `Ki`, `KiB`,
/// `Mi`, `MiB` … powers of 1024. The result is rounded down to whole bytes.
///
/// ```
/// use star_core::config::units::parse_size;
/// assert_eq!(parse_size("1.5 GiB"), Ok(3 << 29));
/// assert_eq!(parse_size("512M"), Ok(512_000_000));
/// ```
pub fn parse_size(text: &str) -> Result<u64, String> {
    if let Ok(bytes) = text.trim().parse() {
        return Ok(bytes);
    }
    let invalid = || format!("{text:?} is not {SIZE}");
    let number = text.trim().trim_end_matches(char::is_alphabetic);
    let unit = &text.trim()[number.len()..];
    let (whole, fraction) = number.trim_end().split_once('.').unwrap_or((number.trim_end(), ""));
    let digits: u128 = format!("{whole}{fraction}").parse().map_err(|_| invalid())?;
    if unit.is_empty() || !fraction.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(invalid());
    }
    let factor = size_factor(unit).ok_or_else(|| format!("{text:?} has the unknown unit {unit}; use {SIZE}"))?;
    let scale = 10_u128.checked_pow(fraction.len() as u32);
    match digits.checked_mul(factor).zip(scale).and_then(|(scaled, scale)| u64::try_from(scaled / scale).ok()) {
        None => Err(format!("{text:?} is too large")),
        // Several settings take 0 for "no limit", so a size must not become 0 by rounding.
        Some(0) if digits > 0 => Err(format!("{text:?} is less than one byte")),
        Some(bytes) => Ok(bytes),
    }
}

fn size_factor(unit: &str) -> Option<u128> {
    let unit = unit.to_ascii_lowercase();
    let prefix = unit.strip_suffix('b').unwrap_or(&unit);
    if prefix.is_empty() {
        return Some(1);
    }
    let (letter, base) = prefix.strip_suffix('i').map_or((prefix, 1000_u128), |letter| (letter, 1024));
    let place = ["k", "m", "g", "t", "p", "e"].iter().position(|known| *known == letter)?;
    Some(base.pow(place as u32 + 1))
}
