//! Reads ranges of an index: iterates over its live entries, and remembers long ranges without any. Until compaction has removed their entries, only
//! the first scan steps over them.

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use compact_str::CompactString;
use lsm_tree::{InternalValue, KvPair, SeqNo, Table};
use parking_lot::Mutex;
use star_core::{planted::is_planted, store::ValueFault};

use super::{IndexTree, Record, malformed, tag, tagged, tree::Version};

/// A range is remembered if a scan has skipped this many keys in it.
const SKIPPED_MIN: u64 = 32;

/// The most ranges of an index. The oldest is forgotten first.
const RANGES_MAX: usize = 32;

/// Keys with their tags. If the newest entry of one is not above `seqno`, it is a tombstone, or the key is among the [`RemovedKeys`].
///
/// That stays true: a removed key is changed, so a later flush gives it a newer entry.
#[derive(Clone, Debug)]
struct EmptyRange {
    start: Vec<u8>,
    end: Vec<u8>,
    seqno: SeqNo,
}

#[derive(Debug, Default)]
pub(super) struct EmptyRanges {
    /// They do not overlap.
    ranges: VecDeque<EmptyRange>,
    /// The last flush whose keys have left the [`RemovedKeys`]. A later one may have an object for a key that is still there.
    pub(super) acknowledged: SeqNo,
}

impl EmptyRanges {
    fn insert(&mut self, new: EmptyRange) {
        // Of an overlapping range, the part before the new one stays, or else the part after it.
        self.ranges.retain_mut(|old| {
            if old.start < new.start {
                old.end = old.end.as_slice().min(&new.start).to_vec();
            } else {
                old.start = old.start.as_slice().max(&new.end).to_vec();
            }
            old.start < old.end
        });
        if self.ranges.len() == RANGES_MAX {
            self.ranges.pop_front();
        }
        self.ranges.push_back(new);
    }

    /// Returns where the part that begins at `position` ends, and its sequence number if it is an empty range.
    fn part_at(&self, position: &[u8], end: &[u8]) -> (Vec<u8>, Option<SeqNo>) {
        let next = self.ranges.iter().filter(|range| *range.end > *position).min_by_key(|range| &range.start);
        match next {
            Some(range) if *range.start <= *position => (end.min(&range.end).to_vec(), Some(range.seqno)),
            Some(range) => (end.min(&range.start).to_vec(), None),
            None => (end.to_vec(), None),
        }
    }
}

/// An iterator over the entries that are neither deleted nor removed.
pub(super) struct Cursor<'a> {
    index: &'a IndexTree,
    removed: Option<&'a RemovedKeys>,
    version: Arc<Version>,
    /// As it was before the version and any removed key were read.
    acknowledged: SeqNo,
    end: Vec<u8>,
    /// The entries of the current part, its end, and the sequence number up to which they are known to be obsolete.
    entries: Box<dyn Iterator<Item = io::Result<InternalValue>>>,
    part_end: Vec<u8>,
    obsolete_up_to: Option<SeqNo>,
    /// The position after the last live entry, and the number of keys that were skipped since.
    empty_from: Vec<u8>,
    skipped: u64,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(
        index: &'a IndexTree,
        tag: u8,
        start: &[u8],
        end: &[u8],
        removed: Option<&'a RemovedKeys>,
    ) -> Self {
        let acknowledged = index.empty_ranges.lock().acknowledged;
        let version = index.tree.current_version();
        Self {
            index,
            removed,
            acknowledged: if is_planted("index-empty-range-too-new") { version.seqno() } else { acknowledged },
            version,
            end: tagged(tag, end),
            entries: Box::new(std::iter::empty()),
            part_end: tagged(tag, start),
            obsolete_up_to: None,
            empty_from: tagged(tag, start),
            skipped: 0,
        }
    }

    fn begin_part(&mut self) {
        let (end, seqno) = self.index.empty_ranges.lock().part_at(&self.part_end, &self.end);
        let is_read = move |table: &Table| {
            seqno.is_none_or(|seqno| {
                table.get_highest_seqno() > seqno && !is_planted("index-empty-range-hides-new-keys")
            })
        };
        self.entries = Box::new(self.version.entries(&self.part_end, &end, is_read));
        self.part_end = end;
        self.obsolete_up_to = seqno;
    }

    fn is_live(&self, entry: &InternalValue) -> bool {
        let is_removed = |removed: &RemovedKeys| match entry.key.user_key.split_first() {
            Some((&tag::OBJECT, key)) => str::from_utf8(key).is_ok_and(|key| removed.lock().contains(key)),
            _ => false,
        };
        !entry.is_tombstone() && Some(entry.key.seqno) > self.obsolete_up_to && !self.removed.is_some_and(is_removed)
    }

    /// Records that no live entry lies between the last one and `end`.
    fn end_empty_range(&mut self, end: &[u8]) {
        let skipped = std::mem::take(&mut self.skipped);
        if skipped > 0 {
            self.index.skipped_entries.fetch_add(skipped, Relaxed);
        }
        if skipped >= SKIPPED_MIN {
            let range = EmptyRange { start: self.empty_from.clone(), end: end.to_vec(), seqno: self.acknowledged };
            self.index.empty_ranges.lock().insert(range);
        }
    }
}

