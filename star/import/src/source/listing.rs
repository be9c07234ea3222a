//! Pages through the objects or versions of a source's bucket.

use std::{collections::BTreeSet, rc::Rc};

use chrono::DateTime;
use star_s3::{
    import::{Element, Version},
    remote::{decode_key, is_true},
};

use super::{
    NULL_ID, Request, Result, Source, SourceError, expect_root,
    object::{check_texts, unquote},
};

/// The most versions of one key that are held and ordered together.
pub(crate) const KEY_VERSIONS_MAX: usize = 20_000;

type Query = Vec<(&'static str, String)>;

pub(crate) struct Listed {
    pub(crate) key: String,
    pub(crate) version: Version,
    pub(crate) is_latest: bool,
    /// The request that has listed it. Empty if none has.
    pub(crate) page: Rc<Query>,
}

pub(crate) struct Listing<'a> {
    first: Request<'a>,
    is_versioned: bool,
    next: Option<Request<'a>>,
}

fn invalid(why: &str) -> SourceError {
    SourceError::Invalid(format!("a listing {why}"))
}

fn parse_row(page: &Element, row: &Element, query: &Rc<Query>) -> Result<Listed> {
    let required = |name| row.text_of(name).ok_or_else(|| invalid(&format!("lacks {name}")));
    let time = DateTime::parse_from_rfc3339(required("LastModified")?).map_err(|_| invalid("has an invalid time"))?;
    let mut version = Version::default();
    row.text_of("VersionId").filter(|id| !id.is_empty()).unwrap_or(NULL_ID).clone_into(&mut version.id);
    version.modified_ms = time.timestamp_millis().max(0) as u64;
    version.is_marker = row.name == "DeleteMarker";
    if !version.is_marker {
        unquote(row.text_of("ETag").unwrap_or_default()).clone_into(&mut version.etag);
        version.size = required("Size")?.parse().map_err(|_| invalid("has an invalid size"))?;
    }
    let key = decode_key(page, required("Key")?)?;
    Ok(Listed { key, version: check_texts(version)?, is_latest: is_true(row, "IsLatest"), page: Rc::clone(query) })
}

/// Restores the order of a page that has all its versions before its markers, or behind them. Only then do times decide a key's order.
fn merge_kinds(rows: &mut [Listed]) {
    // SeaweedFS calls each object `null` the latest.
    let claims = |row: &Listed| row.is_latest && (row.version.is_marker || row.version.id != NULL_ID);
    let mut borders = rows.windows(2).filter(|pair| pair[0].version.is_marker != pair[1].version.is_marker);
    let is_misplaced = |pair: &[Listed]| pair[0].key > pair[1].key || pair[0].key == pair[1].key && claims(&pair[1]);
    let is_split = borders.next().is_some_and(is_misplaced) && borders.next().is_none();
    let keys: BTreeSet<_> = rows.iter().map(|row| &row.key).collect();
    if is_split || rows.chunk_by(|first, second| first.key == second.key).count() > keys.len() {
        let newness = |row: &Listed| (claims(row), row.version.modified_ms);
        rows.sort_by(|first, second| first.key.cmp(&second.key).then_with(|| newness(second).cmp(&newness(first))));
    }
}

impl<'a> Listing<'a> {
    /// Lists versions if the bucket has any. Some servers cannot list them otherwise.
    pub(crate) fn new(bucket: &'a str, prefix: &str, is_versioned: bool) -> Self {
        let first = Request::get(bucket).parameter("encoding-type", "url").parameter("prefix", prefix);
        let first = if is_versioned { first.parameter("versions", "") } else { first.parameter("list-type", "2") };
        Self { next: Some(first.clone()), first, is_versioned }
    }

