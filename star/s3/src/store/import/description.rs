//! What a source says about a version, apart from its bytes.

use std::collections::BTreeMap;

use hyper::{HeaderMap, header::HeaderValue};

use super::{Result, Slot, Target, fingerprint};
use crate::{
    body::checksum::{Algorithm, Checksum},
    error::Code,
    http::text::parse_iso_time,
    store::{Acl, Mode, Object, Retention, STORED_HEADERS, encode},
};

/// The headers, metadata, checksum, tags, lock and ACL of a version.
#[derive(Clone, Debug, Default)]
pub struct Description(pub(super) Object);

/// Decodes UTF-8, or else Latin-1, as the gateway does.
fn decode(value: &HeaderValue) -> String {
    let bytes = value.as_bytes();
    str::from_utf8(bytes).map_or_else(|_| bytes.iter().copied().map(char::from).collect(), str::to_owned)
}

impl Description {
    /// Reads the response to a GET or HEAD. That has neither the tags nor the ACL.
    pub fn from_headers(headers: &HeaderMap) -> Result<Self> {
        let joined = |name: &str| headers.get_all(name).iter().map(decode).collect::<Vec<_>>().join(",");
        let text = |name: &str| Some(joined(name)).filter(|text| !text.is_empty());
        let mut object = Object::default();
        let Object { info, meta } = &mut object;
        info.attributes.content_type = text("content-type");
        for header in headers.keys().map(|header| header.as_str()) {
            if let Some(name) = header.strip_prefix("x-amz-meta-") {
                info.attributes.metadata.insert(name.to_owned(), joined(header));
            } else if STORED_HEADERS.contains(&header) {
                meta.headers.extend(text(header).map(|value| (header.to_owned(), value)));
            } else if let Some(Ok(algorithm)) = header.strip_prefix("x-amz-checksum-").map(Algorithm::parse) {
                meta.checksum = text(header).map(|value| Checksum { algorithm, value });
            }
        }
        meta.labels.legal_hold = text("x-amz-object-lock-legal-hold").map(|status| status.eq_ignore_ascii_case("ON"));
        if let Some(mode) = text("x-amz-object-lock-mode") {
            let until = joined("x-amz-object-lock-retain-until-date");
            let invalid =
                || Code::InvalidArgument.because(format!("the retention {mode:?} until {until:?} is not valid"));
            let parsed = Mode::parse(&mode.to_ascii_uppercase()).zip(parse_iso_time(&until)).ok_or_else(invalid)?;
            meta.labels.retention = Some(Retention { mode: parsed.0, until_ms: parsed.1 });
        }
        Ok(Self(object))
    }

    /// Sets the tags.
    pub fn set_tags(&mut self, tags: BTreeMap<String, String>) {
        self.0.meta.labels.tags = tags;
    }

    /// Sets a canned ACL, such as `public-read`, for a version in `target`. Any unknown name means `private`.
    pub async fn set_acl(&mut self, target: &Target, name: &str) -> Result<()> {
        let acl = serde_json::from_value(name.into()).unwrap_or(Acl::Private);
        target.bucket().await?.access.set_acl_of(&mut self.0.meta.labels, acl);
        Ok(())
    }

    /// Sets the ACL that the version has in Star.
    pub fn keep_acl(&mut self, slot: &Slot) {
        self.0.meta.labels.acl = slot.existing.as_ref().map_or(Acl::Private, |entry| entry.labels.acl);
        self.0.meta.labels.acl_generation = slot.existing.as_ref().map_or(0, |entry| entry.labels.acl_generation);
    }

    /// Leaves out the checksum.
    pub fn remove_checksum(&mut self) {
        self.0.meta.checksum = None;
    }

    /// Covers the parts that cannot change without a new write.
    pub(super) fn fingerprint(&self) -> u32 {
        let Object { info, meta } = &self.0;
        fingerprint(&encode(&(&info.attributes.content_type, &info.attributes.metadata, &meta.headers)))
    }
}
