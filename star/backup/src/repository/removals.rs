//! Tells a pruned run from a lost one. A prune leaves a tombstone, so packs of a run without any other file show a loss.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Repository, Result, RunId,
    error::unless_removed,
    format::Segment,
    migrate,
    names::{FINISHED, HAS_TOMBSTONES},
    packs::Inventory,
    runs::{Listing, RunFiles},
};

/// All runs and packs of a repository.
pub(super) struct Contents {
    /// Includes the runs of which only packs are left.
    pub(super) listing: Listing,
    /// Newer than `listing`.
    pub(super) inventory: Inventory,
    /// The removed runs that have packs, and no tombstone yet.
    pub(super) unrecorded: BTreeSet<RunId>,
}

impl Repository {
    /// Returns whether a prune has removed a run, or has begun to.
    pub fn is_pruned(&self, run: RunId) -> Result<bool> {
        self.has_file(&run.tombstone())
    }

    /// Makes a run unreadable instead of interrupted, if it has lost its records and its marker. The caller knows that it has finished.
    pub fn confirm_finished(&self, run: RunId) -> Result<()> {
        if self.files_of_run(run)?.lacks_outcome() {
            self.storage.put(&run.marker(), Bytes::new())?;
        }
        Ok(())
    }

    /// Returns whether a later run shares blobs with `run` that only its record can have named. A checkpoint names only values.
    fn was_parent(&self, run: RunId, listing: &Listing) -> Result<bool> {
        for (later, _) in listing.range(run..).filter(|(_, files)| files.has_ended()) {
            let Some(record) = unless_removed(self.read_record(*later))?.flatten() else { continue };
            if record.segments.iter().flat_map(Segment::blobs).any(|blob| blob.pack.run == run)
                || !listing[&run].has_checkpoint() && record.packs.iter().any(|(pack, ..)| pack.run == run)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn has_file(&self, name: &str) -> Result<bool> {
        Ok(self.storage.list_all(name)?.iter().any(|file| file.name == name))
    }

    pub(super) fn read_contents(&self) -> Result<Contents> {
        let mut listing = self.list_runs()?;
        let inventory = Inventory::read(self)?;
        let mut writers: BTreeSet<RunId> = inventory.files.iter().map(|file| file.name.id.run).collect();
        for run in &writers {
            let Some(files) = listing.get(run).filter(|files| files.lacks_outcome()).cloned() else { continue };
            // It may have written further files since the listing.
            if self.was_parent(*run, &listing)? && self.files_of_run(*run)? == files {
                listing.insert(*run, RunFiles { is_lost: true, ..files });
            }
        }
        writers.retain(|run| !listing.get(run).is_some_and(|files| files.has_ended() || files.is_resumable()));
        let mut unrecorded = BTreeSet::new();
        if !writers.is_empty() {
            if !self.has_file(HAS_TOMBSTONES)? {
                unrecorded = migrate::pruned_without_tombstones(self, &listing, &inventory, &writers)?;
            }
            for run in self.storage.list_all(FINISHED)?.iter().filter_map(|file| RunId::of_tombstone(&file.name)) {
                writers.remove(&run);
                unrecorded.remove(&run);
            }
        }
        for run in &writers - &unrecorded {
            // It may have begun since the listing, and even have been pruned.
            let files = self.files_of_run(run)?;
            if files.has_ended() || files.is_resumable() || self.is_pruned(run)? {
                continue;
            }
            if files.is_cancelled() {
                unrecorded.insert(run);
            } else {
                listing.insert(run, RunFiles { is_lost: true, ..files });
            }
        }
        Ok(Contents { listing, inventory, unrecorded })
    }

    /// Writes the tombstones of `runs`, which must include all of [`Contents::unrecorded`].
    pub(super) fn record_removals(&self, runs: &BTreeSet<RunId>) -> Result<()> {
        runs.iter().try_for_each(|run| self.storage.put(&run.tombstone(), Bytes::new()))?;
        if !self.has_file(HAS_TOMBSTONES)? {
            self.storage.put(HAS_TOMBSTONES, Bytes::new())?;
        }
        Ok(())
    }
}
