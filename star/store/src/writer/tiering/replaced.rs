//! Evicts the chunks of a replaced or deleted object at once, so that the next version reuses their memory.
//!
//! The leader deletes them only after a delay, because a reader may have just begun. Such a reader gets them from disk meanwhile.

use star_core::{Key, StarId, object::RunId, store::Store};

use crate::writer::MappedStore;

/// The most chunks that one turn visits.
const CHUNKS_PER_TURN: usize = 256;

/// A run that has lost its last reference.
#[derive(Debug)]
pub(super) struct ReplacedRun {
    star: StarId,
    run: RunId,
    /// The last chunk that was visited.
    after: Option<Key>,
}

impl MappedStore {
    /// Records that an object or hold no longer references these runs.
    pub(in crate::writer) fn on_runs_released(&mut self, star: StarId, runs: &[RunId]) {
        // A replay has no turns, and the leader deletes the chunks soon after it.
        if matches!(self.tiering.disk, super::Disk::IoPool(_)) && self.can_evict() {
            let garbage = self.catalogs[usize::from(star.0)].garbage();
            let unreferenced = runs.iter().filter(|run| garbage.contains(run));
            self.tiering.replaced.extend(unreferenced.map(|run| ReplacedRun { star, run: *run, after: None }));
        }
    }

    #[cold]
    pub(super) fn evict_replaced(&mut self) {
        let mut left = CHUNKS_PER_TURN;
        while left > 0
            && let Some(ReplacedRun { star, run, after }) = self.tiering.replaced.pop_front()
        {
            if !self.catalog(star).garbage().contains(&run) || !self.can_evict() {
                continue;
            }
            let prefix = run.chunk_prefix();
            let resident = self.resident_keys(star, &prefix, after.as_ref().map(Key::as_str));
            let mut keys: Vec<Key> = resident.take(left).map(Key::new).collect();
            for key in &keys {
                if let Some((block, _)) = self.disk_copy(key).filter(|(block, _)| !block.is_evicted()) {
                    self.evict_now(block);
                }
            }
            left -= keys.len();
            if left == 0 {
                self.tiering.replaced.push_front(ReplacedRun { star, run, after: keys.pop() });
            }
        }
    }
}
