//! Finds the prefixes of a key among the keys of a sorted map.

use std::{collections::BTreeMap, ops::Bound};

pub(super) type PrefixMap<T> = BTreeMap<Box<[u8]>, T>;

/// Calls `visit` for each prefix of `key` in the map, the longest first. It takes one search for each, and for each branch between them.
pub(super) fn visit_prefixes<T>(map: &mut PrefixMap<T>, mut key: &[u8], mut visit: impl FnMut(&[u8], &mut T)) {
    while let Some((prefix, value)) = map.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back() {
        let common = prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
        key = &key[..common];
        if common == prefix.len() {
            visit(prefix, value);
            if key.split_off_last().is_none() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_visits_exactly_the_prefixes() {
        let texts = ["", "a", "aa", "ab", "aba", "abb", "b", "bab"];
        for subset in 0..1 << texts.len() {
            let chosen = texts.iter().enumerate().filter(|(index, _)| subset >> index & 1 == 1);
            let mut map: PrefixMap<&str> = chosen.map(|(_, text)| (text.as_bytes().into(), *text)).collect();
            for key in texts.into_iter().chain(["abab", "c", "ba"]) {
                let expected: Vec<_> = map.values().rev().copied().filter(|prefix| key.starts_with(prefix)).collect();
                let mut visited = Vec::new();
                visit_prefixes(&mut map, key.as_bytes(), |_, text| visited.push(*text));
                assert_eq!(visited, expected, "{key}");
            }
        }
    }
}