impl Iterator for Cursor<'_> {
    type Item = io::Result<KvPair>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.entries.next() {
                Some(Ok(entry)) if self.is_live(&entry) => {
                    self.end_empty_range(&entry.key.user_key);
                    self.empty_from.clear();
                    self.empty_from.extend(entry.key.user_key.iter().chain(&[0]));
                    return Some(Ok((entry.key.user_key, entry.value)));
                }
                Some(Ok(_)) => self.skipped += 1,
                Some(Err(error)) => {
                    // Nothing is known of the unreadable keys, so no range may be remembered across them.
                    self.entries = Box::new(std::iter::empty());
                    self.part_end.clone_from(&self.end);
                    self.skipped = 0;
                    return Some(Err(error));
                }
                None if self.part_end < self.end => self.begin_part(),
                None => {
                    self.end_empty_range(&self.end.clone());
                    return None;
                }
            }
        }
    }
}

// Reads ranges of a key index into memory.

/// A cursor steps over this many keys before it seeks instead.
const STEPS_MAX: usize = 16;

/// Keys whose objects have been removed since the last flush. Scans omit them.
pub type RemovedKeys = Arc<Mutex<BTreeSet<CompactString>>>;

/// The keys from `start` on, and before `end`, compared as bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive lower bound.
    pub start: Vec<u8>,
    /// The exclusive upper bound.
    pub end: Vec<u8>,
}

impl KeyRange {
    /// Returns the keys that begin with `prefix` and sort after `after`.
    pub fn new(prefix: &str, after: Option<&str>) -> Self {
        let start = after.filter(|after| *after >= prefix).map_or_else(|| prefix.into(), Self::successor);
        // No UTF-8 text has this byte.
        Self { start, end: [prefix.as_bytes(), &[0xff]].concat() }
    }

    /// Returns the first byte string after a key.
    pub fn successor(key: &str) -> Vec<u8> {
        [key.as_bytes(), &[0]].concat()
    }

    /// Returns whether a byte string is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && *key < *self.end
    }
}

/// All that an index has in a range of keys, except for [`RemovedKeys`].
#[derive(Clone, Debug)]
pub struct Interval {
    /// The range.
    pub range: KeyRange,
    /// The objects, in order.
    pub objects: Vec<(CompactString, Record)>,
}

impl Interval {
    /// Returns the objects from a position on.
    pub fn from(&self, position: &[u8]) -> &[(CompactString, Record)] {
        &self.objects[self.objects.partition_point(|(key, _)| key.as_bytes() < position)..]
    }

