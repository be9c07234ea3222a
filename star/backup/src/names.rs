//! Names keys in messages.

use star_core::object::SYSTEM_PREFIX;
use star_s3::restore::{Role, classify};

/// Returns a key in quotes. A record of the S3 gateway is named by its bucket and its object instead.
///
/// ```
/// assert_eq!(star_backup::describe("photos/cat"), "\"photos/cat\"");
/// ```
pub fn describe(key: &str) -> String {
    let Some(record) = key.strip_prefix(SYSTEM_PREFIX) else { return format!("{key:?}") };
    let info = classify(key);
    match (info.role, info.object, info.bucket) {
        (Role::Bucket, _, Some(bucket)) => format!("the settings of the bucket {bucket:?}"),
        (Role::Content, Some(object), _) => format!("the content of a version of {object:?}"),
        (Role::Versions, Some(object), _) => format!("a version record of {object:?}"),
        (_, Some(object), _) => format!("an S3 record of {object:?}"),
        _ => format!("the S3 record {record:?}"),
    }
}
