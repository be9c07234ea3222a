//! Finds the files of packs, and reads blobs from them, also while a prune rewrites them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use star_core::collections::Map;

use super::{
    Repository, RepositoryError, Result,
    cipher::PLAIN_BYTES_MAX,
    format::{Blob, Digest, PackId},
    names::{DAMAGE, PACKS, PackName, damaged_pack},
    pack::{Table, TableCopy},
    parallel::{self, REQUESTS_IN_FLIGHT},
    prune::BlobSet,
    storage::FileInfo,
};

/// The cached tables have at most about this many blobs and blocks.
const CACHED_WEIGHT_MAX: usize = 2 << 20;
/// How often a read follows a pack into a new file.
const READ_ATTEMPTS: usize = 4;

#[derive(Clone, Copy, Debug)]
pub(super) struct PackFile {
    pub(super) name: PackName,
    pub(super) has_its_size: bool,
    pub(super) stamp: u64,
}

impl PackFile {
    fn of(file: &FileInfo) -> Option<Self> {
        PackName::parse(&file.name).map(|name| Self { name, has_its_size: file.size == name.size, stamp: file.stamp })
    }
}

/// The files of all packs at one moment, and the reports of damage.
pub(super) struct Inventory {
    /// In ascending order, so that the newest file of a pack comes first.
    pub(super) files: Vec<PackFile>,
    pub(super) reports: BTreeMap<PackId, Vec<String>>,
}

impl Inventory {
    pub(super) fn read(repository: &Repository) -> Result<Self> {
        let mut files = Vec::new();
        repository.storage.list(PACKS, &mut |file| {
            files.extend(PackFile::of(&file));
            true
        })?;
        files.sort_by_key(|file| file.name);
        let mut reports = BTreeMap::<_, Vec<_>>::new();
        for file in repository.storage.list_all(DAMAGE)? {
            if let Some(pack) = damaged_pack(&file.name) {
                reports.entry(pack).or_default().push(file.name);
            }
        }
        Ok(Self { files, reports })
    }

    pub(super) fn files_of(&self, pack: PackId) -> &[PackFile] {
        let rest = &self.files[self.files.partition_point(|file| file.name.id < pack)..];
        &rest[..rest.partition_point(|file| file.name.id == pack)]
    }

    /// Returns whether a pack exists, and no damage of it is known.
    pub(super) fn is_intact(&self, pack: PackId) -> bool {
        self.files_of(pack).iter().any(|file| file.has_its_size) && !self.reports.contains_key(&pack)
    }

    /// Records damage, so that the next backup stores the pack's values again. Returns whether any was new.
    pub(super) fn report(&mut self, repository: &Repository, packs: impl IntoIterator<Item = PackId>) -> Result<bool> {
        let before = self.reports.len();
        for pack in packs {
            if self.is_intact(pack) {
                let name = pack.new_damage_report();
                repository.storage.put(&name, Bytes::new())?;
                self.reports.insert(pack, vec![name]);
            }
        }
        Ok(self.reports.len() > before)
    }
}

/// A reader of blobs.
pub(crate) struct Packs {
    repository: Repository,
    tables: Mutex<TableCache>,
    /// The packs in which it has met damage.
    damaged: Mutex<BTreeSet<PackId>>,
}

#[derive(Default)]
struct TableCache {
    /// The files of a pack that have a readable table.
    tables: Map<PackId, Arc<[(PackName, Table)]>>,
    weight: usize,
}

impl Packs {
    pub(crate) fn new(repository: &Repository) -> Self {
        Self { repository: repository.clone(), tables: Mutex::default(), damaged: Mutex::default() }
    }

    /// Returns the packs in which reads have met damage since the last call.
    pub(super) fn take_damaged(&self) -> BTreeSet<PackId> {
        std::mem::take(&mut self.damaged.lock())
    }

    pub(super) fn note_damage(&self, pack: PackId) {
        self.damaged.lock().insert(pack);
    }

