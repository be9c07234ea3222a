//! The sorted keys of each star, which are on the heap, and the memory that they take.

use std::{collections::BTreeSet, ops::Bound};

use compact_str::CompactString;
use star_core::StarId;

/// A key's slot in a B-tree whose nodes are two thirds full. Shorter keys fit into it.
const SLOT_BYTES: u64 = 40;

pub(super) fn heap_bytes(key: &str) -> u64 {
    SLOT_BYTES + if key.len() > size_of::<CompactString>() { key.len().next_multiple_of(16) as u64 } else { 0 }
}

/// The keys that have an object in the file, by star.
pub(crate) type SortedKeys = [BTreeSet<CompactString>];

/// Iterates over the keys of a star that begin with `prefix`, and sort after `after`.
pub(crate) fn keys_in_order<'s, 'p>(
    keys: &'s SortedKeys,
    star: StarId,
    prefix: &'p str,
    after: Option<&str>,
) -> impl Iterator<Item = &'s str> + use<'s, 'p> {
    let start = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
    let keys = keys.get(usize::from(star.0)).map(|keys| keys.range::<str, _>((start, Bound::Unbounded)));
    keys.unwrap_or_default().map(CompactString::as_str).take_while(move |key| key.starts_with(prefix))
}
