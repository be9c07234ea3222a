//! Lets restored objects with equal bytes share their chunks, so that a restored cluster needs no more space than the original.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use star_client::{CasOutcome, ClientError, Condition, ErrorCode, ObjectInfo, ObjectReader, Version};
use star_core::{
    Key, RequestId,
    message::{ChunkId, ObjectRequest, ResponseBody},
    object::{CHUNK_BYTES, Run, RunId},
    session::random_number,
};
use star_s3::restore::stored_etag;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    Value,
    object::{Found, Target, Wanted, compare_bytes, is_plain, write_options},
};
use crate::Error;

/// From this size on, the S3 gateway stores a body in chunks.
const SHARED_BYTES_MIN: u64 = 512 << 10;
/// The memory for the keys of earlier objects, and what each takes beyond its length.
const REMEMBERED_BYTES_MAX: usize = 32 << 20;
const BYTES_PER_KEY: usize = 128;
/// The most objects that another is compared with.
const CANDIDATES_MAX: usize = 8;

/// Where the cluster may have the bytes of an object already.
pub(super) enum Original {
    Unknown,
    /// The content that the object is a copy of. It may be missing or damaged.
    Content(String),
    /// That content, which has just been read.
    Intact(String, Version),
    /// Earlier objects of this restore with the same fingerprint.
    Candidates(Vec<String>),
}

/// The keys of the last large objects of a restore, by their fingerprints.
#[derive(Default)]
pub(super) struct Earlier {
    keys: BTreeMap<u64, Vec<String>>,
    /// The fingerprint of each key, the oldest first.
    order: VecDeque<u64>,
    bytes: usize,
}

impl Earlier {
    /// Remembers a key, and returns the earlier ones with its fingerprint.
    ///
    /// Also returns whether the last of them was added by the previous call with this fingerprint, so that it may not be written yet.
    pub(super) fn add(&mut self, fingerprint: u64, key: &str) -> (Vec<String>, bool) {
        let keys = self.keys.entry(fingerprint).or_default();
        let candidates: Vec<String> = keys.iter().take(CANDIDATES_MAX).cloned().collect();
        let may_be_unwritten = (1..=CANDIDATES_MAX).contains(&keys.len());
        if keys.len() <= CANDIDATES_MAX {
            keys.push(key.to_owned());
            self.order.push_back(fingerprint);
            self.bytes += key.len() + BYTES_PER_KEY;
        }
        while self.bytes > REMEMBERED_BYTES_MAX
            && let Some(oldest) = self.order.pop_front()
            && let Some(mut keys) = self.keys.remove(&oldest)
        {
            self.bytes -= keys.remove(0).len() + BYTES_PER_KEY;
            if !keys.is_empty() {
                self.keys.insert(oldest, keys);
            }
        }
        (candidates, may_be_unwritten)
    }
}

/// A value whose first piece has been read.
pub(super) struct Started<'a, V> {
    pub(super) first: Bytes,
    pub(super) value: &'a V,
}

impl<V: Value> Value for Started<'_, V> {
    fn read_at(&self, offset: u64) -> Result<Bytes, Error> {
        if offset == 0 { Ok(self.first.clone()) } else { self.value.read_at(offset) }
    }

    async fn fetch_at(&self, offset: u64) -> Result<Bytes, Error> {
        if offset == 0 { Ok(self.first.clone()) } else { self.value.fetch_at(offset).await }
    }
}

impl Target {
    /// Returns whether an object is stored in chunks, which others can share.
    pub(super) fn is_shareable(&self, info: &ObjectInfo) -> bool {
        !self.is_one_write(info) || info.size >= SHARED_BYTES_MIN && !is_plain(info)
    }

    /// Returns a number that objects have in common if they may have shared chunks. `first` is the beginning of the value.
    ///
    /// The entity tag or the metadata tell apart the revisions of a file that begin alike, such as a model's weights.
    pub(super) fn fingerprint(&self, Wanted { key, info, .. }: &Wanted, first: &[u8]) -> u64 {
        let label = stored_etag(info).unwrap_or_else(|| format!("{:?}", info.attributes.metadata));
        let star = Key::new(key.as_str()).star(self.stars).0;
        // The length of a source's first piece varies.
        let seed = xxh3_64(&first[..first.len().min(64 << 10)]);
        xxh3_64_with_seed(format!("{star} {} {label}", info.size).as_bytes(), seed)
    }

    /// Reads the content that a small object is a copy of. Returns `None` if it is missing or unreadable.
    pub(super) async fn read_content(&self, key: String, copy: &ObjectInfo) -> Option<(Original, Bytes)> {
        let reader = self.open_content(&key, copy).await?;
        let original = Original::Intact(key, reader.info().version);
        Some((original, reader.read_all().await.ok()?))
    }

