//! The elements that the XML document of each operation may have. Ignoring a misspelled filter could delete the wrong objects.

use crate::{
    error::{Result, S3Error, ensure},
    http::xml::Element,
};

/// The elements of features that Star lacks, which get `NotImplemented` in place of `MalformedXML`.
const UNSUPPORTED: [&str; 11] = [
    "Bucket",
    "CloudFunctionConfiguration",
    "DefaultEventHold",
    "EmailAddress",
    "EventBridgeConfiguration",
    "EventHold",
    "EventHoldDuration",
    "Location",
    "NoncurrentVersionTransition",
    "TopicConfiguration",
    "Transition",
];

/// Returns the children that an element may have, separated by spaces. A `*` marks one that may be repeated.
///
/// `parent` is empty for the root, whose name differs between clients.
fn children(operation: &str, parent: &str) -> &'static str {
    match (operation, parent) {
        ("CreateBucket", "") => "LocationConstraint Tags",
        ("PutBucketTagging" | "PutObjectTagging", "") => "TagSet",
        (_, "Tags" | "TagSet") => "Tag*",
        (_, "Tag") => "Key Value",

        ("DeleteObjects", "") => "Object* Quiet",
        (_, "Object") => "Key VersionId ETag LastModifiedTime Size",

        ("CompleteMultipartUpload", "") => "Part*",
        // Clients repeat the time and the size from `ListParts`. The entity tag implies the size.
        (_, "Part") => {
            "PartNumber ETag ChecksumCRC32 ChecksumCRC32C ChecksumCRC64NVME ChecksumSHA1 ChecksumSHA256 ChecksumSHA512 \
             LastModified Size"
        }

        ("PutBucketAcl" | "PutObjectAcl", "") => "AccessControlList Owner",
        (_, "AccessControlList") => "Grant*",
        (_, "Grant") => "Grantee Permission",
        (_, "Grantee") => "DisplayName ID Type URI",
        (_, "Owner") => "DisplayName ID",

        ("PutBucketCors", "") => "CORSRule*",
        (_, "CORSRule") => "AllowedHeader* AllowedMethod* AllowedOrigin* ExposeHeader* ID MaxAgeSeconds",

        ("PutBucketNotificationConfiguration", "") => "QueueConfiguration*",
        (_, "QueueConfiguration") => "Id Queue Event* Filter",
        ("PutBucketNotificationConfiguration", "Filter") => "S3Key",
        (_, "S3Key") => "FilterRule*",
        (_, "FilterRule") => "Name Value",

        ("PutBucketLifecycleConfiguration", "") => "Rule*",
        ("PutBucketLifecycleConfiguration", "Rule") => {
            "ID Status Prefix Filter Expiration NoncurrentVersionExpiration AbortIncompleteMultipartUpload"
        }
        (_, "Filter") => "Prefix Tag* ObjectSizeGreaterThan ObjectSizeLessThan And",
        (_, "And") => "Prefix Tag* ObjectSizeGreaterThan ObjectSizeLessThan",
        (_, "Expiration") => "Days Date ExpiredObjectDeleteMarker",
        (_, "NoncurrentVersionExpiration") => "NoncurrentDays NewerNoncurrentVersions",
        (_, "AbortIncompleteMultipartUpload") => "DaysAfterInitiation",

        ("PutObjectLockConfiguration", "") => "ObjectLockEnabled Rule",
        ("PutObjectLockConfiguration", "Rule") => "DefaultRetention",
        (_, "DefaultRetention") => "Mode Days Years",
        ("PutObjectRetention", "") => "Mode RetainUntilDate",
        ("PutObjectLegalHold", "") => "Status",

        ("PutBucketOwnershipControls", "") => "Rule",
        ("PutBucketOwnershipControls", "Rule") => "ObjectOwnership",
        ("PutPublicAccessBlock", "") => "BlockPublicAcls IgnorePublicAcls BlockPublicPolicy RestrictPublicBuckets",
        // The SDKs of MinIO for Java and Python use the second spelling.
        ("PutBucketVersioning", "") => "Status MfaDelete MFADelete",
        // A client may send back the response to a GET, with its usage.
        ("PutBucketQuota", "") => "Bytes Objects Usage",
        (_, "Usage") => "Bytes Objects",
        _ => "",
    }
}

/// Refuses a document with an element that the operation would not apply.
pub(super) fn check(operation: &str, root: &Element) -> Result<()> {
    check_children(operation, root, children(operation, ""))
}

fn check_children(operation: &str, parent: &Element, allowed: &str) -> Result<()> {
    ensure!(allowed.is_empty() || parent.text.trim().is_empty(), MalformedXML, "{} must not contain text", parent.name);
    for (index, child) in parent.children.iter().enumerate() {
        let name = &*child.name;
        let is_mfa_delete = name.eq_ignore_ascii_case("MfaDelete") && !["", "Disabled"].contains(&child.text.trim());
        if UNSUPPORTED.contains(&name) || is_mfa_delete {
            return Err(S3Error::unsupported(format_args!("the element {name} in {operation}")));
        }
        let entry = allowed.split(' ').find(|entry| entry.trim_end_matches('*') == name);
        ensure!(entry.is_some(), MalformedXML, "{} cannot contain {name}", parent.name);
        let is_repeated = entry == Some(name) && parent.children[..index].iter().any(|other| other.name == name);
        ensure!(!is_repeated, MalformedXML, "{} contains {name} twice", parent.name);
        check_children(operation, child, children(operation, name))?;
    }
    Ok(())
}
