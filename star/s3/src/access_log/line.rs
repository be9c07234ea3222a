//! Formats the lines of the access log.

use std::io::Write;

use memchr::memchr;
use serde::Serialize;
use star_core::{Clock, planted::is_planted};

use super::entry::{Caller, Entry};
use crate::http::text::iso_time;

const USUAL_LINE_BYTES: usize = 768;
/// A client may invent a method.
const METHOD_BYTES_MAX: usize = 16;
const DELETE_CHARACTER: u8 = 0x7f;

pub(super) fn of_request(entry: &Entry) -> Vec<u8> {
    let details = &entry.details;
    let duration = Clock.now().since(entry.start);
    let method = entry.method.as_str();
    let is_unverified = matches!(entry.caller, Caller::Refused(_));
    let mut line = Line::at(Clock.unix_ms().saturating_sub(duration.as_millis() as u64));
    line.add("request_id", format_args!("{:016X}", entry.id));
    line.add_optional("access_key", entry.access_key());
    line.add_optional("issuer", entry.issuer());
    line.add_optional("old_secret", entry.has_old_secret().then_some(true));
    line.add_optional("verified", is_unverified.then_some(false));
    line.add_optional("address", entry.address);
    line.add("method", &method[..method.floor_char_boundary(METHOD_BYTES_MAX)]);
    line.add("operation", entry.operation);
    line.add_optional("bucket", Some(&entry.bucket).filter(|name| !name.is_empty()));
    line.add_optional("key", Some(&entry.key).filter(|name| !name.is_empty()));
    line.add_optional("version_id", details.version_id.as_ref());
    line.add_optional("delete_marker", details.is_delete_marker.then_some(true));
    line.add_optional("copy_source", details.copy_source.as_ref());
    line.add_optional("copy_source_version_id", details.copy_source_version_id.as_ref());
    line.add_optional("bypass_governance", entry.bypasses_governance.then_some(true));
    line.add_optional("issued_key", details.issued_key.as_ref());
    line.add_optional("status", entry.status.map(|status| status.as_u16()));
    line.add_optional("error", entry.error());
    line.add_optional("bytes_in", details.bytes_in);
    line.add("bytes_out", details.bytes_out);
    line.add("duration_ms", duration.as_micros() as f64 / 1000.0);
    line.add_optional("user_agent", details.user_agent.as_ref());
    line.add_optional("objects", Some(&details.deletions).filter(|deletions| !deletions.is_empty()));
    line.finish()
}

pub(super) fn of_dropped(count: u64) -> Vec<u8> {
    let mut line = Line::at(Clock.unix_ms());
    line.add("dropped_lines", count);
    line.finish()
}

/// A JSON object that is not closed yet.
struct Line(Vec<u8>);

impl Line {
    fn at(time_ms: u64) -> Self {
        let mut bytes = Vec::with_capacity(USUAL_LINE_BYTES);
        for text in ["{\"time\":\"", iso_time(time_ms).as_str(), "\""] {
            bytes.extend_from_slice(text.as_bytes());
        }
        Self(bytes)
    }

    fn add(&mut self, name: &'static str, value: impl Serialize) {
        self.0.extend_from_slice(b",\"");
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
        serde_json::to_writer(&mut self.0, &value).expect("the value has a JSON form");
    }

    fn add_optional(&mut self, name: &'static str, value: Option<impl Serialize>) {
        if let Some(value) = value {
            self.add(name, value);
        }
    }

    fn finish(self) -> Vec<u8> {
        let mut bytes = self.0;
        let is_plain = bytes.is_ascii() && memchr(DELETE_CHARACTER, &bytes).is_none();
        if !is_plain && !is_planted("log-unescaped-text") {
            bytes = escape_more(&String::from_utf8_lossy(&bytes));
        }
        bytes.extend_from_slice(b"}\n");
        bytes
    }
}

/// Escapes the characters that JSON allows in strings, but that end a line, control a terminal or reverse the text's direction.
fn escape_more(json: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(json.len() + 16);
    for character in json.chars() {
        let is_formatting = matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if is_formatting || character.is_control() {
            write!(bytes, "\\u{:04x}", u32::from(character)).expect("a vector can be written");
        } else {
            bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }
    bytes
}
