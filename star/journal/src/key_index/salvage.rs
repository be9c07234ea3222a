//! Reads what is intact of a damaged key index, for tools.

use std::{collections::VecDeque, ops::Bound};

use lsm_tree::Slice;
use star_core::{Key, store::ValueFault};

use super::{IndexTree, KeyRange, Record, tag, tagged};

/// A scan tries to continue at this many of the first keys after a damaged block.
const FIRST_KEYS_TRIED: usize = 16;

impl IndexTree {
    /// Calls `visit` for each readable object in a range. Returns the parts of the range in which objects may be missing or outdated.
    ///
    /// The objects in those parts may come in any order, and more than once.
    pub fn salvage(&self, range: &KeyRange, mut visit: impl FnMut(Key, Record)) -> Result<Vec<KeyRange>, ValueFault> {
        let mut gaps = self.scan_around_damage(range, &mut visit)?;
        for gap in &gaps {
            self.look_up_each(gap, &mut visit)?;
        }
        let [start, end] = [&range.start, &range.end].map(|key| tagged(tag::OBJECT, key));
        let overlaps =
            self.lost.iter().map(|lost| (start.clone().max(lost.start.clone()), end.clone().min(lost.end.clone())));
        let overlaps = overlaps.filter(|(start, end)| start < end);
        gaps.extend(overlaps.map(|(start, end)| KeyRange { start: start[1..].to_vec(), end: end[1..].to_vec() }));
        Ok(gaps)
    }

    /// Visits the objects of a range in order, and returns the parts that the scan has skipped.
    fn scan_around_damage(
        &self,
        range: &KeyRange,
        visit: &mut impl FnMut(Key, Record),
    ) -> Result<Vec<KeyRange>, ValueFault> {
        let mut gaps = Vec::new();
        let mut position = Some(range.start.clone());
        while let Some(mut start) = position.take() {
            for object in self.objects(&start.clone(), &range.end) {
                match object.map_err(|error| self.fault(&error)) {
                    Ok((key, record)) => {
                        start = KeyRange::successor(&key);
                        visit(Key::new(key), record);
                    }
                    Err(ValueFault::Damaged) => {
                        position = self.next_readable(&start, &range.end);
                        gaps.push(KeyRange { start, end: position.clone().unwrap_or_else(|| range.end.clone()) });
                        break;
                    }
                    Err(fault) => return Err(fault),
                }
            }
        }
        Ok(gaps)
    }

    /// Visits the objects in a gap that a server would still serve. A scan needs every table there, but a lookup needs only those whose
    /// filters have its key.
    fn look_up_each(&self, gap: &KeyRange, visit: &mut impl FnMut(Key, Record)) -> Result<(), ValueFault> {
        let [start, end] = [&gap.start, &gap.end].map(|key| Slice::from(tagged(tag::OBJECT, key)));
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        for table in self.tree.current_version().iter_tables() {
            let before_damage = table.range(bounds.clone()).map_while(Result::ok);
            let after_damage = table.range(bounds.clone()).rev().map_while(Result::ok);
            for entry in before_damage.chain(after_damage) {
                let Ok(key) = str::from_utf8(&entry.key.user_key[1..]) else { continue };
                match self.get(key) {
                    Ok(Some(record)) => visit(Key::new(key), record),
                    Ok(None) | Err(ValueFault::Damaged) => {}
                    Err(fault) => return Err(fault),
                }
            }
        }
        Ok(())
    }

    /// Returns a position soon after `start` from which the next object is readable.
    fn next_readable(&self, start: &[u8], end: &[u8]) -> Option<Vec<u8>> {
        let far = self.any_readable(start, end).unwrap_or_else(|| end.to_vec());
        // Any number of intact objects may lie before that position.
        let earliest = self.entries(tag::OBJECT, start, Some(&far)).rev().map_while(Result::ok);
        // A scan from the very first of them may still begin in the damaged block.
        let mut first_keys = VecDeque::new();
        for (key, _) in earliest {
            first_keys.push_front(key);
            first_keys.truncate(FIRST_KEYS_TRIED);
        }
        let positions = first_keys.iter().map(|key| key[1..].to_vec());
        let mut positions = positions.filter(|position| **position > *start).chain([far]);
        positions.find(|position| **position < *end && self.is_readable_from(position, end))
    }

    fn is_readable_from(&self, position: &[u8], end: &[u8]) -> bool {
        !matches!(self.objects(position, end).next(), Some(Err(_)))
    }

    /// Returns some position after `start` from which the next object is readable. It tries ever shorter prefixes of `start`.
    fn any_readable(&self, start: &[u8], end: &[u8]) -> Option<Vec<u8>> {
        let later = |length: usize| {
            let first = start.get(length).map_or(0, |byte| u16::from(*byte) + 1);
            (first..0xff).map(move |byte| [&start[..length], &[byte as u8]].concat())
        };
        let mut positions = (0..=start.len()).rev().flat_map(later).take_while(|position| **position < *end);
        positions.find(|position| self.is_readable_from(position, end))
    }
}
