//! Reads what is intact of a damaged key index, for tools.

use std::{collections::VecDeque, ops::Bound};

use lsm_tree::Slice;
use star_core::{Key, store::ValueFault};

use super::{IndexTree, KeyRange, Record, tag, tagged};

/// A scan tries to continue at this many of the first keys after a damaged block.
const FIRST_KEYS_TRIED: usize = 16;

/// Visits the objects of a range in order, and returns the parts that the scan has skipped.
pub(super) fn scan_around_damage(
    index: &IndexTree,
    range: &KeyRange,
    visit: &mut impl FnMut(Key, Record),
) -> Result<Vec<KeyRange>, ValueFault> {
    let mut gaps = Vec::new();
    let mut position = Some(range.start.clone());
    while let Some(mut start) = position.take() {
        for object in index.objects(&start.clone(), &range.end) {
            match object.map_err(|error| index.fault(&error)) {
                Ok((key, record)) => {
                    start = KeyRange::successor(&key);
                    visit(Key::new(key), record);
                }
                Err(ValueFault::Damaged) => {
                    position = next_readable(index, &start, &range.end);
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
pub(super) fn look_up_each(
    index: &IndexTree,
    gap: &KeyRange,
    visit: &mut impl FnMut(Key, Record),
) -> Result<(), ValueFault> {
    let [start, end] = [&gap.start, &gap.end].map(|key| Slice::from(tagged(tag::OBJECT, key)));
    let bounds = (Bound::Included(start), Bound::Excluded(end));
    for table in index.tree.current_version().iter_tables() {
        let before_damage = table.range(bounds.clone()).map_while(Result::ok);
        let after_damage = table.range(bounds.clone()).rev().map_while(Result::ok);
        for entry in before_damage.chain(after_damage) {
            let Ok(key) = str::from_utf8(&entry.key.user_key[1..]) else { continue };
            match index.get(key) {
                Ok(Some(record)) => visit(Key::new(key), record),
                Ok(None) | Err(ValueFault::Damaged) => {}
                Err(fault) => return Err(fault),
            }
        }
    }
    Ok(())
}

/// Returns a position soon after `start` from which the next object is readable.
fn next_readable(index: &IndexTree, start: &[u8], end: &[u8]) -> Option<Vec<u8>> {
    let far = any_readable(index, start, end).unwrap_or_else(|| end.to_vec());
    // Any number of intact objects may lie before that position.
    let earliest = index.entries(tag::OBJECT, start, Some(&far)).rev().map_while(Result::ok);
    // A scan from the very first of them may still begin in the damaged block.
    let mut first_keys = VecDeque::new();
    for (key, _) in earliest {
        first_keys.push_front(key);
        first_keys.truncate(FIRST_KEYS_TRIED);
    }
    let positions = first_keys.iter().map(|key| key[1..].to_vec());
    let mut positions = positions.filter(|position| **position > *start).chain([far]);
    positions.find(|position| **position < *end && is_readable_from(index, position, end))
}

fn is_readable_from(index: &IndexTree, position: &[u8], end: &[u8]) -> bool {
    !matches!(index.objects(position, end).next(), Some(Err(_)))
}

/// Returns some position after `start` from which the next object is readable. It tries ever shorter prefixes of `start`.
fn any_readable(index: &IndexTree, start: &[u8], end: &[u8]) -> Option<Vec<u8>> {
    let later = |length: usize| {
        let first = start.get(length).map_or(0, |byte| u16::from(*byte) + 1);
        (first..0xff).map(move |byte| [&start[..length], &[byte as u8]].concat())
    };
    let mut positions = (0..=start.len()).rev().flat_map(later).take_while(|position| **position < *end);
    positions.find(|position| is_readable_from(index, position, end))
}
