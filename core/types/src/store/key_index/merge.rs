//! Merges the sorted keys of several stars (shards), without internal keys, and combines keys into common prefixes.

use std::{cmp::Reverse, collections::BinaryHeap};

use compact_str::{CompactString, format_compact};

use crate::{
    ids::StarId,
    object::{INTERNAL_PREFIX, SYSTEM_PREFIX, is_internal, is_system},
    store::ListKeys,
};

/// A key, or a common prefix.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name {
    pub(crate) text: CompactString,
    pub(crate) is_prefix: bool,
}

/// An iterator over names in ascending order. A name costs one seek in each star that has it, however many keys it combines.
pub(crate) struct Merge<'a> {
    list: &'a ListKeys<'a>,
    prefix: &'a str,
    /// The parts of `prefix` that are listed, in ascending order.
    within: &'a [CompactString],
    /// Empty for none.
    delimiter: &'a str,
    /// The next name of each star that has one.
    next: BinaryHeap<Reverse<(Name, StarId)>>,
}

impl<'a> Merge<'a> {
    pub(crate) fn new(
        list: &'a ListKeys<'a>,
        stars: impl Iterator<Item = StarId>,
        (prefix, within, delimiter): (&'a str, &'a [CompactString], &'a str),
        after: Option<&str>,
    ) -> Self {
        let mut merge = Self { list, prefix, within, delimiter, next: BinaryHeap::new() };
        stars.for_each(|star| merge.advance(star, after));
        merge
    }

    fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        let rest = key.strip_prefix(self.prefix).filter(|_| !self.delimiter.is_empty())?;
        Some(&key[..self.prefix.len() + rest.find(self.delimiter)? + self.delimiter.len()])
    }

    /// Queues the star's first name after `after`.
    fn advance(&mut self, star: StarId, after: Option<&str>) {
        let folder = after.and_then(|after| self.common_prefix(after));
        let mut from = folder.map(end_of).or_else(|| after.map(CompactString::from));
        loop {
            let mut first = None;
            for part in self.within {
                (self.list)(star, part, from.as_deref(), &mut |key| {
                    // Keys that continue with the highest character follow `end_of` their folder.
                    let is_skipped = folder.is_some_and(|folder| key.starts_with(folder));
                    first = (!is_skipped).then(|| CompactString::from(key));
                    is_skipped
                });
                if first.is_some() {
                    break;
                }
            }
            let Some(key) = first else { return };
            if is_internal(&key) {
                from = Some(end_of(INTERNAL_PREFIX).max(key));
                continue;
            }
            if is_system(&key) && !is_system(self.prefix) {
                from = Some(end_of(SYSTEM_PREFIX).max(key));
                continue;
            }
            let name = match self.common_prefix(&key) {
                Some(common) => Name { text: common.into(), is_prefix: true },
                None => Name { text: key, is_prefix: false },
            };
            return self.next.push(Reverse((name, star)));
        }
    }
}

/// Returns a text that sorts after nearly all keys with this prefix, and before all later keys.
fn end_of(prefix: &str) -> CompactString {
    format_compact!("{prefix}{}", char::MAX)
}

impl Iterator for Merge<'_> {
    type Item = Name;

    fn next(&mut self) -> Option<Name> {
        let Reverse((name, star)) = self.next.pop()?;
        self.advance(star, Some(&name.text));
        while self.next.peek().is_some_and(|Reverse((other, _))| *other == name) {
            let Reverse((_, star)) = self.next.pop()?;
            self.advance(star, Some(&name.text));
        }
        Some(name)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::{
        ids::Version,
        key::Key,
        object::RunId,
        store::{Commit, Encoding, MemoryStore, prelude::*},
    };

    const TEXT: &str = "[ab/\u{10FFFF}]{0,4}";

    proptest! {
        #[test]
        fn the_names_equal_those_of_a_full_scan(
            keys in prop::collection::btree_set(TEXT, 0..40),
            prefix in "[ab/]{0,2}",
            delimiter in "[a/\u{10FFFF}]{0,2}",
            after in prop::option::of(TEXT),
            readable in prop::collection::vec("[ab/]{0,3}", 1..4),
        ) {
            let mut store = MemoryStore::new(3, 1 << 20);
            let chunks = (0..3).map(|star| RunId::from(1).chunk_key(0, StarId(star), 3));
            for key in keys.iter().map(|key| Key::new(key.as_str())).chain(chunks) {
                let place = store.place_value(&key, Encoding::Raw, b"").expect("free space");
                store.publish(Commit::new(&key, place, Version(1)));
            }
            let name = |key: &String| {
                let end = key.strip_prefix(&prefix)?.find(&delimiter).filter(|_| !delimiter.is_empty());
                Some(end.map_or(key.as_str(), |end| &key[..prefix.len() + end + delimiter.len()]).to_owned())
            };
            let overlaps = readable.iter().filter(|part| part.starts_with(&prefix) || prefix.starts_with(*part));
            let mut within: Vec<CompactString> = overlaps.map(|part| part.max(&prefix).into()).collect();
            within.sort_unstable();
            within.dedup_by(|part, before| part.starts_with(before.as_str()));
            let visible = keys.iter().filter(|key| readable.iter().any(|part| key.starts_with(part)));
            let expected: BTreeSet<_> = visible.filter_map(name).filter(|name| Some(name) > after.as_ref()).collect();
            let list: &ListKeys<'_> = &|star, prefix, after, visit| store.list(star, prefix, after, visit);
            let merge = Merge::new(list, (0..3).map(StarId), (&prefix, &within, &delimiter), after.as_deref());
            let found: Vec<String> = merge.map(|name| name.text.into()).collect();
            prop_assert_eq!(found, Vec::from_iter(expected));
        }
    }
}
