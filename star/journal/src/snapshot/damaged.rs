//! Finds the intact objects in a snapshot file that parity cannot correct, and the holes between them.
//!
//! Only bytes that match a block's or a batch's checksum are read. Objects have no marker, so after a hole the reader must find where
//! the next one begins. The object that the hole cuts may have a value that imitates objects. So objects count as *unconfirmed* until
//! that value must have ended, and all possible ways to parse the bytes agree.

use std::{collections::BTreeSet, ops::Range};

use star_core::{StarId, Version};

use super::{ALIGNMENT, END_MARK, Entry};
use crate::{
    batch::{self, HEAD_BYTES, word},
    value_log::VALUE_BYTES_MIN,
};

/// An object that a hole cuts is assumed to be no longer than this, or than the longest one before it. That allows for the longest
/// value that normally stays in a snapshot, and for a key of 1 KiB.
const OBJECT_BYTES_ASSUMED: usize = VALUE_BYTES_MIN + 1100;

/// An offset can be the start of an object if this many elements follow one another from there.
const LOOKAHEAD: usize = 4;

/// What is readable of a snapshot that parity cannot correct.
#[derive(Debug)]
pub struct DamagedSnapshot<'j> {
    /// Its star.
    pub star: StarId,
    /// The server's state, if it is intact.
    pub state: Option<&'j [u8]>,
    /// Whether the log has every record from the start of this snapshot on.
    pub is_in_log: bool,
    /// Its objects and holes, in the order of the file.
    pub items: Vec<SnapshotItem<'j>>,
}