    async fn open_content(&self, key: &str, copy: &ObjectInfo) -> Option<ObjectReader> {
        self.open_of_size(key, copy.size).await.filter(|reader| stored_etag(reader.info()) == stored_etag(copy))
    }

    /// After an error, the object is written from the source, which reports a failure of the cluster.
    async fn open_of_size(&self, key: &str, size: u64) -> Option<ObjectReader> {
        self.client.reader(key, ..).await.ok().flatten().filter(|reader| reader.info().size == size)
    }

    /// Returns an object that has the wanted bytes, after reading all of it. A damaged chunk must not be shared.
    async fn find_original(&self, wanted: &Wanted, value: &impl Value) -> Result<Option<(String, Version)>, Error> {
        match &wanted.original {
            Original::Unknown => {}
            Original::Intact(key, version) => return Ok(Some((key.clone(), *version))),
            Original::Content(key) => {
                let Some(mut reader) = self.open_content(key, &wanted.info).await else { return Ok(None) };
                while let Ok(bytes) = reader.next_bytes().await {
                    if bytes.is_none() {
                        return Ok(Some((key.clone(), reader.info().version)));
                    }
                }
            }
            Original::Candidates(keys) => {
                for key in keys {
                    if let Some(reader) = self.open_of_size(key, wanted.info.size).await
                        && let Some(Found::Equal(version)) = compare_bytes(reader, Some(value), false).await?
                    {
                        return Ok(Some((key.clone(), version)));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Writes an object that references the chunks of its original. Returns `None` if it has none.
    pub(super) async fn share(
        &self,
        wanted: &Wanted,
        value: &impl Value,
        condition: Condition,
    ) -> Result<Option<CasOutcome>, Error> {
        let Some(original) = self.find_original(wanted, value).await? else { return Ok(None) };
        let commit = async {
            let staged = self.client.concatenate(&wanted.key, std::slice::from_ref(&original)).await?;
            staged.commit(&wanted.key, write_options(&wanted.info), condition).await
        };
        unless_refused(commit.await, &[ErrorCode::Replaced, ErrorCode::Incomplete, ErrorCode::Damaged])
    }

    /// Writes a value as a run of one chunk. The client's writer does that only on a server's machine.
    ///
    /// The chunk has no hold. Returns `None` if the servers have deleted it before the head arrived, or have no space at this moment.
    pub(super) async fn write_run(
        &self,
        wanted: &Wanted,
        value: Bytes,
        condition: Condition,
    ) -> Result<Option<CasOutcome>, Error> {
        let key = Key::new(wanted.key.as_str());
        let id = RunId::from(u128::from(random_number()) << 64 | u128::from(random_number()));
        let runs = vec![Run::new(id, wanted.info.size, CHUNK_BYTES as u32)];
        let write = async {
            self.client.call(ChunkId::new(key.clone(), id, 0).put(value)).await?;
            let options = write_options(&wanted.info);
            let head = ObjectRequest::Put { key, options, runs, condition, request_id: RequestId::Unnamed };
            Ok::<_, ClientError>(match self.client.call(head.into()).await?.body {
                ResponseBody::Written { version } => Some(CasOutcome::Written(version)),
                ResponseBody::Conflict { version } => Some(CasOutcome::Conflict(version)),
                _ => None,
            })
        };
        unless_refused(write.await, &[ErrorCode::Incomplete, ErrorCode::NoSpace]).map(Option::flatten)
    }
}

fn unless_refused<T>(result: Result<T, ClientError>, codes: &[ErrorCode]) -> Result<Option<T>, Error> {
    match result {
        Err(error) if codes.iter().any(|code| error.has_code(*code)) => Ok(None),
        result => Ok(Some(result?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_equal_objects_wait_only_for_their_first_candidates() {
        let mut earlier = Earlier::default();
        let waits = (0..100).filter(|number| earlier.add(7, &number.to_string()).1).count();
        assert_eq!(waits, CANDIDATES_MAX);
        assert_eq!(earlier.add(7, "last").0.len(), CANDIDATES_MAX);
        assert_eq!(earlier.add(8, "other"), (Vec::new(), false));
    }

    #[test]
    fn the_oldest_keys_are_forgotten() {
        let mut earlier = Earlier::default();
        let key = "k".repeat(1 << 20);
        for fingerprint in 0..40 {
            earlier.add(fingerprint, &key);
            assert!(earlier.bytes <= REMEMBERED_BYTES_MAX);
        }
        assert_eq!((earlier.add(0, "k").0.len(), earlier.add(39, "k").0.len()), (0, 1));
    }
}
