//! The operations on a lifecycle configuration.

use super::{Call, call::Target};
use crate::{
    error::{Code, Result, ensure},
    http::{
        Response,
        text::{encode, http_time, random_id},
        xml::Element,
    },
    lifecycle::rules,
    store::{Bucket, Object},
};

pub(super) fn get(bucket: &Bucket) -> Result<Response> {
    let response = bucket.lifecycle.as_ref().map(Response::xml);
    let response =
        response.ok_or_else(|| Code::NoSuchLifecycleConfiguration.because("the bucket has no lifecycle rules"))?;
    // Terraform waits until it reads this default back.
    Ok(response.with("x-amz-transition-default-minimum-object-size", "all_storage_classes_128K"))
}

pub(super) async fn set(call: &Call, body: Element) -> Result<Response> {
    let identify = |mut rule: Element| {
        rule.children.retain(|child| *child != Element::new("ID"));
        let id = rule.child("ID").is_none().then(random_id);
        rule.optional("ID", id)
    };
    let configuration = Element::new("LifecycleConfiguration").with_all(body.children.into_iter().map(identify));
    rules::parse(&configuration)?;
    let change = |bucket: &mut Bucket| {
        for prefix in rules::newly_expiring(bucket.lifecycle.as_ref(), &configuration)? {
            ensure!(
                call.is_admin() || !bucket.admin_denies_deletes(call.key_id(), &prefix)?,
                AccessDenied,
                "an admin's Deny forbids deletes under the prefix {prefix:?}, so only an admin key may add a rule that expires objects there"
            );
        }
        bucket.lifecycle = Some(configuration.clone());
        Ok(())
    };
    call.store().buckets().update(&call.request.bucket, change).await.map(|_| Response::default())
}

/// Adds the header that says when the current object expires.
pub(super) fn add_header(
    response: Response,
    call: &Call,
    Target { bucket, name, .. }: &Target,
    object: &Object,
) -> Response {
    let day_ms = (call.settings().lifecycle_day.as_millis() as u64).max(1);
    let deadlines =
        bucket.rules().iter().filter_map(|rule| Some((rule.deadline_ms(name.key(), object, day_ms)?, &rule.id)));
    let first = deadlines.min().filter(|_| call.request.parameter("versionId").is_none());
    response.with_optional(
        "x-amz-expiration",
        first.map(|(ms, id)| format!("expiry-date=\"{}\", rule-id=\"{}\"", http_time(ms), encode(id))),
    )
}
