//! The keys of a store that are only on disk, and how a protocol waits for them without blocking its thread.

pub(crate) mod merge;

use compact_str::CompactString;

use self::merge::Merge;
use crate::{ids::StarId, key::Key, time::Time};

/// Whether the answers about some keys are in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// They are, until the end of the turn.
    Ready,
    /// They are being read. Ask again after [`crate::store::Space::take_fetched`] has returned any key.
    Pending,
    /// The index cannot be read there. The keys must not be taken for absent.
    Damaged,
}

/// The index of a store that has more keys than memory.
///
/// The methods of [`Store`](super::Store) answer for every key. For one that was not fetched they block on the disk, and those that
/// only read panic if the index is damaged there.
pub trait KeyIndex {
    /// Starts to read what the index has of a key. `by_client`: a client reads the key, and may do so again soon.
    fn fetch_key(&self, key: &Key, by_client: bool) -> Availability;

    /// Starts to read the keys that a scan visits, with their headers and small values.
    fn fetch_scan(&self, scan: &KeyScan) -> Availability;

    /// Returns whether a star may have keys that are not in memory.
    fn has_cold_keys(&self, star: StarId) -> bool;

    /// Returns whether changed keys fill the memory, so that changes without a client should wait.
    fn awaits_checkpoint(&self) -> bool;

    /// Returns whether memory that a value lacks now will be free after a flush.
    fn will_have_space(&self, value_bytes: usize) -> bool;

    /// Returns when a star's index was found to be damaged.
    fn damaged_since(&self, star: StarId) -> Option<Time>;
}

/// A source of sorted keys, with the arguments of [`crate::store::Objects::list`].
pub type ListKeys<'a> = dyn Fn(StarId, &str, Option<&str>, &mut dyn FnMut(&str) -> bool) + 'a;

/// The keys that one request visits in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyScan {
    /// The stars whose keys are visited.
    pub stars: Vec<StarId>,
    /// What each key begins with.
    pub prefix: CompactString,
    /// The keys come after this one.
    pub after: Option<CompactString>,
    /// The most keys or common prefixes.
    pub limit: usize,
    /// Set for a client's list, which skips keys.
    pub(crate) names: Option<NameFilter>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NameFilter {
    pub(crate) within: Vec<CompactString>,
    pub(crate) delimiter: CompactString,
}

impl KeyScan {
    /// Describes a call of [`crate::store::Objects::list`] that visits up to `limit` keys.
    pub fn of_star(star: StarId, prefix: &str, after: Option<&str>, limit: usize) -> Self {
        Self { stars: vec![star], prefix: prefix.into(), after: after.map(Into::into), limit, names: None }
    }

    /// Makes the calls of `list` that the request would make.
    pub fn run(&self, list: &ListKeys<'_>) {
        let after = self.after.as_deref();
        if let Some(NameFilter { within, delimiter }) = &self.names {
            let names = Merge::new(list, self.stars.iter().copied(), (&self.prefix, within, delimiter), after);
            return names.take(self.limit).for_each(drop);
        }
        for star in &self.stars {
            let mut visited = 0;
            list(*star, &self.prefix, after, &mut |_| {
                visited += 1;
                visited < self.limit
            });
        }
    }
}
