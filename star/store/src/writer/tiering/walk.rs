//! A resumable cursor over all keys of the store, for background work in small steps. The store may change between two steps.

use std::{collections::BTreeSet, ops::Bound};

use compact_str::CompactString;
use star_core::{Key, StarId};

/// A position among the keys: star by star, and in order within a star.
#[derive(Debug, Default)]
pub(super) struct Walk {
    star: usize,
    after: Option<CompactString>,
}

impl Walk {
    /// Returns the position behind a key, which need not exist.
    pub(super) fn after(key: &Key, stars: u16) -> Self {
        Self { star: key.star(stars).0.into(), after: Some(key.as_str().into()) }
    }

    /// Returns the position before the first key of a star.
    pub(super) fn at(star: StarId) -> Self {
        Self { star: star.0.into(), after: None }
    }

    /// Returns the next key, or `None` at the end. A key that exists throughout the walk is returned exactly once.
    pub(super) fn next(&mut self, keys: &[BTreeSet<CompactString>]) -> Option<Key> {
        loop {
            let begin = self.after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            self.after = keys.get(self.star)?.range::<CompactString, _>((begin, Bound::Unbounded)).next().cloned();
            match &self.after {
                Some(key) => return Some(Key::new(key.as_str())),
                None => self.star += 1,
            }
        }
    }
}
