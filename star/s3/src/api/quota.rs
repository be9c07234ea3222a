//! Star's own operations `?quota` and `?usage`.

use super::Call;
use crate::{
    error::{Result, ensure},
    http::{Response, xml::Element},
    store::{Bucket, Quota, Usage},
};

fn describe(usage: Usage) -> Element {
    Element::new("Usage").field("Bytes", usage.bytes).field("Objects", usage.objects)
}

fn respond(quota: Option<Quota>, usage: Option<Usage>) -> Response {
    let Quota { bytes, objects } = quota.unwrap_or_default();
    let root = Element::new("Quota").optional("Bytes", bytes).optional("Objects", objects);
    Response::xml(&root.with_all(usage.map(describe)))
}

/// Responds with the quota and the recorded usage. Without a quota, the document is empty.
pub(super) async fn get(call: &Call, bucket: &Bucket) -> Result<Response> {
    let usage = if bucket.quota.is_some() { Some(call.store().quotas().usage(&bucket.name).await?) } else { None };
    Ok(respond(bucket.quota, usage))
}

pub(super) async fn set(call: &Call, document: &Element) -> Result<Response> {
    let quota = Quota { bytes: document.parsed("Bytes")?, objects: document.parsed("Objects")? };
    ensure!(quota != Quota::default(), MalformedXML, "a quota needs Bytes or Objects");
    Ok(respond(Some(quota), call.store().quotas().set(&call.request.bucket, Some(quota)).await?))
}

/// Scans the bucket.
pub(super) async fn measure(call: &Call, bucket: &Bucket) -> Result<Response> {
    Ok(Response::xml(&describe(call.store().quotas().measure(bucket).await?)))
}
