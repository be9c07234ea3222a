//! Formats numbers, times and names for the status and for the commands.

use std::time::Duration;

/// Escapes all control characters, including bidirectional ones, so that a name can neither break a line nor control a terminal.
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for one in text.chars() {
        if star_core::terminal::is_control(one) { shown.extend(one.escape_default()) } else { shown.push(one) }
    }
    shown
}

/// Formats milliseconds since 1970 in UTC: `2026-12-27T04:46:26Z`.
pub fn time(unix_ms: u64) -> String {
    let since_epoch = Duration::from_millis(unix_ms.min(star_client::Expiry::TIME_MS_MAX));
    humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + since_epoch).to_string()
}

/// Formats `1234567` as `1,234,567`.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number with a regular noun: `1 bucket`, `3,004 buckets`.
pub fn counted(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

/// Formats a number of objects: `1 object`, `3,004 objects`.
pub fn objects(number: u64) -> String {
    counted(number, "object")
}

/// Formats a number of bytes: `12.3 MiB`.
pub fn bytes(number: u64) -> String {
    bytesize::ByteSize(number).to_string()
}

/// Formats a span in whole seconds: `1h 2m 3s`.
pub fn uptime(span: Duration) -> String {
    humantime::format_duration(Duration::from_secs(span.as_secs())).to_string()
}
