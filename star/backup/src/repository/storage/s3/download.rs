//! Reads a range of an object.

use std::ops::Range;

use bytes::Bytes;
use star_s3::remote::{Client, Request, RequestError, Response, Retries, header};

/// Servers parse offsets as signed numbers.
const OFFSET_MAX: u64 = i64::MAX as u64 - 1;
/// The most memory that is reserved on a server's word.
const RESERVED_BYTES_MAX: u64 = 256 << 20;

/// Returns the part of an object that lies in `range`; `None` only if S3 itself says that there is no such object.
pub(super) async fn read(
    client: &Client,
    bucket: &str,
    key: &str,
    range: Range<u64>,
) -> Result<Option<Bytes>, RequestError> {
    let first = range.start.min(OFFSET_MAX);
    // HTTP has no empty range.
    let last = range.end.saturating_sub(1).clamp(first, OFFSET_MAX);
    let request = Request::object(bucket, key).header("range", format!("bytes={first}-{last}"));
    let mut retries = Retries::default();
    loop {
        let response = match client.send(&request).await {
            Err(error) if error.refusal() == (404, "NoSuchKey") => return Ok(None),
            Err(error) if error.refusal() == (416, "InvalidRange") => return Ok(Some(Bytes::new())),
            response => response?,
        };
        match receive(response, first..last + 1).await {
            Ok(_) if range.is_empty() => return Ok(Some(Bytes::new())),
            Ok(bytes) => return Ok(Some(bytes.into())),
            Err(error) => retries.wait(client, error).await?,
        }
    }
}

/// Returns the offsets in the object that the response contains, if they include all of `wanted` that exists.
fn offsets_of(response: &Response, wanted: &Range<u64>) -> Option<Range<u64>> {
    if response.status == 200 {
        // A server may ignore the range.
        return Some(0..header(&response.headers, "content-length").parse().ok()?);
    }
    let (offsets, size) = header(&response.headers, "content-range").strip_prefix("bytes ")?.split_once('/')?;
    let size: u64 = size.parse().ok()?;
    if size == 0 {
        return Some(0..0);
    }
    let (first, last) = offsets.split_once('-')?;
    let offsets = first.parse::<u64>().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
    (offsets.start <= wanted.start && offsets.end >= wanted.end.min(size)).then_some(offsets)
}

/// Fails rather than returning other or fewer bytes, which would count as damage of the repository.
async fn receive(mut response: Response, wanted: Range<u64>) -> Result<Vec<u8>, RequestError> {
    let has_etag = !header(&response.headers, "etag").is_empty();
    let Some(sent) = offsets_of(&response, &wanted).filter(|_| has_etag) else {
        return Err(RequestError::Invalid("it lacks an ETag, a length or the requested range".to_owned()));
    };
    let length = wanted.end.min(sent.end).saturating_sub(wanted.start);
    let mut bytes = Vec::with_capacity(length.min(RESERVED_BYTES_MAX) as usize);
    let mut offset = sent.start;
    // Reading to the end keeps the connection usable.
    while offset <= wanted.end
        && let Some(piece) = response.next().await?
    {
        let within = |at: u64| at.saturating_sub(offset).min(piece.len() as u64) as usize;
        bytes.extend_from_slice(&piece[within(wanted.start)..within(wanted.end)]);
        offset += piece.len() as u64;
    }
    if bytes.len() as u64 != length {
        return Err(RequestError::Interrupted(format!("it sent {} of {length} bytes", bytes.len())));
    }
    Ok(bytes)
}
