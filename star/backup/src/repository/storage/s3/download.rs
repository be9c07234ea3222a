//! Reads a range of an object, and tells damage from an outage.
//!
//! Servers report damage with status 500 or 503, or by cutting the body, and an outage looks the same. So a part counts as lost
//! only if it fails again and again at one offset, while another file is readable between all those attempts.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use star_s3::remote::{Client, Request, RequestError, Response, Retries, header};

use super::Page;
use crate::repository::names::{KEYS, PACKS};

/// Servers parse offsets as signed numbers.
const OFFSET_MAX: u64 = i64::MAX as u64 - 1;
/// The most memory that is reserved on a server's word.
const RESERVED_BYTES_MAX: u64 = 256 << 20;
/// How many failures in a row prove damage, and how many do so in a file that is known to have some.
const FAILURES_FOR_DAMAGE: u32 = 8;
const FAILURES_FOR_MORE_DAMAGE: u32 = 2;
/// An outage may affect only packs. After this time they may all be lost, and a readable key file proves that the server works.
const OUTAGE_MAX: Duration = Duration::from_secs(330);
/// How much of another file is read.
const OTHER_FILE_BYTES: u64 = 256 << 10;
/// The end of a cut body is discarded, because a server may append its error message.
const DOUBTFUL_BYTES: u64 = 4 << 10;
/// The first and the last step over damage. Servers lose blocks of about the first size.
const SKIP_BYTES: Range<u64> = 1 << 20..32 << 20;

/// The reader of the objects below `root`.
#[derive(Debug)]
pub(super) struct Downloader {
    bucket: String,
    root: String,
    /// The keys in which it has found damage.
    damaged: Mutex<BTreeSet<String>>,
}

/// A range, and what has arrived of it.
struct Transfer {
    wanted: Range<u64>,
    /// The offset of the next byte to request. Skipped bytes become zeros when later ones arrive.
    next: u64,
    bytes: Vec<u8>,
}

impl Downloader {
    pub(super) fn new(bucket: &str, root: &str) -> Self {
        Self { bucket: bucket.to_owned(), root: root.to_owned(), damaged: Mutex::default() }
    }

    /// Returns the part of an object that lies in `range`; `None` only if S3 itself says that there is no such object.
    pub(super) async fn read(
        &self,
        client: &Client,
        key: &str,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, RequestError> {
        let mut transfer = Transfer::new(&range);
        let mut retries = Retries::default();
        let mut failures = 0;
        let mut skip = SKIP_BYTES.start;
        while transfer.next < transfer.wanted.end && skip <= SKIP_BYTES.end {
            let before = transfer.next;
            let error = match transfer.resume(client, &self.bucket, key).await {
                Ok(()) => break,
                Err(error) if error.refusal() == (404, "NoSuchKey") => return Ok(None),
                Err(error) if error.refusal() == (416, "InvalidRange") => break,
                Err(error) => error,
            };
            transfer.next = transfer.next.saturating_sub(DOUBTFUL_BYTES).max(before);
            transfer.bytes.truncate((transfer.next - transfer.wanted.start) as usize);
            if transfer.next > before {
                (retries, failures, skip) = (Retries::default(), 0, SKIP_BYTES.start);
                continue;
            }
            let is_late = retries.elapsed() >= OUTAGE_MAX;
            let is_suspect = matches!(error, RequestError::Interrupted(_))
                || matches!(error.refusal(), (500 | 503, code) if !code.is_empty());
            failures = if is_suspect && self.can_read_another(client, key, is_late).await { failures + 1 } else { 0 };
            let is_known = is_late || self.damaged.lock().contains(key);
            if failures < if is_known { FAILURES_FOR_MORE_DAMAGE } else { FAILURES_FOR_DAMAGE } {
                retries.wait(client, error).await?;
                continue;
            }
            self.damaged.lock().insert(key.to_owned());
            transfer.next += skip;
            (retries, failures, skip) = (Retries::default(), 0, skip * 2);
        }
        Ok(Some(if range.is_empty() { Bytes::new() } else { transfer.bytes.into() }))
    }

    /// Returns whether the server sends another file than `key` right now.
    async fn can_read_another(&self, client: &Client, key: &str, is_late: bool) -> bool {
        let folder = if is_late || !self.damaged.lock().is_empty() { KEYS } else { PACKS };
        let request = Page::request(&self.bucket, &format!("{}{folder}", self.root));
        let body = client.read(&Request { may_retry: false, ..request.parameter("max-keys", "10") }).await;
        let Ok(page) = body.and_then(|body| Page::parse(&body, &self.root, folder, None)) else { return false };
        let others = page.files.iter().filter(|file| file.size > 0).map(|file| format!("{}{}", self.root, file.name));
        for other in others.filter(|other| other != key) {
            if Transfer::new(&(0..OTHER_FILE_BYTES)).resume(client, &self.bucket, &other).await.is_ok() {
                return true;
            }
        }
        false
    }
}

impl Transfer {
    fn new(range: &Range<u64>) -> Self {
        let next = range.start.min(OFFSET_MAX);
        // HTTP has no empty range.
        Self { wanted: next..range.end.clamp(next + 1, OFFSET_MAX + 1), next, bytes: Vec::new() }
    }

    /// Requests the rest once. It fails rather than keeping other or fewer bytes, which would count as damage.
    async fn resume(&mut self, client: &Client, bucket: &str, key: &str) -> Result<(), RequestError> {
        let request =
            Request::object(bucket, key).header("range", format!("bytes={}-{}", self.next, self.wanted.end - 1));
        let mut response = client.send(&Request { may_retry: false, ..request }).await?;
        let has_etag = !header(&response.headers, "etag").is_empty();
        let Some(sent) = offsets_of(&response, &(self.next..self.wanted.end)).filter(|_| has_etag) else {
            return Err(RequestError::Invalid("it lacks an ETag, a length or the requested range".to_owned()));
        };
        let end = self.wanted.end.min(sent.end);
        self.bytes.reserve(end.saturating_sub(self.next).min(RESERVED_BYTES_MAX) as usize);
        let mut offset = sent.start;
        // Reading to the end keeps the connection usable.
        while offset <= end
            && let Some(piece) = response.next().await?
        {
            let within = |at: u64| at.saturating_sub(offset).min(piece.len() as u64) as usize;
            if let Some(part) = piece.get(within(self.next)..within(end)).filter(|part| !part.is_empty()) {
                self.bytes.resize((self.next - self.wanted.start) as usize, 0);
                self.bytes.extend_from_slice(part);
                self.next += part.len() as u64;
            }
            offset += piece.len() as u64;
        }
        if self.next < end {
            return Err(RequestError::Interrupted(format!("the body lacks {} bytes", end - self.next)));
        }
        Ok(())
    }
}

/// Returns the offsets in the object that the response contains, if they include all of `wanted` that exists.
fn offsets_of(response: &Response, wanted: &Range<u64>) -> Option<Range<u64>> {
    // Some servers ignore the range. Others send it with status 200.
    let range = header(&response.headers, "content-range");
    if response.status == 200 && range.is_empty() {
        return Some(0..header(&response.headers, "content-length").parse().ok()?);
    }
    let (offsets, size) = range.strip_prefix("bytes ")?.split_once('/')?;
    let size: u64 = size.parse().ok()?;
    if size == 0 {
        return Some(0..0);
    }
    let (first, last) = offsets.split_once('-')?;
    let offsets = first.parse::<u64>().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
    (offsets.start <= wanted.start && offsets.end >= wanted.end.min(size)).then_some(offsets)
}
