//! The operations on a bucket's policy.

use std::cell::Cell;

use star_core::planted::is_planted;
use tracing::warn;

use super::Call;
use crate::{
    body::Source,
    error::{Code, Result, ensure},
    http::{Body, Response, xml::Element},
    policy::{Policy, Subject},
    store::{Acl, Bucket},
};

pub(super) fn get(bucket: &Bucket) -> Result<Response> {
    let text =
        bucket.access.policy_text().ok_or_else(|| Code::NoSuchBucketPolicy.because("the bucket has no policy"))?;
    let body = Body { first: text.to_owned().into(), rest: None };
    Ok(Response { body, ..Response::default() }.with("content-type", "application/json"))
}

pub(super) fn status(bucket: &Bucket) -> Result<Response> {
    let access = &bucket.access;
    let is_public = bucket.policy()?.is_some_and(Policy::is_public) || access.effective(access.acl) != Acl::Private;
    Ok(Response::xml(&Element::new("PolicyStatus").field("IsPublic", is_public)))
}

pub(super) async fn set(call: &Call, bucket: &Bucket, source: &mut Source) -> Result<Response> {
    let name = &call.request.bucket;
    let document = call.read_document(source).await?;
    let text =
        star_core::text::decode_exact(&document).map_err(|error| Code::MalformedPolicy.because(error.to_string()))?;
    let policy = Policy::parse(&text, Subject::Bucket(name))?;
    if call.has_key_policy() && !is_planted("key-publishes-anything") {
        check_within_limits(call, &policy)?;
    }
    for (id, is_denied) in policy.key_ids() {
        let key = match call.worker.shared.keys.with_current(|keys| keys.find(id)).await {
            Err(error) if error.code == Code::InvalidAccessKeyId => {
                // A revoked key may stay in a policy.
                ensure!(
                    bucket.policy().is_ok_and(|old| old.is_some_and(|old| old.key_ids().any(|(named, _)| named == id))),
                    MalformedPolicy,
                    "the principal {id:?} is not the id of a client key. `star keys list` shows the ids. If that key was revoked, \
                     name its replacement instead"
                );
                continue;
            }
            found => found?,
        };
        ensure!(
            !(is_denied && key.rights.admin),
            InvalidRequest,
            "the policy has a Deny for the admin key {id}, which could avoid it as a native client. Use a key with fewer rights"
        );
    }
    if policy.has_deny() {
        let refused = |why: &str| {
            Code::InvalidRequest.because(format!("the policy has a Deny, which native clients could avoid: {why}"))
        };
        let store = call
            .settings()
            .deny_store
            .as_ref()
            .ok_or_else(|| refused("this gateway cannot pass it on to the servers"))?;
        store
            .check(name, &policy.deny_rules(name, bucket.is_versioned()))
            .await
            .map_err(|why| refused(&why.to_string()))?;
    }
    replace(call, Some((&*text, &policy))).await?;
    if policy.has_wider_native_deny() {
        warn!(
            bucket = name,
            "servers cannot evaluate a condition of the policy's Deny, such as an address or a tag. \
             So for native clients without an admin key, that Deny applies whatever the condition"
        );
    }
    Ok(Response::no_content())
}

/// Fails if the policy allows everybody more than the caller's policies allow it. The caller could use that without a signature.
fn check_within_limits(call: &Call, policy: &Policy) -> Result<()> {
    match call.limits().find_map(|(_, limit)| limit.exceeded_by(policy, &call.request.bucket)) {
        Some(action) => Err(Code::AccessDenied.because(format!(
            "the key's own policy limits s3:{action:?} on these resources, so it may not allow that to everybody"
        ))),
        None => Ok(()),
    }
}

/// Sets or removes the policy.
pub(super) async fn replace(call: &Call, new: Option<(&str, &Policy)>) -> Result<()> {
    let had_deny = Cell::new(false);
    let change = |bucket: &mut Bucket| {
        let is_blocked =
            new.is_some_and(|(_, policy)| policy.is_public()) && bucket.access.blocks().block_public_policy;
        ensure!(!is_blocked, AccessDenied, "the bucket's public access block refuses public policies");
        had_deny.set(may_have_deny(bucket));
        bucket.replace_policy(new.map(|(text, _)| text), call.key_id(), call.is_admin())
    };
    call.store().buckets().update(&call.request.bucket, change).await?;
    if had_deny.get() || new.is_some_and(|(_, policy)| policy.has_deny()) {
        publish_denies(call).await?;
    }
    Ok(())
}

pub(super) fn may_have_deny(bucket: &Bucket) -> bool {
    bucket.policy().map_or(true, |policy| policy.is_some_and(Policy::has_deny))
}

/// Makes the servers enforce the denies that the buckets have now.
pub(super) async fn publish_denies(call: &Call) -> Result<()> {
    let Some(store) = &call.settings().deny_store else { return Ok(()) };
    let failed =
        |why| Code::SlowDown.because(format!("the change holds for S3, but not for native clients yet: {why}"));
    store.publish(&call.store().cluster.client).await.map_err(failed)
}
