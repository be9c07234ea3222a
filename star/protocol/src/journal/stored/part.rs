//! The stored form of a catch-up part.
//!
//! Its record is followed by the bytes of each entry that has no reference to the value log. Then come the times of all entries, 8 bytes
//! each, unless none has a time.

use bytes::{Buf, BufMut};
use compact_str::CompactString;
use serde::{Deserialize, Serialize};
use star_types::{
    ids::{Seq, Version},
    key::Key,
    planted::is_planted,
    replication::catch_up::Since,
    store::{Modified, StoredEncoding},
};

use super::{EncodingFormat, EvictedFormat, StoredResults};
use crate::{
    catch_up::Part,
    journal::CopiedValues,
    message::{Changed, ChangedObject, Changes, Content, Evicted},
};

/// The bytes of a damaged value's entry before its trailer: the value's length and its digest.
const SUMMARY_BYTES: u32 = 12;

/// A catch-up part that was applied.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::journal) struct StoredPart {
    since: Option<StoredSince>,
    next: StoredSince,
    committed: Seq,
    forgotten: Seq,
    version_floor: Version,
    pub(in crate::journal) entries: Vec<StoredEntry>,
    results: Vec<StoredResults>,
    #[serde(with = "EvictedFormat")]
    evicted: Evicted,
}

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::journal) struct StoredEntry {
    seq: Seq,
    pub(in crate::journal) key: Key,
    pub(in crate::journal) object: Option<StoredObject>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::journal) struct StoredObject {
    version: Version,
    #[serde(with = "EncodingFormat")]
    encoding: StoredEncoding,
    /// The number of its bytes after the record, or in the value log.
    pub(in crate::journal) bytes: u32,
    /// Without bytes the object was kept. With bytes its value is damaged, and they are its summary and its trailer.
    lacks_value: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredSince(#[serde(with = "SinceFormat")] Since);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Since")]
enum SinceFormat {
    Objects { begun: Option<Seq>, after: Option<CompactString> },
    Writes { after: Seq, objects_after: Seq },
}

/// Returns two fields as they are. The planted bug swaps them for both the writer and the reader, which no round trip can detect.
fn in_stored_order(committed: Seq, forgotten: Seq) -> (Seq, Seq) {
    if is_planted("stored-fields-swapped") { (forgotten, committed) } else { (committed, forgotten) }
}

impl StoredPart {
    /// Converts a part that was applied. Also returns the bytes that follow its record, which lack the `referenced` values.
    pub(in crate::journal) fn new(part: &Part, referenced: &CopiedValues) -> (Self, Vec<u8>) {
        let Changes { next, committed, forgotten, version_floor, objects, remembered, evicted, log: _ } = &part.changes;
        let mut values = &part.values[..];
        let mut bytes = Vec::new();
        let entry = |(index, changed): (u32, &Changed)| {
            let object = changed.object.map(|ChangedObject { version, encoding, content, .. }| {
                let value = values.split_off(..content.tail_bytes()).unwrap_or_default();
                let mut length = value.len() as u32;
                if let Content::Damaged { value_bytes, digest, .. } = content {
                    bytes.put_u32_le(value_bytes);
                    bytes.put_u64_le(digest);
                    length += SUMMARY_BYTES;
                }
                if !referenced.contains_key(&index) {
                    bytes.extend_from_slice(value);
                }
                StoredObject {
                    version,
                    encoding,
                    bytes: length,
                    lacks_value: !matches!(content, Content::Value { .. }),
                }
            });
            StoredEntry { seq: changed.seq, key: changed.key.clone(), object }
        };
        let entries = (0..).zip(objects).map(entry).collect();
        let times = || objects.iter().map(|changed| changed.object.map_or(Modified::NONE, |object| object.modified));
        if times().any(|time| time != Modified::NONE) {
            bytes.extend(times().flat_map(Modified::to_bytes));
        }
        let (committed, forgotten) = in_stored_order(*committed, *forgotten);
        let stored = Self {
            since: part.since.clone().map(StoredSince),
            next: StoredSince(next.clone()),
            committed,
            forgotten,
            version_floor: *version_floor,
            entries,
            results: remembered.iter().cloned().map(Into::into).collect(),
            evicted: *evicted,
        };
        (stored, bytes)
    }

    /// Returns the part, without the `referenced` values. `None` if the bytes that follow the record are too short.
    pub(in crate::journal) fn into_part(self, mut bytes: &[u8], referenced: &CopiedValues) -> Option<Part> {
        let Self { since, next, committed, forgotten, version_floor, entries, results, evicted } = self;
        let mut values = Vec::with_capacity(bytes.len());
        let mut objects = Vec::with_capacity(entries.len());
        for (index, StoredEntry { seq, key, object }) in (0..).zip(entries) {
            let mut changed = Changed { seq, key, object: None };
            if let Some(StoredObject { version, encoding, bytes: length, lacks_value }) = object {
                let mut own = bytes.split_off(..if referenced.contains_key(&index) { 0 } else { length as usize })?;
                let content = match (lacks_value, length) {
                    (false, bytes) => Content::Value { bytes },
                    (true, 0) => Content::Kept,
                    (true, _) => Content::Damaged {
                        value_bytes: own.try_get_u32_le().ok()?,
                        digest: own.try_get_u64_le().ok()?,
                        trailer_bytes: length - SUMMARY_BYTES,
                    },
                };
                values.extend_from_slice(own);
                changed.object = Some(ChangedObject { version, encoding, modified: Modified::NONE, content });
            }
            objects.push(changed);
        }
        for (changed, time) in objects.iter_mut().zip(bytes.chunks(Modified::BYTES)) {
            if let Some(object) = &mut changed.object {
                object.modified = Modified::from_bytes(time);
            }
        }
        let (committed, forgotten) = in_stored_order(committed, forgotten);
        let remembered = results.into_iter().map(Into::into).collect();
        let changes =
            Changes { next: next.0, committed, forgotten, version_floor, objects, remembered, evicted, log: None };
        Some(Part { since: since.map(|since| since.0), changes, values: values.into() })
    }

    /// Iterates over the keys and versions of the objects that the server had already.
    pub(in crate::journal) fn kept(&self) -> impl Iterator<Item = (&Key, Version)> {
        self.entries.iter().filter_map(|entry| {
            let object = entry.object.filter(|object| object.lacks_value && object.bytes == 0)?;
            Some((&entry.key, object.version))
        })
    }
}
