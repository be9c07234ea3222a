//! Refuses the features that Star lacks. Ignoring one would store data otherwise than asked, or run another operation.

use super::SUBRESOURCES;
use crate::{
    error::{Result, S3Error},
    http::Request,
};

/// The parameters of supported operations, beside those that begin with `x-` or `response-`.
const PARAMETERS: [&str; 27] = [
    "AWSAccessKeyId",
    "Expires",
    "Signature",
    "bucket-region",
    "content-md5",
    "content-type",
    "continuation-token",
    "delimiter",
    "encoding-type",
    "fetch-owner",
    "key-marker",
    "list-type",
    "marker",
    "max-buckets",
    "max-keys",
    "max-parts",
    "max-uploads",
    "part-number-marker",
    "partNumber",
    "prefix",
    "start-after",
    "upload-id-marker",
    "version-id-marker",
    "versionId",
    // The JavaScript SDK 2 repeats these headers in presigned URLs.
    "Cache-Control",
    "Content-MD5",
    "Content-Type",
];

pub(super) fn check(request: &Request) -> Result<()> {
    for (name, value) in &request.query {
        let is_known = PARAMETERS.contains(&name.as_str())
            || SUBRESOURCES.contains(&name.as_str())
            || ["x-", "X-", "response-"].iter().any(|prefix| name.starts_with(prefix));
        // An operation is selected by a parameter without a value. Reads may carry others, to bypass caches.
        if !is_known && (value.is_empty() || !request.method.is_safe()) {
            return Err(S3Error::unsupported(format_args!("the operation or parameter {name:?}")));
        }
    }
    for (name, rest) in request.header_names().filter_map(|name| Some((name, name.strip_prefix("x-amz-")?))) {
        let feature = match (rest, request.header(name).unwrap_or_default()) {
            (_, "") | ("storage-class", "STANDARD" | "REDUCED_REDUNDANCY") => continue,
            ("storage-class", _) => "storage classes other than STANDARD",
            ("website-redirect-location", _) => "website hosting",
            ("write-offset-bytes", _) => "appending to objects",
            ("mfa", _) => "MFA delete",
            _ if rest.starts_with("grant-") => "ACL grants. Use a bucket policy, or `star keys add`",
            _ if rest.trim_start_matches("copy-source-").starts_with("server-side-encryption") => {
                "server-side encryption"
            }
            _ => continue,
        };
        return Err(S3Error::unsupported(format_args!("{feature} ({name})")));
    }
    Ok(())
}
