//! Finds a request's operation, and checks the action that it needs.

use std::rc::Rc;

use futures_util::{FutureExt, future::LocalBoxFuture};

use super::{
    Call, absent, acl, buckets, copy, cors, delete, get, inputs, lifecycle, list, listen, lock, multipart,
    notification, policy, public_access, put, quota, tagging,
};
use crate::{
    body::Source,
    error::{Code, Result, S3Error, ensure},
    http::Response,
    policy::{Action, Right},
    store::Bucket,
};

/// The query parameters that select an operation.
pub(crate) const SUBRESOURCES: [&str; 23] = [
    "acl",
    "attributes",
    "cors",
    "delete",
    "encryption",
    "events",
    "legal-hold",
    "lifecycle",
    "location",
    "notification",
    "object-lock",
    "ownershipControls",
    "policy",
    "policyStatus",
    "publicAccessBlock",
    "quota",
    "retention",
    "tagging",
    "uploadId",
    "uploads",
    "usage",
    "versioning",
    "versions",
];

/// A method, and a subresource or the empty text.
type Operation<'a> = (&'a str, &'a str);

pub(super) async fn route(call: &Rc<Call>, source: &mut Source) -> Result<Response> {
    let request = &call.request;
    inputs::check(request)?;
    acl::check_expected_owner(call)?;
    if let Some(configuration) = absent::Configuration::read_by(request) {
        return configuration.respond(call).boxed_local().await;
    }
    let mut named = SUBRESOURCES.into_iter().filter(|name| request.parameter(name).is_some());
    let operation = (request.method.as_str(), named.next().unwrap_or_default());
    ensure!(named.next().is_none(), InvalidArgument, "the query names more than one operation");
    match (request.bucket.as_str(), request.key.as_str()) {
        ("", _) if operation == ("GET", "") => buckets::list(call).boxed_local().await,
        ("", _) => Err(not_allowed(call, operation)),
        (_, "") => on_bucket(call, operation, source).boxed_local().await,
        _ => on_object(call, operation, source).await,
    }
}

fn not_allowed(call: &Call, (method, subresource): Operation<'_>) -> S3Error {
    if call.key_id().is_none() {
        return Code::AccessDenied.because("the request is not signed, and this operation is not public");
    }
    Code::MethodNotAllowed.because(format!("this resource has no operation {method} {subresource}").trim_end())
}

fn bucket_action(operation: Operation<'_>) -> Option<Action> {
    Some(match operation {
        ("GET" | "HEAD", "") => Action::ListBucket,
        ("DELETE", "") => Action::DeleteBucket,
        ("GET", "acl") => Action::GetBucketAcl,
        ("PUT", "acl") => Action::PutBucketAcl,
        ("GET", "cors") => Action::GetBucketCORS,
        ("PUT" | "DELETE", "cors") => Action::PutBucketCORS,
        ("GET", "encryption") => Action::GetEncryptionConfiguration,
        ("PUT" | "DELETE", "encryption") => Action::PutEncryptionConfiguration,
        ("GET", "events") => Action::ListenBucketNotification,
        ("GET", "lifecycle") => Action::GetLifecycleConfiguration,
        ("PUT" | "DELETE", "lifecycle") => Action::PutLifecycleConfiguration,
        ("GET", "location") => Action::GetBucketLocation,
        ("GET", "notification") => Action::GetBucketNotification,
        ("PUT", "notification") => Action::PutBucketNotification,
        ("GET", "object-lock") => Action::GetBucketObjectLockConfiguration,
        ("PUT", "object-lock") => Action::PutBucketObjectLockConfiguration,
        ("GET", "ownershipControls") => Action::GetBucketOwnershipControls,
        ("PUT" | "DELETE", "ownershipControls") => Action::PutBucketOwnershipControls,
        ("GET", "policy") => Action::GetBucketPolicy,
        ("PUT", "policy") => Action::PutBucketPolicy,
        ("DELETE", "policy") => Action::DeleteBucketPolicy,
        ("GET", "policyStatus") => Action::GetBucketPolicyStatus,
        ("GET", "publicAccessBlock") => Action::GetBucketPublicAccessBlock,
        ("PUT" | "DELETE", "publicAccessBlock") => Action::PutBucketPublicAccessBlock,
        ("GET", "quota" | "usage") => Action::GetBucketQuota,
        ("PUT" | "DELETE", "quota") => Action::PutBucketQuota,
        ("GET", "tagging") => Action::GetBucketTagging,
        ("PUT" | "DELETE", "tagging") => Action::PutBucketTagging,
        ("GET", "uploads") => Action::ListBucketMultipartUploads,
        ("GET", "versioning") => Action::GetBucketVersioning,
        ("PUT", "versioning") => Action::PutBucketVersioning,
        ("GET", "versions") => Action::ListBucketVersions,
        _ => return None,
    })
}