/// A part of a [`DamagedSnapshot`].
#[derive(Debug, PartialEq, Eq)]
pub enum SnapshotItem<'j> {
    /// Any number of objects may be missing here.
    Hole,
    /// An intact object.
    Object(Entry<'j>),
    /// An intact object that is [marked](Entry::mark_scanned) as copied by the scan.
    Scanned(Entry<'j>),
    /// Intact bytes that look like an object, but may be the end of a value that a hole has cut.
    Unconfirmed(Entry<'j>),
}

/// The fields of a snapshot's end mark.
#[derive(Clone, Copy)]
pub(super) struct EndMark<'j> {
    pub(super) needed_from: u64,
    pub(super) star: u64,
    /// The second copy of the state, if the file has one and it is intact.
    pub(super) state: Option<&'j [u8]>,
}

impl<'j> EndMark<'j> {
    /// Decodes a mark from the verified bytes that begin with it.
    fn decode(bytes: &'j [u8]) -> Option<Self> {
        let (fields, rest) = bytes.split_at_checked(32).filter(|(fields, _)| fields.starts_with(&END_MARK))?;
        let state = rest.split_at_checked(8).and_then(|(length, rest)| rest.get(..word(length, 0) as usize));
        Some(Self {
            needed_from: word(fields, 2),
            star: word(fields, 3),
            state: state.filter(|state| !state.is_empty()),
        })
    }
}

enum Element<'j> {
    Object(Entry<'j>),
    /// The header of a batch of objects.
    Batch(u64),
    State,
    End(EndMark<'j>),
}

/// Reads the objects of a file, of which only the sorted, disjoint ranges `intact` are verified.
pub(super) fn read<'j>(bytes: &'j [u8], intact: &[Range<usize>]) -> (Vec<SnapshotItem<'j>>, Option<EndMark<'j>>) {
    let mut reader = Reader { bytes, intact, object_bytes_max: OBJECT_BYTES_ASSUMED };
    let mut items = Vec::new();
    let mut at = 0;
    let mut confirmed = 0;
    loop {
        match reader.element(at) {
            Some((Element::End(mark), _)) if at >= confirmed => return (items, Some(mark)),
            Some((Element::Object(entry), next)) if at >= confirmed => {
                reader.object_bytes_max = reader.object_bytes_max.max(next - at);
                let is_scanned = Entry::is_scanned(&bytes[at..]);
                items.push(if is_scanned { SnapshotItem::Scanned(entry) } else { SnapshotItem::Object(entry) });
                at = next;
            }
            Some((Element::Object(entry), next)) => {
                items.push(SnapshotItem::Unconfirmed(entry));
                at = next.min(confirmed);
            }
            // Everything before the first batch of objects is state.
            Some((Element::Batch(2), next)) if at >= confirmed => {
                items.clear();
                at = next;
            }
            Some((_, next)) if at >= confirmed => at = next,
            Some((_, next)) => at = next.min(confirmed),
            None if at < confirmed => at = confirmed,
            None => {
                items.push(SnapshotItem::Hole);
                let mut later = intact.iter().filter(|range| range.start > at);
                let Some(found) = later.find_map(|range| reader.resynchronize(range)) else { return (items, None) };
                at = found.first;
                confirmed = found.confirmed;
            }
        }
    }
}

/// Where the objects continue after a hole.
struct Resumption {
    /// The first offset at which an element may begin.
    first: usize,
    /// The first one at which an element is known to begin, or else the last byte before the next hole.
    confirmed: usize,
}

struct Reader<'j, 'r> {
    bytes: &'j [u8],
    intact: &'r [Range<usize>],
    object_bytes_max: usize,
}

impl<'j> Reader<'j, '_> {
    /// Returns the verified bytes from this offset to the next hole.
    fn verified(&self, at: usize) -> &'j [u8] {
        let range = self.intact.get(self.intact.partition_point(|range| range.end <= at));
        range.filter(|range| range.start <= at).and_then(|range| self.bytes.get(at..range.end)).unwrap_or_default()
    }

    /// Returns the number and the records of a batch whose header follows this offset, after padding. A header has its own checksum.
    fn batch(&self, at: usize) -> Option<(u64, Range<usize>)> {
        let start = at.next_multiple_of(ALIGNMENT);
        let (number, length) = batch::unsalted_head(self.bytes.get(start..)?)?;
        Some((number, start + HEAD_BYTES..start + HEAD_BYTES + length))
    }

    /// Parses the element at this offset, and returns the offset of the next one.
    fn element(&self, at: usize) -> Option<(Element<'j>, usize)> {
        if let Some((number, records)) = self.batch(at) {
            return Some(match EndMark::decode(self.verified(records.start)) {
                _ if number == 1 => (Element::State, records.end),
                Some(mark) => (Element::End(mark), records.end),
                None => (Element::Batch(number), records.start),
            });
        }
        let verified = self.verified(at);
        let mut rest = verified;
        let entry = Entry::read(&mut rest).filter(|entry| entry.version > Version(0) && !entry.key.is_empty())?;
        Some((Element::Object(entry), at + verified.len() - rest.len()))
    }

    /// Returns whether enough elements follow one another from this offset, or as many as fit before the hole at `end`.
    fn is_candidate(&self, start: usize, end: usize) -> bool {
        let mut at = start;
        for _ in 0..LOOKAHEAD {
            match self.element(at) {
                Some((Element::End(_), _)) => return true,
                Some((Element::State, _)) => return false,
                // A parse that begins a byte too early reads lengths that are 256 times too large, and takes headers for a key.
                Some((Element::Object(entry), _)) if entry.key.as_str().contains("\0\0\0") => return false,
                Some((_, next)) => at = next,
                None => return at > start && at + self.object_bytes_max > end,
            }
        }
        true
    }

    /// Returns whether a batch begins here that no value can imitate, because the next batch follows it beyond `limit`.
    fn is_genuine_batch(&self, at: usize, limit: usize) -> bool {
        self.batch(at).is_some_and(|(number, records)| {
            records.end > limit && self.batch(records.end).is_some_and(|(next, _)| next == number + 1)
        })
    }

    /// Finds where elements begin in an intact range that follows a hole.
    fn resynchronize(&self, range: &Range<usize>) -> Option<Resumption> {
        let first = range.clone().find(|at| self.is_candidate(*at, range.end))?;
        // The cut object ends before this offset. If nothing was found that early, the hole ended in something longer.
        let limit = range.start + self.object_bytes_max;
        let limit = if first < limit { limit } else { first + self.object_bytes_max };
        let window = first..limit.min(range.end);
        if let Some(confirmed) = window.clone().find(|at| self.is_genuine_batch(*at, limit)) {
            return Some(Resumption { first, confirmed });
        }
        let mut parses: BTreeSet<usize> = window.filter(|at| self.is_candidate(*at, range.end)).collect();
        while let Some(at) = parses.pop_first() {
            if parses.is_empty() && (at >= limit || self.is_genuine_batch(at, limit)) {
                return Some(Resumption { first, confirmed: at });
            }
            let next = self.element(at).filter(|(element, _)| !matches!(element, Element::End(_)));
            parses.extend(next.map(|(_, next)| next));
        }
        Some(Resumption { first, confirmed: range.end - 1 })
    }
}

/// Sorts ranges, and joins those that overlap or touch.
pub(super) fn join(mut ranges: Vec<Range<usize>>) -> Vec<Range<usize>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut joined: Vec<Range<usize>> = Vec::new();
    for range in ranges {
        match joined.last_mut().filter(|last| range.start <= last.end) {
            Some(last) => last.end = last.end.max(range.end),
            None => joined.push(range),
        }
    }
    joined
}
