//! What the program prints: JSON lines for scripts, tables and short numbers for people.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use clap::builder::styling::{AnsiColor, Style};
use comfy_table::{CellAlignment, Table, TableComponent, presets};
use serde::Serialize;

/// Green: as it should be.
pub const GOOD: Style = Style::new().fg_color(Some(clap::builder::styling::Color::Ansi(AnsiColor::Green)));
/// Red: wrong.
pub const BAD: Style = Style::new().bold().fg_color(Some(clap::builder::styling::Color::Ansi(AnsiColor::Red)));
/// What stands out.
pub const STRONG: Style = Style::new().bold();

/// Prints a value as JSON on one line.
pub fn json_line(value: &impl Serialize) -> io::Result<()> {
    let mut out = io::stdout().lock();
    serde_json::to_writer(&mut out, value)?;
    out.write_all(b"\n")?;
    out.flush()
}

/// Prints text on a line of its own. Unlike `println!` it does not panic if nobody reads any more.
pub fn line(text: impl AsRef<str>) -> io::Result<()> {
    let mut out = anstream::stdout().lock();
    writeln!(out, "{}", text.as_ref())?;
    out.flush()
}

/// Prints a line that holds keys or values. A pipe gets every byte; a terminal gets control characters escaped.
pub fn data_line(text: impl AsRef<str>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if out.is_terminal() {
        let shown = |one: char| {
            if one.is_control() && !matches!(one, '\n' | '\t') {
                one.escape_default().to_string()
            } else {
                one.to_string()
            }
        };
        writeln!(out, "{}", text.as_ref().chars().map(shown).collect::<String>())?;
    } else {
        writeln!(out, "{}", text.as_ref())?;
    }
    out.flush()
}

/// Returns a key as a field of a line: unchanged, or quoted if it contains a line break.
pub fn key_field(key: &str) -> String {
    if key.contains('\n') { format!("{key:?}") } else { key.to_owned() }
}

/// Escapes all control characters, so that a key or a file name can neither break a line nor control a terminal.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for one in text.chars() {
        if one.is_control() { shown.extend(one.escape_default()) } else { shown.push(one) }
    }
    shown
}

/// Formats milliseconds since 1970 in UTC: `2026-12-27T04:46:26Z`.
pub(crate) fn time(unix_ms: u64) -> String {
    let since_epoch = Duration::from_millis(unix_ms.min(star::Expiry::TIME_MS_MAX));
    humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + since_epoch).to_string()
}

/// Prints a note for people beside the output. The work goes on if nobody reads it.
pub fn note(text: impl AsRef<str>) {
    let _ = writeln!(anstream::stderr().lock(), "{}", text.as_ref());
}

/// Whether a person sees what is printed.
pub fn stdout_is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Whether a person sees progress.
pub fn stderr_is_terminal() -> bool {
    io::stderr().is_terminal()
}

/// A table with these columns; those of the given numbers hold numbers.
pub fn table(header: &[&str], numbers: &[usize]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_style(TableComponent::HeaderLines, '─').set_header(header);
    for number in numbers {
        if let Some(column) = table.column_mut(*number) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// `1234567` as `1,234,567`.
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

/// Formats a number of objects: `1 object`, `3,004 objects`.
pub(crate) fn objects(number: u64) -> String {
    format!("{} {}", count(number), if number == 1 { "object" } else { "objects" })
}

/// Formats a number of errors: `1 error`, `3,004 errors`.
pub fn errors(number: u64) -> String {
    format!("{} {}", count(number), if number == 1 { "error" } else { "errors" })
}

/// Bytes as people say them: `12.3 MiB`.
pub fn bytes(number: u64) -> String {
    bytesize::ByteSize(number).to_string()
}

/// Microseconds as people say them: `812 µs`, `1.24 ms`.
pub fn micros(micros: f64) -> String {
    match micros {
        ..0.95 => format!("{:.0} ns", micros * 1e3),
        ..9.95 => format!("{micros:.1} µs"),
        ..999.5 => format!("{micros:.0} µs"),
        ..999_500.0 => format!("{:.2} ms", micros / 1e3),
        _ => format!("{:.2} s", micros / 1e6),
    }
}

/// Seconds with one digit: `2.4 s`.
pub fn seconds(span: Duration) -> String {
    format!("{:.1} s", span.as_secs_f64())
}

/// A span in whole seconds: `1h 2m 3s`.
pub fn uptime(span: Duration) -> String {
    humantime::format_duration(Duration::from_secs(span.as_secs())).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short_and_exact_enough() {
        assert_eq!([0, 7, 999, 1000, 1_234_567].map(count), ["0", "7", "999", "1,000", "1,234,567"].map(str::to_owned));
        assert_eq!(
            [0.12, 3.12, 812.0, 1240.0, 2_500_000.0].map(micros),
            ["120 ns", "3.1 µs", "812 µs", "1.24 ms", "2.50 s"].map(str::to_owned)
        );
        assert_eq!(uptime(Duration::from_millis(3_723_900)), "1h 2m 3s");
    }
}
