//! Deletes the packs that no run needs, and rewrites those of which runs need only a part.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Repository, RepositoryError, Result, RunId,
    error::unless_removed,
    live_blobs::{BlobSet, LiveBlobs},
    names::PackName,
    pack::PackBuilder,
    packs::{Inventory, PackFile, Packs},
    parallel::{self, REQUESTS_IN_FLIGHT},
};

/// A pack is rewritten if that saves this part of it. So a repository is at most a quarter larger than necessary.
const DEAD_SHARE_MIN: f64 = 0.2;
/// Progress is reported after so many packs.
const BATCH_PACKS: usize = 64;

pub(super) struct Reclaimer<'a> {
    pub(super) repository: &'a Repository,
    pub(super) packs: &'a Packs,
    pub(super) live: &'a LiveBlobs,
    /// The runs whose packs stay whole.
    pub(super) resumable: &'a BTreeSet<RunId>,
    pub(super) is_dry_run: bool,
}

impl Reclaimer<'_> {
    /// Returns the freed bytes. All deletes come before the first rewrite, which needs space.
    pub(super) fn run(&self, inventory: &Inventory, on_progress: &mut dyn FnMut(u64, u64)) -> Result<u64> {
        let packs = inventory.files.chunk_by(|one, next| one.name.id == next.name.id);
        let is_whole =
            |file: &PackFile| self.resumable.contains(&file.name.id.run) || self.live.whole.contains(&file.name.id);
        let (used, unused): (Vec<_>, Vec<_>) = packs
            .filter(|files| !is_whole(&files[0]))
            .partition(|files| self.live.packs.contains_key(&files[0].name.id));
        let total = (used.len() + unused.len()) as u64;
        let mut done = 0;
        let mut freed = 0;
        for batch in unused.chunks(BATCH_PACKS) {
            freed += parallel::map(batch, REQUESTS_IN_FLIGHT, |files| self.delete(files))?.iter().sum::<u64>();
            done += batch.len() as u64;
            on_progress(done, total);
        }
        for batch in used.chunks(BATCH_PACKS) {
            let shares =
                parallel::map(batch, REQUESTS_IN_FLIGHT, |files| unless_removed(self.dead_share(files[0].name)))?;
            for (files, share) in batch.iter().zip(shares) {
                freed += unless_removed(self.shrink(files, share.unwrap_or(0.0)))?.unwrap_or(0);
                done += 1;
                on_progress(done, total);
            }
        }
        Ok(freed)
    }

    fn delete(&self, files: &[PackFile]) -> Result<u64> {
        if !self.is_dry_run {
            files.iter().try_for_each(|file| self.repository.storage.delete(&file.name.to_string()))?;
        }
        Ok(files.iter().map(|file| file.name.size).sum())
    }

    fn dead_share(&self, name: PackName) -> Result<f64> {
        let live = &self.live.packs[&name.id];
        if live.count >= name.blobs {
            return Ok(0.0);
        }
        Ok(self.packs.read_table(name)?.map_or(0.0, |table| table.dead_share(|number| live.contains(number))))
    }

    /// Leaves one file of a pack. A file is deleted only in favour of a lesser one that was read, so concurrent prunes keep the least.
    fn shrink(&self, files: &[PackFile], dead_share: f64) -> Result<u64> {
        let newest = files[0].name;
        let live = &self.live.packs[&newest.id];
        if dead_share >= DEAD_SHARE_MIN {
            if self.is_dry_run {
                return Ok(self.delete(files)? - (newest.size as f64 * (1.0 - dead_share)) as u64);
            }
            let Some((name, bytes)) = self.without_dead_blobs(newest, live)? else { return Ok(0) };
            self.repository.storage.put(&name.to_string(), bytes)?;
            if !self.has_all(name, live)? {
                return Err(RepositoryError::Lost(name.to_string()));
            }
            return Ok(self.delete(files)? - name.size);
        }
        if files.len() > 1 && (self.is_dry_run || self.has_all(newest, live)?) {
            return self.delete(&files[1..]);
        }
        Ok(0)
    }

    fn has_all(&self, name: PackName, live: &BlobSet) -> Result<bool> {
        let (found, is_intact) = self.packs.check(name, live)?;
        if !is_intact {
            self.packs.note_damage(name.id);
        }
        Ok(is_intact && found == *live)
    }

    /// Returns a smaller file with the live blobs; `None` if there is none, or if the old one is damaged.
    fn without_dead_blobs(&self, name: PackName, live: &BlobSet) -> Result<Option<(PackName, Bytes)>> {
        let cipher = &self.repository.cipher;
        let mut builder = PackBuilder::new(name.id);
        let mut found = BlobSet::default();
        let is_intact = self.packs.scan(name, |first, mut blobs| {
            for (number, bytes) in (first..).zip(&mut blobs) {
                if !live.contains(number) {
                    bytes.clear();
                } else if !bytes.is_empty() {
                    found.insert(number, cipher.digest(bytes));
                }
            }
            builder.add_block(cipher, &blobs.concat(), blobs.iter().map(|bytes| bytes.len() as u32).collect());
        })?;
        if !is_intact {
            self.packs.note_damage(name.id);
        }
        // A prune that keeps fewer runs may have removed blobs meanwhile.
        Ok(Some(builder.finish(cipher)).filter(|(new, _)| is_intact && found == *live && new.size < name.size))
    }
}
