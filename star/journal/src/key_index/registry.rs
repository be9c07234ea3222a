//! The key indexes of a running journal: which one each snapshot names, and when their directories are created and removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use parking_lot::Mutex;
use star_core::{StarId, planted::is_planted};

use super::{FlushRequest, IndexTree, link_copy, step::RESERVE_BYTES_MAX};
use crate::{
    directory::{Directory, Listing, Name},
    shared::Shared,
};

/// The number of the directory that keeps a damaged index until its star is served again.
pub(super) const DAMAGED_ID: u64 = 0;

/// The index that has the changes of a flush; `None` if that has failed.
pub type CheckpointResult = Option<Arc<IndexTree>>;

#[derive(Debug, Default)]
pub(crate) struct Registry {
    state: Mutex<State>,
    /// The result of the last flush, until the server takes it.
    pub(crate) result: Mutex<Option<CheckpointResult>>,
}

#[derive(Debug, Default)]
struct State {
    /// All directories, with their trees if those are open.
    directories: BTreeMap<(StarId, u64), Option<Arc<IndexTree>>>,
    /// The index that a restart would use for each star. Only a snapshot may change that one.
    published: BTreeMap<StarId, u64>,
    /// The stars that the server serves from intact files.
    intact: BTreeSet<StarId>,
    /// The highest id so far. No directory gets the id of a removed one, because the last handle of a merged table removes its file by path.
    last_id: u64,
}

impl Registry {
    pub(crate) fn new(listing: &Listing, published: impl Iterator<Item = Arc<IndexTree>>) -> Self {
        let mut state = State::default();
        for (star, id) in listing.indexes() {
            state.directories.insert((star, id), None);
            state.last_id = state.last_id.max(id);
        }
        for index in published {
            state.published.insert(index.star, index.id);
            state.last_id = state.last_id.max(index.id);
            state.directories.insert((index.star, index.id), Some(index));
        }
        Self { state: Mutex::new(state), result: Mutex::default() }
    }

    pub(crate) fn trees(&self) -> Vec<Arc<IndexTree>> {
        self.state.lock().directories.values().flatten().cloned().collect()
    }

    pub(crate) fn is_published(&self, index: &IndexTree) -> bool {
        self.state.lock().published.get(&index.star) == Some(&index.id)
    }

    pub(crate) fn set_intact(&self, star: StarId, is_intact: bool) {
        let intact = &mut self.state.lock().intact;
        if is_intact {
            intact.insert(star)
        } else {
            intact.remove(&star)
        };
    }

    /// Reports the indexes' sizes to the disk's reserve and to the ballast. Each must hold a step of a compaction.
    pub(crate) fn measure(&self, shared: &Shared) {
        let trees = self.trees();
        let smallest_step = |index: &Arc<IndexTree>| {
            let version = index.tree.current_version();
            let largest_table = version.iter_tables().map(|table| table.metadata.file_size).max();
            (2 * largest_table.unwrap_or_default()).min(version.bytes())
        };
        shared.gauges.merge_bytes.store(trees.iter().map(smallest_step).max().unwrap_or_default(), Relaxed);
        let sizes: Vec<u64> = trees.iter().map(|index| index.bytes()).collect();
        shared.gauges.index_bytes.store(sizes.iter().sum(), Relaxed);
        shared
            .gauges
            .compaction_bytes
            .store(sizes.iter().max().map_or(0, |bytes| RESERVE_BYTES_MAX.min(*bytes)), Relaxed);
        if !sizes.is_empty() {
            super::measure_cache();
        }
    }