    fn digest(&self, bytes: &[u8]) -> Digest {
        self.repository.cipher.digest(bytes)
    }

    /// Records the damage that reads have met.
    pub(crate) fn report_damage(&self) -> Result<()> {
        let damaged = self.take_damaged();
        if !damaged.is_empty() {
            Inventory::read(&self.repository)?.report(&self.repository, damaged)?;
        }
        Ok(())
    }

    /// Returns the verified bytes of each blob, or `None` for one that is missing or damaged.
    pub(crate) fn read(&self, blobs: &[Blob]) -> Result<Vec<Option<Bytes>>> {
        let mut order: Vec<usize> = (0..blobs.len()).collect();
        order.sort_by_key(|at| (blobs[*at].pack, blobs[*at].number));
        let groups: Vec<&[usize]> = order.chunk_by(|one, next| blobs[*one].pack == blobs[*next].pack).collect();
        let read = |group: &&[usize]| self.read_in_pack(&group.iter().map(|at| blobs[*at]).collect::<Vec<_>>());
        let mut values = vec![None; blobs.len()];
        for (at, value) in order.iter().zip(parallel::map(&groups, REQUESTS_IN_FLIGHT, read)?.into_iter().flatten()) {
            values[*at] = value;
        }
        Ok(values)
    }

    /// Calls `read` again if one of the pack's files was replaced meanwhile.
    pub(super) fn following_rewrites<T>(&self, pack: PackId, mut read: impl FnMut() -> Result<T>) -> Result<T> {
        for _ in 1..READ_ATTEMPTS {
            match read() {
                Err(RepositoryError::Removed(_)) => drop(self.tables.lock().tables.remove(&pack)),
                result => return result,
            }
        }
        read()
    }

    /// Lists a pack's files, the newest first.
    pub(super) fn list(&self, pack: PackId) -> Result<Vec<PackFile>> {
        let mut files = Vec::new();
        // A listing can miss both the old and the new file of a pack that is being rewritten.
        for _ in 0..2 {
            if files.is_empty() {
                files.extend(self.repository.storage.list_all(&pack.prefix())?.iter().filter_map(PackFile::of));
            }
        }
        files.sort_by_key(|file| file.name);
        Ok(files)
    }

    /// Returns fewer bytes for a range that is longer than any pack that Star writes.
    pub(super) fn read_range(&self, name: PackName, range: Range<u64>) -> Result<Bytes> {
        let range = range.start..range.end.min(range.start + PLAIN_BYTES_MAX);
        let name = name.to_string();
        self.repository.storage.get(&name, range)?.ok_or(RepositoryError::Removed(name))
    }

    /// Returns `None` if both copies are damaged.
    pub(super) fn read_table(&self, name: PackName) -> Result<Option<Table>> {
        let read = |copy| Table::read(&self.repository.cipher, name, copy, &|range| self.read_range(name, range));
        if let Some(table) = read(TableCopy::First)? {
            return Ok(Some(table));
        }
        self.note_damage(name.id);
        read(TableCopy::Last)
    }

    /// Reads a whole file, and passes the blobs of each readable block to `visit`, with the number of the first.
    ///
    /// Returns whether every byte of it is intact.
    pub(super) fn scan(&self, name: PackName, mut visit: impl FnMut(u32, Vec<Bytes>)) -> Result<bool> {
        let cipher = &self.repository.cipher;
        let bytes = self.read_range(name, 0..name.size.saturating_add(1))?;
        let within = |offset: u64| offset.min(bytes.len() as u64) as usize;
        let read =
            |copy| Table::read(cipher, name, copy, &|range| Ok(bytes.slice(within(range.start)..within(range.end))));
        let copies = [read(TableCopy::First)?, read(TableCopy::Last)?];
        let mut is_intact = copies.iter().all(Option::is_some) && bytes.len() as u64 == name.size;
        if let Some(table) = copies.iter().flatten().next() {
            for (index, block) in table.blocks.iter().enumerate() {
                match table.blobs(cipher, name.id, index, (&bytes, 0)) {
                    Some(blobs) => visit(block.first, blobs),
                    None => is_intact = false,
                }
            }
        }
        Ok(is_intact)
    }