async fn on_bucket(call: &Call, operation: Operation<'_>, source: &mut Source) -> Result<Response> {
    let name = &call.request.bucket;
    let found = call.store().buckets().find(name).await?;
    match operation {
        ("PUT", "") => return buckets::create(call, found.as_deref(), source).await,
        ("POST", "delete") => delete::check_any_allowed(call, found.as_deref())?,
        // Tools check that a bucket exists before they write into it.
        ("HEAD", "") => call.authorize_by(Right::Any, found.as_deref(), Action::ListBucket, name)?,
        _ => {
            let action = bucket_action(operation).ok_or_else(|| not_allowed(call, operation))?;
            call.authorize(found.as_deref(), action, name)?;
        }
    }
    let bucket = &*found.ok_or_else(|| Bucket::missing(name))?;
    let deleted = |()| Response::no_content();
    match operation {
        ("HEAD", "") => Ok(buckets::head(call, bucket)),
        ("DELETE", "") => buckets::delete(call, bucket).await,
        ("GET", "") => list::objects(call, bucket).await,
        ("GET", "versions") => list::versions(call, bucket).await,
        ("GET", "uploads") => list::uploads(call, bucket).await,
        ("GET", "events") => listen::start(call, bucket).boxed_local().await,
        ("POST", "delete") => delete::many(call, &call.read_xml(source).await?).await,
        ("GET", "location") => Ok(buckets::location(call, bucket)),
        ("GET", "versioning") => Ok(buckets::versioning(bucket)),
        ("PUT", "versioning") => buckets::set_versioning(call, &call.read_xml(source).await?).await,
        ("GET", "tagging") => tagging::of_bucket(bucket),
        ("PUT", "tagging") => tagging::set_on_bucket(call, &call.read_xml(source).await?).await,
        ("DELETE", "tagging") => call.configure(|bucket| bucket.tags.clear()).await.map(deleted),
        ("GET", "cors") => cors::get(bucket),
        ("PUT", "cors") => cors::set(call, call.read_xml(source).await?).await,
        ("DELETE", "cors") => call.configure(|bucket| bucket.cors = None).await.map(deleted),
        ("GET", "lifecycle") => lifecycle::get(bucket),
        ("PUT", "lifecycle") => lifecycle::set(call, call.read_xml(source).await?).await,
        ("DELETE", "lifecycle") => call.configure(|bucket| bucket.lifecycle = None).await.map(deleted),
        ("GET", "notification") => Ok(notification::get(bucket)),
        ("PUT", "notification") => notification::set(call, bucket, &call.read_xml(source).await?).await,
        ("GET", "object-lock") => lock::configuration(bucket),
        ("PUT", "object-lock") => lock::configure(call, &call.read_xml(source).await?).await,
        ("GET", "acl") => Ok(acl::describe(bucket, bucket.access.acl)),
        ("PUT", "acl") => acl::set_on_bucket(call, bucket, source).await,
        ("GET", "policy") => policy::get(bucket),
        ("PUT", "policy") => policy::set(call, bucket, source).await,
        ("DELETE", "policy") => policy::replace(call, None).await.map(deleted),
        ("GET", "policyStatus") => policy::status(bucket),
        ("GET", "publicAccessBlock") => public_access::block(bucket),
        ("PUT", "publicAccessBlock") => public_access::set_block(call, Some(source)).await,
        ("DELETE", "publicAccessBlock") => public_access::set_block(call, None).await,
        ("GET", "ownershipControls") => public_access::ownership(bucket),
        ("PUT", "ownershipControls") => public_access::set_ownership(call, &call.read_xml(source).await?).await,
        ("DELETE", "ownershipControls") => public_access::delete_ownership(call).await.map(deleted),
        ("GET", "quota") => quota::get(call, bucket).await,
        ("PUT", "quota") => quota::set(call, &call.read_xml(source).await?).await,
        ("DELETE", "quota") => call.store().quotas().set(name, None).await.map(|_| Response::no_content()),
        ("GET", "usage") => quota::measure(call, bucket).await,
        ("GET", "encryption") => {
            Err(Code::ServerSideEncryptionConfigurationNotFoundError.because("Star does not encrypt stored data"))
        }
        ("PUT", "encryption") => Err(S3Error::unsupported("server-side encryption")),
        ("DELETE", "encryption") => Ok(Response::no_content()),
        _ => Err(not_allowed(call, operation)),
    }
}

