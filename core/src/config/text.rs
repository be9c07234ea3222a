//! The text of a configuration file, as editors and web pages leave it.

use std::path::Path;

use crate::bounded;

/// A file with all settings and their comments has less than a tenth as many.
const TOKENS_MAX: usize = 50_000;

/// Reads a file whose TOML is within the limits. The error is for people.
pub(super) fn read(path: &Path) -> Result<String, String> {
    let text = bounded::read_text(path).map_err(|error| error.to_string())?;
    bounded::toml::check(&text, TOKENS_MAX).map(|()| text)
}

/// Returns the line of the byte at `place`, counted from 1. The end of the text belongs to its last line.
pub(super) fn line_at(text: &str, place: usize) -> usize {
    1 + memchr::memchr_iter(b'\n', &text.as_bytes()[..place.min(text.len().saturating_sub(1))]).count()
}

/// Returns the line to correct for a syntax error at `place`. The parser notices a missing comma or bracket only at what follows.
pub(super) fn line_of_error(text: &str, place: usize, message: &str) -> usize {
    let is_noticed_late = ["missing comma", "unclosed"].iter().any(|start| message.starts_with(start));
    let before = text.get(..place).filter(|_| is_noticed_late).unwrap_or_default();
    let has_content = |(_, line): &(usize, &str)| !line.trim().is_empty() && !line.trim().starts_with('#');
    before.lines().enumerate().filter(has_content).last().map_or_else(|| line_at(text, place), |(index, _)| index + 1)
}

/// What a line has that looks like something else; the end of an error about it.
pub(super) fn oddity(line: &str) -> &'static str {
    if line.trim_start().starts_with("```") {
        "; the line with ``` is not part of the configuration: remove it"
    } else if line.contains(['\u{a0}', '\u{202f}', '\u{2007}']) {
        "; the line has a non-breaking space: replace it with a plain space"
    } else if line.contains(['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}']) {
        "; the line has typographic quotes: replace them with plain quotes"
    } else {
        ""
    }
}
