//! Reads keys of the indexes in parallel with a replay, which would otherwise wait for the disk once for each logged write.

use std::{collections::BTreeMap, thread};

use parking_lot::Mutex;
use star_core::{Key, StarId};

use super::{IndexTree, tag, tagged};
use crate::Journal;

/// The most reads in flight.
const THREADS: usize = 8;

/// A thread takes this many keys at once.
const BATCH_KEYS: usize = 32;

/// Implements [`Journal::with_read_ahead`].
pub(crate) fn with_read_ahead<T>(
    journal: &Journal,
    keys: impl Iterator<Item = (StarId, Key)> + Send,
    replay: impl FnOnce() -> T,
) -> T {
    let trees: BTreeMap<StarId, &IndexTree> = journal.indexes().map(|(tree, _)| (tree.star, &**tree)).collect();
    if trees.is_empty() {
        return replay();
    }
    let remaining = Mutex::new(Some(keys));
    let next_batch = || {
        let batch: Vec<_> = remaining.lock().as_mut()?.take(BATCH_KEYS).collect();
        (!batch.is_empty()).then_some(batch)
    };
    let read_all = || {
        for (star, key) in std::iter::from_fn(next_batch).flatten() {
            if let Some(tree) = trees.get(&star) {
                drop(tree.read(&tagged(tag::OBJECT, key.as_str().as_bytes())));
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..THREADS {
            // The replay is only slower if a thread cannot start.
            drop(thread::Builder::new().name("index-reads".into()).spawn_scoped(scope, read_all));
        }
        let result = replay();
        *remaining.lock() = None;
        result
    })
}