fn object_action(operation: Operation<'_>) -> Option<Action> {
    Some(match operation {
        ("GET" | "HEAD", "") | ("GET", "attributes") => Action::GetObject,
        ("PUT", "") | ("POST", "uploads") | ("PUT" | "POST", "uploadId") => Action::PutObject,
        ("DELETE", "") => Action::DeleteObject,
        ("GET", "acl") => Action::GetObjectAcl,
        ("PUT", "acl") => Action::PutObjectAcl,
        ("GET", "legal-hold") => Action::GetObjectLegalHold,
        ("PUT", "legal-hold") => Action::PutObjectLegalHold,
        ("GET", "retention") => Action::GetObjectRetention,
        ("PUT", "retention") => Action::PutObjectRetention,
        ("GET", "tagging") => Action::GetObjectTagging,
        ("PUT", "tagging") => Action::PutObjectTagging,
        ("DELETE", "tagging") => Action::DeleteObjectTagging,
        ("GET", "uploadId") => Action::ListMultipartUploadParts,
        ("DELETE", "uploadId") => Action::AbortMultipartUpload,
        _ => return None,
    })
}

async fn on_object(call: &Rc<Call>, operation: Operation<'_>, source: &mut Source) -> Result<Response> {
    let request = &call.request;
    let action = object_action(operation).ok_or_else(|| not_allowed(call, operation))?;
    let target = &call.target_version(action, &request.bucket, &request.key, request.parameter("versionId")).await?;
    if let Some(id) = request.parameter("uploadId") {
        call.authorize_upload(target, action, id)?;
    }
    let is_copy = request.header(copy::SOURCE).is_some();
    let work: LocalBoxFuture<'_, Result<Response>> = match operation {
        ("GET" | "HEAD", "") => get::object(call, target).boxed_local(),
        ("PUT", "") if is_copy => copy::object(call, target).boxed_local(),
        ("PUT", "") => put::object(call, target, source).boxed_local(),
        ("DELETE", "") => delete::object(call, target).boxed_local(),
        ("POST", "uploads") => multipart::create(call, target).boxed_local(),
        ("PUT", "uploadId") if is_copy => copy::part(call, target).boxed_local(),
        ("PUT", "uploadId") => multipart::put_part(call, target, source).boxed_local(),
        ("GET", "uploadId") => multipart::list_parts(call, target).boxed_local(),
        ("POST", "uploadId") => multipart::complete_upload(call, target, source).boxed_local(),
        ("DELETE", "uploadId") => multipart::abort(call, target).boxed_local(),
        ("GET", "attributes") => get::attributes(call, target).boxed_local(),
        ("GET", "tagging") => tagging::of_object(call, target).boxed_local(),
        ("PUT", "tagging") => tagging::set_on_object(call, target, Some(source)).boxed_local(),
        ("DELETE", "tagging") => tagging::set_on_object(call, target, None).boxed_local(),
        ("GET", "retention") => lock::retention(call, target).boxed_local(),
        ("PUT", "retention") => lock::set_retention(call, target, source).boxed_local(),
        ("GET", "legal-hold") => lock::legal_hold(call, target).boxed_local(),
        ("PUT", "legal-hold") => lock::set_legal_hold(call, target, source).boxed_local(),
        ("GET", "acl") => acl::of_object(call, target).boxed_local(),
        ("PUT", "acl") => acl::set_on_object(call, target, source).boxed_local(),
        _ => return Err(not_allowed(call, operation)),
    };
    work.await
}
