//! Finds a request's operation, and checks the right that it needs.

use std::rc::Rc;

use futures_util::{FutureExt, future::LocalBoxFuture};

use super::{
    Call, acl, attributes, buckets, call::Right, complete, copy, cors, delete, get, lifecycle, list, lock, multipart,
    put, tagging, unsupported,
};
use crate::{
    body::Source,
    error::{Code, Result, S3Error, ensure},
    http::Response,
    store::check_bucket_name,
};

/// The query parameters that select an operation.
pub(crate) const SUBRESOURCES: [&str; 16] = [
    "acl",
    "attributes",
    "cors",
    "delete",
    "encryption",
    "legal-hold",
    "lifecycle",
    "location",
    "object-lock",
    "policy",
    "retention",
    "tagging",
    "uploadId",
    "uploads",
    "versioning",
    "versions",
];

type Operation<'a> = LocalBoxFuture<'a, Result<Response>>;

pub(super) async fn route(call: &Rc<Call>, source: &mut Source) -> Result<Response> {
    let request = &call.request;
    unsupported::check(request)?;
    let mut named = SUBRESOURCES.into_iter().filter(|name| request.parameter(name).is_some());
    let operation = (request.method.as_str(), named.next().unwrap_or_default());
    ensure!(named.next().is_none(), InvalidArgument, "the query names more than one operation");
    match (request.bucket.as_str(), request.key.as_str()) {
        ("", _) if operation == ("GET", "") => buckets::list(call).boxed_local().await,
        ("", _) => Err(not_allowed(operation)),
        (_, "") => on_bucket(call, operation, source).boxed_local().await,
        _ => on_object(call, operation, source).await,
    }
}

fn not_allowed((method, subresource): (&str, &str)) -> S3Error {
    Code::MethodNotAllowed.because(format!("this resource has no operation {method} {subresource}").trim_end())
}

async fn on_bucket(call: &Call, operation: (&str, &str), source: &mut Source) -> Result<Response> {
    let name = &call.request.bucket;
    check_bucket_name(name)?;
    let right = match operation {
        // These check each key, or reveal no key.
        ("GET" | "HEAD" | "PUT", "")
        | ("POST", "delete")
        | ("GET", "location" | "object-lock" | "uploads" | "versioning" | "versions") => Right::List,
        ("GET", _) => Right::Read,
        _ => Right::Write,
    };
    call.require(right, &format!("{name}/"))?;
    if operation == ("PUT", "") {
        return buckets::create(call, source).await;
    }
    let bucket = &call.store().bucket(name).await?;
    let deleted = |()| Response::no_content();
    match operation {
        ("HEAD", "") => Ok(buckets::head(call, bucket)),
        ("DELETE", "") => call.store().delete_bucket(name).await.map(deleted),
        ("GET", "") => list::objects(call, bucket).await,
        ("GET", "versions") => list::versions(call, bucket).await,
        ("GET", "uploads") => list::uploads(call, bucket).await,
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
        ("GET", "object-lock") => lock::configuration(bucket),
        ("PUT", "object-lock") => lock::configure(call, &call.read_xml(source).await?).await,
        ("GET", "acl") => Ok(acl::get()),
        ("PUT", "acl") => acl::set(&call.read_xml(source).await?),
        ("GET", "policy") => Err(Code::NoSuchBucketPolicy.because("Star has no bucket policies")),
        ("PUT", "policy") => Err(S3Error::unsupported("bucket policies. Give a key its rights with `star keys add`")),
        ("GET", "encryption") => {
            Err(Code::ServerSideEncryptionConfigurationNotFoundError.because("Star does not encrypt stored data"))
        }
        ("PUT", "encryption") => Err(S3Error::unsupported("server-side encryption")),
        ("DELETE", "policy" | "encryption") => Ok(Response::no_content()),
        _ => Err(not_allowed(operation)),
    }
}

async fn on_object(call: &Rc<Call>, operation: (&str, &str), source: &mut Source) -> Result<Response> {
    let request = &call.request;
    let right = if matches!(operation.0, "GET" | "HEAD") { Right::Read } else { Right::Write };
    let target = &call.target(right, &request.bucket, &request.key).await?;
    let is_copy = request.header(copy::SOURCE).is_some();
    let is_part = operation == ("PUT", "uploadId") || right == Right::Read;
    ensure!(is_part || request.parameter("partNumber").is_none(), InvalidArgument, "partNumber needs an uploadId");
    let operation: Operation<'_> = match operation {
        ("GET" | "HEAD", "") => get::object(call, target).boxed_local(),
        ("PUT", "") if is_copy => copy::object(call, target).boxed_local(),
        ("PUT", "") => put::object(call, target, source).boxed_local(),
        ("DELETE", "") => delete::object(call, target).boxed_local(),
        ("POST", "uploads") => multipart::create(call, target).boxed_local(),
        ("PUT", "uploadId") if is_copy => copy::part(call, target).boxed_local(),
        ("PUT", "uploadId") => multipart::put_part(call, target, source).boxed_local(),
        ("GET", "uploadId") => multipart::list_parts(call, target).boxed_local(),
        ("POST", "uploadId") => complete::upload(call, target, source).boxed_local(),
        ("DELETE", "uploadId") => multipart::abort(call, target).boxed_local(),
        ("GET", "attributes") => attributes::get(call, target).boxed_local(),
        ("GET", "tagging") => tagging::of_object(call, target).boxed_local(),
        ("PUT", "tagging") => tagging::set_on_object(call, target, Some(source)).boxed_local(),
        ("DELETE", "tagging") => tagging::set_on_object(call, target, None).boxed_local(),
        ("GET", "retention") => lock::retention(call, target).boxed_local(),
        ("PUT", "retention") => lock::set_retention(call, target, source).boxed_local(),
        ("GET", "legal-hold") => lock::legal_hold(call, target).boxed_local(),
        ("PUT", "legal-hold") => lock::set_legal_hold(call, target, source).boxed_local(),
        ("GET", "acl") => async { call.find(target).await.map(|_| acl::get()) }.boxed_local(),
        ("PUT", "acl") => async { call.find(target).await.and(acl::set(&call.read_xml(source).await?)) }.boxed_local(),
        _ => return Err(not_allowed(operation)),
    };
    operation.await
}
