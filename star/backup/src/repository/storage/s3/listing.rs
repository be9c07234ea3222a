//! Parses a page of `ListObjectsV2`. A doubtful page is an error, because a prune trusts a listing to be complete.

use chrono::DateTime;
use star_s3::remote::{Element, RequestError, decode_key, expect_root, is_true, parse_xml};
use xxhash_rust::xxh3::xxh3_64;

use crate::repository::storage::FileInfo;

pub(super) struct Page {
    pub(super) files: Vec<FileInfo>,
    /// The token of the next page.
    pub(super) next: Option<String>,
}

fn invalid(why: &str) -> RequestError {
    RequestError::Invalid(format!("a listing {why}"))
}

fn parse_row(page: &Element, row: &Element, root: &str, prefix: &str) -> Result<FileInfo, RequestError> {
    let required = |name| row.text_of(name).ok_or_else(|| invalid(&format!("lacks {name}")));
    let key = decode_key(page, required("Key")?)?;
    let name = key.strip_prefix(root).filter(|name| name.starts_with(prefix));
    let name = name.ok_or_else(|| invalid("has a key outside its prefix"))?.to_owned();
    let size: u64 = required("Size")?.parse().map_err(|_| invalid("has an invalid size"))?;
    let time = DateTime::parse_from_rfc3339(required("LastModified")?).map_err(|_| invalid("has an invalid time"))?;
    let modified_ms = time.timestamp_millis().max(0) as u64;
    let etag = row.text_of("ETag").unwrap_or_default();
    Ok(FileInfo { name, size, modified_ms, stamp: xxh3_64(format!("{modified_ms} {size} {etag}").as_bytes()) })
}

impl Page {
    /// Parses the response to a request with `token`, for the names that start with `prefix` below the key prefix `root`.
    pub(super) fn parse(body: &[u8], root: &str, prefix: &str, token: Option<&str>) -> Result<Self, RequestError> {
        let page = expect_root(parse_xml(body)?, &["ListBucketResult"])?;
        if page.all("CommonPrefixes").any(|common| common.child("Prefix").is_some()) {
            return Err(invalid("has common prefixes instead of their keys"));
        }
        let rows = page.all("Contents").map(|row| parse_row(&page, row, root, prefix));
        let mut files = rows.collect::<Result<Vec<_>, _>>()?;
        // Consoles create an empty object for a folder.
        files.retain(|file| file.size > 0 || !(file.name.is_empty() || file.name.ends_with('/')));
        let next = page.text_of("NextContinuationToken").filter(|next| !next.is_empty());
        let is_truncated = is_true(&page, "IsTruncated") || page.child("IsTruncated").is_none() && next.is_some();
        if is_truncated && (next.is_none() || next == token) {
            return Err(invalid("is truncated, but names no further page"));
        }
        Ok(Self { files, next: next.filter(|_| is_truncated).map(str::to_owned) })
    }
}
