//! Reads ranges of a key index into memory.

use std::{collections::BTreeSet, io, sync::Arc};

use compact_str::CompactString;
use lsm_tree::KvPair;
use parking_lot::Mutex;
use star_core::store::ValueFault;

use super::{IndexTree, Record, cursor::Cursor, malformed, tag};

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