    fn tables_of(&self, pack: PackId) -> Result<Arc<[(PackName, Table)]>> {
        if let Some(tables) = self.tables.lock().tables.get(&pack) {
            return Ok(Arc::clone(tables));
        }
        let mut tables = Vec::new();
        for file in self.list(pack)? {
            tables.extend(self.read_table(file.name)?.map(|table| (file.name, table)));
        }
        let tables: Arc<[_]> = tables.into();
        let mut cache = self.tables.lock();
        if cache.weight > CACHED_WEIGHT_MAX {
            *cache = TableCache::default();
        }
        cache.weight +=
            64 + tables.iter().map(|(_, table)| table.blob_count() + 16 * table.blocks.len()).sum::<usize>();
        cache.tables.insert(pack, Arc::clone(&tables));
        Ok(tables)
    }

    /// Reads blobs of one pack, which are in the order of their numbers.
    fn read_in_pack(&self, blobs: &[Blob]) -> Result<Vec<Option<Bytes>>> {
        let pack = blobs[0].pack;
        let mut values = vec![None; blobs.len()];
        self.following_rewrites(pack, || {
            self.tables_of(pack)?
                .iter()
                .try_for_each(|(name, table)| self.read_in_file(*name, table, blobs, &mut values))
        })?;
        Ok(values)
    }

    /// Fills in the values that are still missing. Adjacent blocks take one request.
    fn read_in_file(&self, name: PackName, table: &Table, blobs: &[Blob], values: &mut [Option<Bytes>]) -> Result<()> {
        let cipher = &self.repository.cipher;
        let missing = (0..blobs.len()).filter(|at| values[*at].is_none());
        let wanted: Vec<(usize, usize)> =
            missing.filter_map(|at| Some((table.block_of(blobs[at].number)?, at))).collect();
        let range_of = |(index, _): &(usize, usize)| &table.blocks[*index].range;
        for adjacent in wanted.chunk_by(|one, next| range_of(next).start <= range_of(one).end) {
            let range = range_of(&adjacent[0]).start..range_of(&adjacent[adjacent.len() - 1]).end;
            let bytes = self.read_range(name, range.clone())?;
            for of_block in adjacent.chunk_by(|one, next| one.0 == next.0) {
                let index = of_block[0].0;
                let found = table.blobs(cipher, name.id, index, (&bytes, range.start)).unwrap_or_default();
                for (_, at) in of_block {
                    let blob = &blobs[*at];
                    let value = found.get((blob.number - table.blocks[index].first) as usize);
                    values[*at] = match value.filter(|value| cipher.digest(value) == blob.digest) {
                        // A slice would keep its whole block in memory.
                        Some(value) if found.len() > 1 => Some(Bytes::copy_from_slice(value)),
                        Some(value) => Some(value.clone()),
                        None => {
                            self.note_damage(name.id);
                            None
                        }
                    };
                }
            }
        }
        Ok(())
    }

    /// Reads a whole file. Returns those of the `live` blobs that it has, and whether every byte of it is intact.
    pub(super) fn check(&self, name: PackName, live: &BlobSet) -> Result<(BlobSet, bool)> {
        let mut found = BlobSet::default();
        let is_intact = self.scan(name, |first, blobs| {
            for (number, bytes) in
                (first..).zip(blobs).filter(|(number, bytes)| live.contains(*number) && !bytes.is_empty())
            {
                found.insert(number, self.digest(&bytes));
            }
        })?;
        // The sum cannot show which blob differs.
        if found.count == live.count && found != *live {
            return Ok((BlobSet::default(), false));
        }
        Ok((found, is_intact))
    }
}
