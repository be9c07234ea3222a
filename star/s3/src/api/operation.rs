//! The names of operations, for the logs and the metrics.

use super::{SUBRESOURCES, absent::Configuration, copy};
use crate::{
    http::{Request, query},
    server::metrics::OTHER,
};

/// Returns the name of a request's operation in Amazon's API, or [`OTHER`] for one that Star lacks.
pub(crate) fn name(request: &Request) -> &'static str {
    let method = request.method.as_str();
    if method == "OPTIONS" {
        return "Preflight";
    }
    if let Some(configuration) = Configuration::read_by(request) {
        return configuration.operation(request);
    }
    // Otherwise `DELETE /BUCKET?website` would be a `DeleteBucket`. STS has parameters of its own.
    if request.is_for_sts() || request.query.iter().any(|(name, _)| !query::is_supported(name)) {
        return OTHER;
    }
    let subresource = SUBRESOURCES.into_iter().find(|name| request.parameter(name).is_some()).unwrap_or_default();
    match (request.bucket.as_str(), request.key.as_str()) {
        ("", _) if (method, subresource) == ("GET", "") => "ListBuckets",
        ("", _) => OTHER,
        (_, "") => on_bucket(request, method, subresource),
        _ => on_object(request, method, subresource),
    }
}

fn on_bucket(request: &Request, method: &str, subresource: &str) -> &'static str {
    match (method, subresource) {
        ("GET", "") if request.parameter("list-type") == Some("2") => "ListObjectsV2",
        ("GET", "") => "ListObjects",
        ("HEAD", "") => "HeadBucket",
        ("PUT", "") => "CreateBucket",
        ("DELETE", "") => "DeleteBucket",
        ("POST", "") => "PostObject",
        ("POST", "delete") => "DeleteObjects",
        ("GET", "acl") => "GetBucketAcl",
        ("PUT", "acl") => "PutBucketAcl",
        ("GET", "cors") => "GetBucketCors",
        ("PUT", "cors") => "PutBucketCors",
        ("DELETE", "cors") => "DeleteBucketCors",
        ("GET", "encryption") => "GetBucketEncryption",
        ("PUT", "encryption") => "PutBucketEncryption",
        ("DELETE", "encryption") => "DeleteBucketEncryption",
        ("GET", "events") => "ListenBucketNotification",
        ("GET", "lifecycle") => "GetBucketLifecycleConfiguration",
        ("PUT", "lifecycle") => "PutBucketLifecycleConfiguration",
        ("DELETE", "lifecycle") => "DeleteBucketLifecycle",
        ("GET", "location") => "GetBucketLocation",
        ("GET", "notification") => "GetBucketNotificationConfiguration",
        ("PUT", "notification") => "PutBucketNotificationConfiguration",
        ("GET", "object-lock") => "GetObjectLockConfiguration",
        ("PUT", "object-lock") => "PutObjectLockConfiguration",
        ("GET", "ownershipControls") => "GetBucketOwnershipControls",
        ("PUT", "ownershipControls") => "PutBucketOwnershipControls",
        ("DELETE", "ownershipControls") => "DeleteBucketOwnershipControls",
        ("GET", "policy") => "GetBucketPolicy",
        ("PUT", "policy") => "PutBucketPolicy",
        ("DELETE", "policy") => "DeleteBucketPolicy",
        ("GET", "policyStatus") => "GetBucketPolicyStatus",
        ("GET", "publicAccessBlock") => "GetPublicAccessBlock",
        ("PUT", "publicAccessBlock") => "PutPublicAccessBlock",
        ("DELETE", "publicAccessBlock") => "DeletePublicAccessBlock",
        ("GET", "quota") => "GetBucketQuota",
        ("PUT", "quota") => "PutBucketQuota",
        ("DELETE", "quota") => "DeleteBucketQuota",
        ("GET", "tagging") => "GetBucketTagging",
        ("PUT", "tagging") => "PutBucketTagging",
        ("DELETE", "tagging") => "DeleteBucketTagging",
        ("GET", "uploads") => "ListMultipartUploads",
        ("GET", "usage") => "GetBucketUsage",
        ("GET", "versioning") => "GetBucketVersioning",
        ("PUT", "versioning") => "PutBucketVersioning",
        ("GET", "versions") => "ListObjectVersions",
        _ => OTHER,
    }
}

fn on_object(request: &Request, method: &str, subresource: &str) -> &'static str {
    let is_copy = || request.header(copy::SOURCE).is_some();
    match (method, subresource) {
        ("GET", "") => "GetObject",
        ("HEAD", "") => "HeadObject",
        ("PUT", "") if is_copy() => "CopyObject",
        ("PUT", "") => "PutObject",
        ("DELETE", "") => "DeleteObject",
        ("POST", "uploads") => "CreateMultipartUpload",
        ("PUT", "uploadId") if is_copy() => "UploadPartCopy",
        ("PUT", "uploadId") => "UploadPart",
        ("GET", "uploadId") => "ListParts",
        ("POST", "uploadId") => "CompleteMultipartUpload",
        ("DELETE", "uploadId") => "AbortMultipartUpload",
        ("GET", "acl") => "GetObjectAcl",
        ("PUT", "acl") => "PutObjectAcl",
        ("GET", "attributes") => "GetObjectAttributes",
        ("GET", "legal-hold") => "GetObjectLegalHold",
        ("PUT", "legal-hold") => "PutObjectLegalHold",
        ("GET", "retention") => "GetObjectRetention",
        ("PUT", "retention") => "PutObjectRetention",
        ("GET", "tagging") => "GetObjectTagging",
        ("PUT", "tagging") => "PutObjectTagging",
        ("DELETE", "tagging") => "DeleteObjectTagging",
        _ => OTHER,
    }
}
