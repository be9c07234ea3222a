//! Merges a star's resident keys with its cold keys.

use std::sync::Arc;

use star_core::StarId;
use star_journal::{Interval, KeyRange};

use super::ColdKeys;
use crate::writer::keys::{SortedKeys, keys_in_order};

/// A blocking read takes this many objects at first, and then twice as many each time.
const READ_OBJECTS_MIN: usize = 8;
const READ_OBJECTS_MAX: usize = 1024;

impl ColdKeys {
    /// Returns what the scan that was last asked for has read from a position on.
    pub(crate) fn fetched_interval(&self, star: StarId, position: &[u8]) -> Option<&Arc<Interval>> {
        self.cache.interval_at(star, position, self.generation_of(star))
    }

    /// Implements [`star_core::store::Objects::list`].
    pub(crate) fn list_keys(
        &self,
        keys: &SortedKeys,
        star: StarId,
        prefix: &str,
        after: Option<&str>,
        visit: &mut dyn FnMut(&str) -> bool,
    ) {
        let mut resident = keys_in_order(keys, star, prefix, after).peekable();
        let Some((index, tree)) = self.stars.get(&star).and_then(|index| Some((index, index.cold_tree()?))) else {
            resident.all(visit);
            return;
        };
        let mut rest = KeyRange::new(prefix, after);
        let mut count = READ_OBJECTS_MIN;
        while rest.start < rest.end {
            let read;
            let interval = if let Some(fetched) = self.fetched_interval(star, &rest.start) {
                &**fetched
            } else {
                self.count_blocking_read();
                read = match tree.read_interval(&rest, count) {
                    Ok(interval) => interval,
                    Err(fault) => return self.on_failed_read(star, &fault),
                };
                count = READ_OBJECTS_MAX.min(2 * count);
                &read
            };
            let cold = interval.from(&rest.start).iter().map(|(key, _)| key.as_str());
            let mut cold =
                cold.take_while(|key| key.starts_with(prefix)).filter(|key| !index.is_changed(key)).peekable();
            loop {
                let next_cold = cold.peek().copied();
                let is_next =
                    |key: &&str| next_cold.map_or(key.as_bytes() < &interval.range.end[..], |cold| *key <= cold);
                let Some(key) = resident.next_if(is_next).or(next_cold) else { break };
                cold.next_if_eq(&key);
                if !visit(key) {
                    return;
                }
            }
            rest.start.clone_from(&interval.range.end);
        }
    }
}
