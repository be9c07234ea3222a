//! Reads a run's manifest: its keys in ascending order, in segments.

use star_core::object::is_system;

use super::format::{Content, Entry, List, Patch, decode};

/// Returns what a manifest is sorted by. A backup reads all objects before the records that describe them.
pub(super) fn rank(key: &str) -> (bool, &str) {
    (is_system(key), key)
}

fn is_ascending<'a>(keys: impl Iterator<Item = &'a String>) -> bool {
    keys.is_sorted_by(|one, next| rank(one) < rank(next))
}

/// A segment in memory.
pub(crate) struct Entries {
    pub(super) base: Vec<Entry>,
    patch: Patch,
}

impl Entries {
    pub(super) fn decode(base: &[u8], patch: Option<&[u8]>) -> Option<Self> {
        let patch = patch.map_or(Some(List(Vec::new())), decode::<List<_>>)?.0;
        let entries = Self { base: decode::<List<_>>(base)?.0, patch };
        let is_valid = is_ascending(entries.base.iter().map(|entry| &entry.key))
            && is_ascending(entries.patch.iter().map(|(key, _)| key))
            && entries.iter().all(|(_, content)| content.is_valid());
        is_valid.then_some(entries)
    }

    pub(super) fn get(&self, key: &str) -> Option<&Content> {
        if let Ok(at) = self.patch.binary_search_by(|(other, _)| rank(other).cmp(&rank(key))) {
            return self.patch[at].1.as_ref();
        }
        self.base.binary_search_by(|entry| rank(&entry.key).cmp(&rank(key))).ok().map(|at| &self.base[at].content)
    }

    /// Returns the keys in their order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Content)> {
        let mut base = self.base.iter().peekable();
        let mut patch = self.patch.iter().peekable();
        std::iter::from_fn(move || {
            let next_change = patch.peek().map(|(key, _)| rank(key));
            if let Some(entry) = base.next_if(|entry| next_change.is_none_or(|changed| rank(&entry.key) < changed)) {
                return Some(Some((entry.key.as_str(), &entry.content)));
            }
            let (key, content) = patch.next()?;
            base.next_if(|entry| entry.key == *key);
            Some(content.as_ref().map(|content| (key.as_str(), content)))
        })
        .flatten()
    }

    /// Returns the patch that turns the base into `entries`, and whether that is this segment's own.
    pub(super) fn patch_to(&self, entries: &[Entry]) -> (Patch, bool) {
        let mut patch = Patch::new();
        let mut base = self.base.iter().peekable();
        for entry in entries {
            while let Some(removed) = base.next_if(|old| rank(&old.key) < rank(&entry.key)) {
                patch.push((removed.key.clone(), None));
            }
            if base.next_if(|old| old.key == entry.key) != Some(entry) {
                patch.push((entry.key.clone(), Some(entry.content.clone())));
            }
        }
        patch.extend(base.map(|removed| (removed.key.clone(), None)));
        let is_own = patch == self.patch;
        (patch, is_own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::format::encode;

    #[test]
    fn a_patch_turns_any_base_into_any_entries() {
        // Each of four keys is absent, or has one of two contents.
        let entries = |number: u32| -> Vec<Entry> {
            let keys = ["a", "b", "\u{10FFFF}z", star_core::object::SYSTEM_PREFIX].into_iter();
            let digits = keys.zip((0..4).map(|place| number / 3_u32.pow(place) % 3)).filter(|(_, digit)| *digit > 0);
            digits
                .map(|(key, digit)| Entry { key: key.to_owned(), content: Content::Omitted(digit.to_string()) })
                .collect()
        };
        for (old, new) in (0..81).flat_map(|old| (0..81).map(move |new| (old, new))) {
            let base = encode(&entries(old));
            let (patch, is_own) = Entries::decode(&base, None).unwrap().patch_to(&entries(new));
            let patched = Entries::decode(&base, Some(&encode(&patch))).unwrap();
            let expected = entries(new);
            assert!(patched.iter().eq(expected.iter().map(|entry| (entry.key.as_str(), &entry.content))));
            assert!(expected.iter().all(|entry| patched.get(&entry.key) == Some(&entry.content)));
            assert_eq!((is_own, patched.patch_to(&expected).1), (old == new, true));
        }
    }
}
