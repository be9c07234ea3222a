//! What the logs say about one request, and its line. An entry is logged when it is dropped, so also if the request is cancelled.

use std::{io::Write, net::IpAddr, sync::Arc};

use hyper::{Method, StatusCode};
use memchr::memchr;
use serde::Serialize;
use star_core::{Clock, Time, planted::is_planted};

use super::{AccessLog, audit};
use crate::{AccessKey, error::Code, http::text::iso_time};

/// The error of a response that was not sent completely. It is none of S3's codes.
const CONNECTION_CLOSED: &str = "ConnectionClosed";

#[derive(Default)]
pub(super) enum Caller {
    #[default]
    Anonymous,
    Verified(Arc<AccessKey>),
    /// Authentication has failed. It has the key that the request names, if that exists.
    Refused(Option<Arc<AccessKey>>),
}

/// One object of a `DeleteObjects`.
#[derive(Serialize)]
pub(super) struct Deletion {
    pub(super) key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) version_id: Option<String>,
    /// `Deleted`, an error code, or `Unknown` if the request was cancelled.
    pub(super) result: String,
    /// The id of the delete marker that was added or removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) delete_marker_id: Option<String>,
}

/// What only the access log needs.
#[derive(Default)]
pub(super) struct Details {
    pub(super) user_agent: Option<String>,
    pub(super) version_id: Option<String>,
    pub(super) is_delete_marker: bool,
    pub(super) copy_source: Option<String>,
    pub(super) copy_source_version_id: Option<String>,
    pub(super) issued_key: Option<String>,
    pub(super) deletions: Vec<Deletion>,
    /// `None` if the request was cancelled.
    pub(super) bytes_in: Option<u64>,
    pub(super) bytes_out: u64,
    /// The length of a streamed body, if the response announces it.
    pub(super) content_length: Option<u64>,
    /// The code of an error document in a response with status 200.
    pub(super) late_error: Option<String>,
    /// Whether the connection has taken the response's last byte.
    pub(super) is_complete: bool,
    /// Whether the connection's buffer may still have some of the response.
    pub(super) awaits_flush: bool,
}

#[derive(Default)]
pub(super) struct Entry {
    pub(super) log: Option<Arc<AccessLog>>,
    pub(super) id: u64,
    pub(super) start: Time,
    pub(super) method: Method,
    pub(super) address: Option<IpAddr>,
    pub(super) caller: Caller,
    pub(super) operation: &'static str,
    pub(super) bucket: String,
    pub(super) key: String,
    /// Whether a success creates, deletes or configures the bucket.
    pub(super) changes_bucket: bool,
    pub(super) bypasses_governance: bool,
    /// Whether a `DeleteObjects` was denied for one of its objects.
    pub(super) has_denied_object: bool,
    /// `None` until there is a response.
    pub(super) status: Option<StatusCode>,
    pub(super) code: Option<Code>,
    pub(super) details: Details,
}

impl Entry {
    /// Returns the caller's key. For a temporary key, it has the issuer's id.
    pub(super) fn signer(&self) -> Option<&AccessKey> {
        match &self.caller {
            Caller::Anonymous => None,
            Caller::Verified(key) => Some(key.as_ref()),
            Caller::Refused(key) => key.as_deref(),
        }
    }

    /// Returns the id with which the request is signed.
    pub(super) fn access_key(&self) -> Option<&str> {
        self.signer().map(|key| key.session.as_ref().map_or(&key.id, |session| &session.id).as_str())
    }

    pub(super) fn issuer(&self) -> Option<&str> {
        self.signer().filter(|key| key.session.is_some()).map(|key| key.id.as_str())
    }

    /// Returns whether the request is signed with the older of two secrets, or with a temporary key from that one.
    fn has_old_secret(&self) -> bool {
        matches!(&self.caller, Caller::Verified(key) if key.is_old)
    }

    /// Returns why the operation has failed, or has no known result.
    pub(super) fn failure(&self) -> Option<String> {
        let cancelled = || self.status.is_none().then(|| CONNECTION_CLOSED.to_owned());
        self.code.map(|code| format!("{code:?}")).or_else(cancelled)
    }

    /// Like [`Self::failure`], and also returns what has failed after the response's headers.
    pub(super) fn error(&self) -> Option<String> {
        let Details { late_error, is_complete, awaits_flush, .. } = &self.details;
        let cut_off = || (!is_complete || *awaits_flush).then(|| CONNECTION_CLOSED.to_owned());
        self.failure().or_else(|| late_error.clone()).or_else(cut_off)
    }

    /// Removes a query from the names of a failed request. A presigned URL that was encoded twice has its signature there.
    pub(super) fn hide_queries(&mut self) {
        if hide_query(&mut self.bucket) {
            // The query has slashes, so the key is its second part.
            self.key.clear();
        }
        hide_query(&mut self.key);
        if let Some(source) = &mut self.details.copy_source {
            hide_query(source);
        }
    }
}

/// Returns whether the name had a query.
fn hide_query(name: &mut String) -> bool {
    let start = |separator: char, follower: &str| name.find(separator).filter(|at| name[*at..].contains(follower));
    // Some clients append the first parameter with `&`.
    let found = start('?', "=").or_else(|| start('&', "X-Amz-")).or_else(|| start('&', "Signature="));
    let Some(at) = found else { return false };
    name.replace_range(at.., "?…");
    true
}

impl Drop for Entry {
    fn drop(&mut self) {
        audit::log(self);
        if let Some(log) = &self.log {
            log.push(&request_line(self));
        }
    }
}

const USUAL_LINE_BYTES: usize = 768;
/// A client may invent a method.
const METHOD_BYTES_MAX: usize = 16;
const DELETE_CHARACTER: u8 = 0x7f;

fn request_line(entry: &Entry) -> Vec<u8> {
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

pub(super) fn dropped_line(count: u64) -> Vec<u8> {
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
