//! Pages through the objects or versions of a source's bucket.

use chrono::DateTime;
use percent_encoding::percent_decode_str;
use star_s3::import::{Element, Version};

use super::{Request, Result, Source, SourceError, expect_root, object::unquote};

pub(crate) const PAGE_ENTRIES: usize = 1000;

pub(crate) struct Listed {
    pub(crate) key: String,
    pub(crate) version: Version,
    pub(crate) is_latest: bool,
}

pub(crate) struct Listing<'a> {
    first: Request<'a>,
    is_versioned: bool,
    next: Option<Request<'a>>,
}

fn invalid(why: &str) -> SourceError {
    SourceError::Invalid(format!("a listing {why}"))
}

/// Decodes a key, if the server has encoded it.
fn decode(page: &Element, text: &str) -> Result<String> {
    if page.text_of("EncodingType") != Some("url") {
        return Ok(text.to_owned());
    }
    let bytes = percent_decode_str(&text.replace('+', " ")).collect();
    String::from_utf8(bytes).map_err(|_| invalid("has a key that is not UTF-8"))
}

fn parse_row(page: &Element, row: &Element) -> Result<Listed> {
    let required = |name| row.text_of(name).ok_or_else(|| invalid(&format!("lacks {name}")));
    let time = DateTime::parse_from_rfc3339(required("LastModified")?).map_err(|_| invalid("has an invalid time"))?;
    let mut version = Version::default();
    row.text_of("VersionId").filter(|id| !id.is_empty()).unwrap_or("null").clone_into(&mut version.id);
    version.modified_ms = time.timestamp_millis().max(0) as u64;
    version.is_marker = row.name == "DeleteMarker";
    if !version.is_marker {
        unquote(row.text_of("ETag").unwrap_or_default()).clone_into(&mut version.etag);
        version.size = required("Size")?.parse().map_err(|_| invalid("has an invalid size"))?;
    }
    // The gateway sends both in headers.
    let is_valid = |text: &str| text.len() <= 1024 && text.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid(&version.id) || !is_valid(&version.etag) {
        return Err(invalid("has a version id or an ETag that no header can have"));
    }
    Ok(Listed { key: decode(page, required("Key")?)?, version, is_latest: row.text_of("IsLatest") == Some("true") })
}

/// Sorts a page by key. Some servers list all its versions before its markers, and only then do times decide a key's order.
fn sort(rows: &mut [Listed]) {
    let is_misplaced = |pair: &[Listed]| (pair[0].key == pair[1].key) == pair[1].is_latest;
    let is_split = rows.iter().any(|row| row.is_latest) && rows.windows(2).any(is_misplaced);
    let newness = |row: &Listed| is_split.then_some((row.is_latest, row.version.modified_ms));
    rows.sort_by(|first, second| first.key.cmp(&second.key).then_with(|| newness(second).cmp(&newness(first))));
}

impl<'a> Listing<'a> {
    /// Lists versions if the bucket has any. Some servers cannot list them otherwise.
    pub(crate) fn new(bucket: &'a str, prefix: &str, is_versioned: bool) -> Self {
        let first = Request::get(bucket).parameter("encoding-type", "url").parameter("prefix", prefix);
        let first = if is_versioned { first.parameter("versions", "") } else { first.parameter("list-type", "2") };
        Self { next: Some(first.clone()), first, is_versioned }
    }

    /// Returns the object of one key, in a bucket without versioning.
    pub(crate) async fn current(source: &Source, bucket: &'a str, key: &str) -> Result<Option<Version>> {
        let mut listing = Self::new(bucket, key, false);
        listing.next = listing.next.map(|request| request.parameter("max-keys", "1"));
        let page = listing.next_page(source).await?.unwrap_or_default();
        Ok(page.into_iter().find(|listed| listed.key == key).map(|listed| listed.version))
    }

    /// Returns the next entries in the source's order, or `None` after the last page.
    pub(crate) async fn next_page(&mut self, source: &Source) -> Result<Option<Vec<Listed>>> {
        let Some(request) = self.next.take() else { return Ok(None) };
        let roots: &[&str] =
            if self.is_versioned { &["ListVersionsResult", "ListBucketVersionsResult"] } else { &["ListBucketResult"] };
        let page = expect_root(source.document(&request).await?, roots)?;
        let rows = page.children.iter().filter(|row| ["Contents", "Version", "DeleteMarker"].contains(&&*row.name));
        let mut rows = rows.map(|row| parse_row(&page, row)).collect::<Result<Vec<_>>>()?;
        if page.text_of("IsTruncated") == Some("true") {
            let next = self.continuation(&page, rows.last())?;
            if next.query == request.query {
                return Err(invalid("repeats its page"));
            }
            self.next = Some(next);
        }
        sort(&mut rows);
        Ok(Some(rows))
    }

    fn continuation(&self, page: &Element, last: Option<&Listed>) -> Result<Request<'a>> {
        let text = |name| page.text_of(name).filter(|text| !text.is_empty());
        let missing = || invalid("is truncated, but has no marker");
        let request = self.first.clone();
        if !self.is_versioned {
            return Ok(request.parameter("continuation-token", text("NextContinuationToken").ok_or_else(missing)?));
        }
        let request = request.parameter("key-marker", decode(page, text("NextKeyMarker").ok_or_else(missing)?)?);
        // Without an id, the rest of the key would be skipped.
        Ok(match text("NextVersionIdMarker").or(last.map(|last| last.version.id.as_str())) {
            Some(id) => request.parameter("version-id-marker", id),
            None => request,
        })
    }
}