    /// Returns the versions of one key, in the source's order. It is empty if the source does not list them all.
    pub(crate) async fn of_key(source: &Source, bucket: &'a str, key: &str, is_versioned: bool) -> Result<Vec<Listed>> {
        let mut listing = Self::new(bucket, key, is_versioned);
        let page_size = if is_versioned { "1000" } else { "10" };
        listing.first = listing.first.parameter("delimiter", "/").parameter("max-keys", page_size);
        listing.next = Some(listing.first.clone());
        let mut found = Vec::new();
        while let Some(rows) = listing.next_page(source).await? {
            let later = rows.last().filter(|last| last.key.as_str() > key).map(|last| last.key.clone());
            found.extend(rows.into_iter().filter(|row| row.key == key));
            if found.len() > KEY_VERSIONS_MAX {
                return Err(invalid(&format!("of one key has more than {KEY_VERSIONS_MAX} versions")));
            }
            if let Some(later) = later {
                // SeaweedFS has the versions in a directory with this suffix, which the page has not reached.
                if is_versioned && source.is_seaweedfs() && listing.has_more() && later < format!("{key}.versions") {
                    found.clear();
                }
                break;
            }
        }
        Ok(found)
    }

    /// Repeats the request that has listed a row.
    pub(crate) async fn page_of(
        source: &Source,
        bucket: &'a str,
        row: &Listed,
        is_versioned: bool,
    ) -> Result<Vec<Listed>> {
        let mut request = Request { query: Vec::clone(&row.page), ..Request::get(bucket) };
        if !request.has("max-keys") {
            request = request.parameter("max-keys", "1000");
        }
        let mut listing = Self { next: Some(request), ..Self::new(bucket, "", is_versioned) };
        Ok(listing.next_page(source).await?.unwrap_or_default())
    }

    pub(crate) fn has_more(&self) -> bool {
        self.next.is_some()
    }

    /// Returns the next entries in the source's order, or `None` after the last page.
    pub(crate) async fn next_page(&mut self, source: &Source) -> Result<Option<Vec<Listed>>> {
        let Some(request) = self.next.take() else { return Ok(None) };
        let roots: &[&str] =
            if self.is_versioned { &["ListVersionsResult", "ListBucketVersionsResult"] } else { &["ListBucketResult"] };
        let page = expect_root(source.document(&request).await?, roots)?;
        let rows = page.children.iter().filter(|row| ["Contents", "Version", "DeleteMarker"].contains(&&*row.name));
        let query = Rc::new(request.query.clone());
        let mut rows = rows.map(|row| parse_row(&page, row, &query)).collect::<Result<Vec<_>>>()?;
        if !request.has("delimiter") && page.all("CommonPrefixes").any(|it| it.child("Prefix").is_some()) {
            return Err(invalid("without a delimiter has common prefixes instead of their keys"));
        }
        merge_kinds(&mut rows);
        let has_marker = |name| page.text_of(name).is_some_and(|text| !text.is_empty());
        let has_next = has_marker("NextContinuationToken") || has_marker("NextKeyMarker");
        if is_true(&page, "IsTruncated") || page.child("IsTruncated").is_none() && has_next {
            let next = self.continuation(&page, rows.last())?;
            if next.query == request.query {
                return Err(invalid("repeats its page"));
            }
            self.next = Some(next);
        }
        Ok(Some(rows))
    }

    fn continuation(&self, page: &Element, last: Option<&Listed>) -> Result<Request<'a>> {
        let text = |name| page.text_of(name).filter(|text| !text.is_empty());
        let missing = || invalid("is truncated, but has no marker");
        let request = self.first.clone();
        if !self.is_versioned {
            return Ok(request.parameter("continuation-token", text("NextContinuationToken").ok_or_else(missing)?));
        }
        let request = request.parameter("key-marker", decode_key(page, text("NextKeyMarker").ok_or_else(missing)?)?);
        // Without an id, the rest of the key would be skipped.
        Ok(match text("NextVersionIdMarker").or(last.map(|last| last.version.id.as_str())) {
            Some(id) => request.parameter("version-id-marker", id),
            None => request,
        })
    }
}
