//! The interface of `star_s3::restore`, until that exists. Every record is an ordinary object.
#![allow(dead_code, clippy::unused_async, clippy::unused_self)]

use bytes::Bytes;
use star_client::{ObjectInfo, StarClient};
use star_s3::S3Error;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Object,
    Bucket,
    Data,
    Content,
    Versions,
    Transient,
}
pub(crate) struct KeyInfo {
    pub(crate) role: Role,
    pub(crate) bucket: Option<String>,
    pub(crate) object: Option<String>,
}
pub(crate) fn classify(key: &str) -> KeyInfo {
    let role = if star_core::object::is_system(key) { Role::Data } else { Role::Object };
    KeyInfo { role, bucket: None, object: None }
}
pub(crate) fn is_selected(key: &str, prefix: &str) -> bool {
    key.strip_prefix(star_core::object::SYSTEM_PREFIX).unwrap_or(key).starts_with(prefix)
}
pub(crate) fn record_prefixes(prefix: &str) -> Vec<String> {
    vec![[star_core::object::SYSTEM_PREFIX, prefix].concat()]
}
#[derive(Default)]
pub(crate) struct MergeOptions {
    pub(crate) overwrite: bool,
    pub(crate) dry_run: bool,
}
pub(crate) struct Merger;
pub(crate) enum Merged {
    Restored,
    Unchanged,
    Conflict,
}
pub(crate) enum Plan {
    Ordinary,
    Covered,
    Content(String),
}
pub(crate) enum VersionStatus {
    Restored,
    Unchanged,
    ContentMissing,
}
pub(crate) struct VersionOutcome {
    pub(crate) object: String,
    pub(crate) version_id: String,
    pub(crate) status: VersionStatus,
}
impl Merger {
    pub(crate) fn new(_: &StarClient, _: MergeOptions) -> Self {
        Self
    }
    pub(crate) async fn bucket(&self, _: &str, _: &[u8]) -> Result<Merged, S3Error> {
        Ok(Merged::Unchanged)
    }
    pub(crate) async fn plan_object(&self, _: &str, _: &ObjectInfo) -> Result<Plan, S3Error> {
        Ok(Plan::Ordinary)
    }
    pub(crate) async fn before_overwrite(&self, _: &str) -> Result<(), S3Error> {
        Ok(())
    }
    pub(crate) async fn versions(&self, _: &[(String, ObjectInfo, Bytes)]) -> Result<Vec<VersionOutcome>, S3Error> {
        Ok(Vec::new())
    }
}