    /// Returns the index that a flush writes to. That is a copy if the published one must stay as it is.
    pub(crate) fn target(
        &self,
        directory: &Directory,
        star: StarId,
        request: &FlushRequest,
    ) -> io::Result<Arc<IndexTree>> {
        let must_stay = |base: &IndexTree| {
            !request.is_snapshot && self.is_published(base) && !is_planted("index-repair-overwrites-snapshot")
        };
        if let Some(base) = request.base.as_ref().filter(|base| !must_stay(base)) {
            return Ok(Arc::clone(base));
        }
        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.directories.insert((star, id), None);
        drop(state);
        let index = create(directory, star, id, request.base.as_deref()).map(Arc::new);
        match &index {
            Ok(index) => drop(self.state.lock().directories.insert((star, id), Some(Arc::clone(index)))),
            Err(_) => self.remove(directory, star, id)?,
        }
        index
    }

    /// Records that a star's snapshot is durable, and which index it names. Removes the star's other indexes.
    pub(crate) fn publish(&self, directory: &Directory, star: StarId, index: Option<&IndexTree>) -> io::Result<()> {
        let kept = index.map(|index| index.id);
        let mut state = self.state.lock();
        state.published.remove(&star);
        state.published.extend(kept.map(|id| (star, id)));
        let others = state.directories.range((star, DAMAGED_ID + 1)..=(star, u64::MAX));
        let others: Vec<_> =
            others.filter(|((_, id), _)| Some(*id) != kept).map(|((_, id), old)| (*id, old.clone())).collect();
        drop(state);
        for (id, old) in others {
            if let Some(old) =
                old.filter(|old| old.damaged_since().is_some() && !is_planted("index-damaged-files-removed"))
            {
                self.keep_damaged(directory, &old)?;
            }
            self.remove(directory, star, id)?;
        }
        Ok(())
    }

    /// The star's new copy may never be completed, and this index may then have the last copy of some objects.
    fn keep_damaged(&self, directory: &Directory, index: &IndexTree) -> io::Result<()> {
        let path = directory.path_of(Name::Index(index.star, DAMAGED_ID));
        index.is_closed.store(true, Relaxed);
        let _exclusive = index.writing.write();
        directory.remove(&path)?;
        crate::fs::if_found(directory.fs.rename(&index.path, &path))?;
        self.state.lock().directories.insert((index.star, DAMAGED_ID), None);
        Ok(())
    }

    /// Removes the damaged indexes of stars that the server serves again.
    pub(crate) fn remove_repaired(&self, directory: &Directory) -> io::Result<()> {
        let state = self.state.lock();
        let is_kept = |star: &StarId| state.directories.contains_key(&(*star, DAMAGED_ID));
        let repaired: Vec<StarId> = state.intact.iter().copied().filter(is_kept).collect();
        drop(state);
        repaired.into_iter().try_for_each(|star| self.remove(directory, star, DAMAGED_ID))
    }

    /// Removes an index that no snapshot names.
    pub(crate) fn discard(&self, directory: &Directory, index: &IndexTree) -> io::Result<()> {
        self.remove(directory, index.star, index.id)
    }

    fn remove(&self, directory: &Directory, star: StarId, id: u64) -> io::Result<()> {
        let index = self.state.lock().directories.get(&(star, id)).cloned().flatten();
        index.iter().for_each(|index| index.is_closed.store(true, Relaxed));
        let _exclusive = index.as_ref().map(|index| index.writing.write());
        directory.remove(&directory.path_of(Name::Index(star, id)))?;
        // The scrubber may keep the tree for hours.
        if let Some(index) = &index {
            *index.copied.lock() = None;
            index.tree.close_files();
        }
        self.state.lock().directories.remove(&(star, id));
        Ok(())
    }
}

/// Creates an empty index, or a copy of `base`.
fn create(directory: &Directory, star: StarId, id: u64, base: Option<&IndexTree>) -> io::Result<IndexTree> {
    let path = directory.path_of(Name::Index(star, id));
    if let Some(base) = base {
        let _exclusive = base.writing.write();
        link_copy(&base.path, &path)?;
    }
    let index = IndexTree::open(star, id, &path)?;
    if let Some(base) = base {
        *index.totals.lock() = base.totals();
        if let Some(since) = base.damaged_since() {
            index.damaged_since.get_or_init(|| since);
        }
    }
    directory.sync()?;
    Ok(index)
}