    /// Returns a key's object.
    pub fn get(&self, key: &str) -> Option<&Record> {
        self.from(key.as_bytes()).first().filter(|(found, _)| found == key).map(|(_, record)| record)
    }

    /// Estimates the memory that it takes.
    pub fn heap_bytes(&self) -> usize {
        self.objects.iter().map(|(key, record)| object_bytes(key, record)).sum::<usize>() + 128
    }
}

fn object_bytes(key: &str, record: &Record) -> usize {
    64 + key.len() + record.as_bytes().len()
}

pub(super) fn decode_object(entry: io::Result<KvPair>) -> io::Result<(CompactString, Record)> {
    let (key, value) = entry?;
    Ok((CompactString::from_utf8(&key[1..]).map_err(|_| malformed("a key"))?, Record::decode(&value)?))
}

/// Serves calls of [`star_core::store::Objects::list`] in ascending order, and records what it reads as intervals.
pub(super) struct Recorder<'a> {
    tree: &'a IndexTree,
    removed: &'a RemovedKeys,
    /// The end of all ranges that are asked for.
    end: Vec<u8>,
    /// Continues the last interval.
    cursor: Option<Cursor<'a>>,
    pub(super) intervals: Vec<Interval>,
    pub(super) bytes: usize,
}

impl<'a> Recorder<'a> {
    pub(super) fn new(tree: &'a IndexTree, removed: &'a RemovedKeys, prefix: &str) -> Self {
        Self { tree, removed, end: KeyRange::new(prefix, None).end, cursor: None, intervals: Vec::new(), bytes: 0 }
    }

    /// Calls `visit` for the keys in a range, until it returns false or `bytes_max` are recorded.
    pub(super) fn list(
        &mut self,
        range: &KeyRange,
        bytes_max: usize,
        visit: &mut dyn FnMut(&str) -> bool,
    ) -> Result<(), ValueFault> {
        if range.start >= self.end || self.bytes >= bytes_max {
            return Ok(());
        }
        self.seek(&range.start)?;
        let last = self.intervals.len() - 1;
        let mut next = self.intervals[last].objects.len() - self.intervals[last].from(&range.start).len();
        while next < self.intervals[last].objects.len() || self.bytes < bytes_max && self.step()? {
            let key = &self.intervals[last].objects[next].0;
            if !range.contains(key.as_bytes()) || !visit(key) {
                break;
            }
            next += 1;
        }
        Ok(())
    }

    /// Makes the last interval reach `position`.
    fn seek(&mut self, position: &[u8]) -> Result<(), ValueFault> {
        for _ in 0..STEPS_MAX {
            match self.intervals.last() {
                Some(Interval { range, .. }) if *range.start <= *position && *position <= *range.end => return Ok(()),
                Some(Interval { range, .. }) if *range.start <= *position => drop(self.step()?),
                _ => break,
            }
        }
        self.cursor = Some(Cursor::new(self.tree, tag::OBJECT, position, &self.end, Some(self.removed)));
        let range = KeyRange { start: position.to_vec(), end: position.to_vec() };
        self.intervals.push(Interval { range, objects: Vec::new() });
        Ok(())
    }

    /// Adds the next object to the last interval. Returns false at the end.
    fn step(&mut self) -> Result<bool, ValueFault> {
        let (Some(cursor), Some(interval)) = (&mut self.cursor, self.intervals.last_mut()) else { return Ok(false) };
        if let Some(entry) = cursor.next() {
            let (key, record) = decode_object(entry).map_err(|error| self.tree.fault(&error))?;
            interval.range.end.clear();
            interval.range.end.extend(key.bytes().chain([0]));
            self.bytes += object_bytes(&key, &record);
            interval.objects.push((key, record));
            return Ok(true);
        }
        interval.range.end.clone_from(&self.end);
        self.cursor = None;
        Ok(false)
    }
}
