//! Escapes the characters with which stored text could control a terminal, or reorder what it shows.

use std::borrow::Cow;

/// Returns whether a character is a control character, a bidirectional control, or a separator of lines or paragraphs.
pub fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes all control characters but line feeds and tabs.
///
/// ```
/// assert_eq!(star_core::terminal::escape("a\u{202e}\n"), "a\\u{202e}\n");
/// ```
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_with(text, |character| character.escape_default().to_string())
}

/// Escapes the control characters in a JSON text, which keeps its meaning.
pub fn escape_json(text: &str) -> Cow<'_, str> {
    // In JSON, a literal carriage return can only be white space.
    escape_with(text, |one| if one == '\r' { " ".to_owned() } else { format!("\\u{:04x}", u32::from(one)) })
}

fn escape_with(text: &str, escaped: fn(char) -> String) -> Cow<'_, str> {
    let needs_escape = |character: char| is_control(character) && !matches!(character, '\n' | '\t');
    if !text.contains(needs_escape) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if needs_escape(character) { shown.push_str(&escaped(character)) } else { shown.push(character) }
    }
    shown.into()
}
