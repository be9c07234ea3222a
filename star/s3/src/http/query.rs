//! Selects the query parameters that have a meaning. Reads may carry others, such as a web page's cache busters.

use hyper::Method;

use super::text::{into_text, query_pairs};
use crate::{
    api::SUBRESOURCES,
    error::{Result, S3Error},
    store::STORED_HEADERS,
};

/// The parameters of supported operations, beside the subresources and those that begin with `x-` or `response-`.
const PARAMETERS: &[&str] = &[
    "AWSAccessKeyId",
    "Expires",
    "Signature",
    "bucket-region",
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
];

/// Returns whether a parameter is one of the headers that SDKs repeat in presigned URLs.
pub(crate) fn is_repeated_header(name: &str) -> bool {
    ["cache-control", "content-md5", "content-type"].iter().any(|header| name.eq_ignore_ascii_case(header))
}

/// Returns whether a supported operation has this parameter.
pub(crate) fn is_supported(name: &str) -> bool {
    PARAMETERS.contains(&name)
        || SUBRESOURCES.contains(&name)
        || is_repeated_header(name)
        || ["x-", "X-", "response-"].iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the parameters that a request must not ignore, sorted by name. Those of operations that Star lacks are among them.
pub(super) fn parse(text: &str, method: &Method, is_on_object: bool) -> Result<Vec<(String, String)>> {
    let pairs: Vec<_> = query_pairs(text).collect();
    let has = |name: &str| pairs.iter().any(|(found, _)| found[..] == *name.as_bytes());
    let read = ObjectRead {
        has_v2_signature: has("AWSAccessKeyId") && has("Signature"),
        has_v4_credential: has("X-Amz-Credential"),
        has_upload_id: has("uploadId"),
    };
    let is_listen = !is_on_object && method == Method::GET && has("events");
    let mut query = Vec::new();
    for (name, value) in pairs {
        let shown = String::from_utf8_lossy(&name);
        // The listen call reads these from the URL, because it repeats the first.
        if is_listen && ["events", "ping", "suffix"].contains(&&*shown) {
            query.push(("events".to_owned(), String::new()));
            continue;
        }
        let has_value = !value.is_empty();
        let has_meaning =
            if is_on_object { read.depends_on(&shown, has_value) } else { bucket_read_depends_on(&shown, has_value) };
        if has_meaning || !method.is_safe() {
            query.push((into_text(name)?, into_text(value)?));
        }
    }

    // A signature does not cover the order of parameters, so the order must not matter.
    query.sort();
    query.dedup();
    match query.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        Some(pair) => Err(S3Error::unsupported(format_args!("operations that repeat the parameter {:?}", pair[0].0))),
        None => Ok(query),
    }
}

/// Returns whether a parameter has a meaning for a read of a bucket, or of the list of buckets.
fn bucket_read_depends_on(name: &str, has_value: bool) -> bool {
    // Amazon keeps adding operations on buckets, and selects each by a parameter without a value. This one of MinIO's has one.
    !has_value
        || is_supported(name)
        || name == "replication-metrics"
        || PARAMETERS.iter().any(|known| known.starts_with(char::is_lowercase) && is_spelling_of(name, known))
}

/// Returns whether two names differ only in case and separators. Such a parameter is no cache buster, so it is refused.
fn is_spelling_of(name: &str, known: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(|byte| !b"-_".contains(byte)).map(|byte| byte.to_ascii_lowercase())
    }
    letters(name).eq(letters(known))
}

/// The parameters of an object's read that give others a meaning.
struct ObjectRead {
    has_v2_signature: bool,
    has_v4_credential: bool,
    has_upload_id: bool,
}

impl ObjectRead {
    fn depends_on(&self, name: &str, has_value: bool) -> bool {
        const SUPPORTED: [&str; 6] = ["acl", "attributes", "legal-hold", "retention", "tagging", "uploadId"];
        // Star lacks these. MinIO's `lambdaArn` asks for a transformed object, such as a redacted one.
        const UNSUPPORTED: [&str; 2] = ["lambdaArn", "torrent"];
        match name {
            // Star lacks these too. With a value, they are ordinary words in a link.
            "annotation" | "renameObject" | "restore" | "select" => !has_value,
            "max-parts" | "part" | "part-number-marker" => self.has_upload_id,
            "AWSAccessKeyId" | "Expires" | "Signature" => self.has_v2_signature,
            "X-Amz-Signature" => self.has_v4_credential,
            _ if let Some(header) = name.strip_prefix("response-") => {
                header == "content-type" || STORED_HEADERS.contains(&header)
            }
            _ => {
                let is_amazon_header = name.get(..6).is_some_and(|start| start.eq_ignore_ascii_case("x-amz-"));
                let selects_bytes = ["partNumber", "versionId"].iter().any(|known| is_spelling_of(name, known));
                is_amazon_header || selects_bytes || SUPPORTED.contains(&name) || UNSUPPORTED.contains(&name)
            }
        }
    }
}
