//! Reserves the pages of a sparse store file before they are used, and finds those that were written.
//!
//! Any access to a hole in tmpfs allocates a page, and raises SIGBUS if there is none. So a page is reserved before a block
//! uses it, and released only after readers have had time to leave that block.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::{FileExt, MetadataExt},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use rustix::{
    fs::{FallocateFlags, SeekFrom, fallocate, fstatfs, seek},
    io::{Errno, retry_on_intr},
};
use star_core::memory::{Budget, Consumer};

use crate::{
    alloc::{Backing, GUARD_BYTES},
    index::{Buckets, Extent, Table},
    layout::{BUCKET_WORDS, Geometry, WORD},
    machine::{Machine, Need},
    mapping::HUGE_BYTES,
    memory::Memory,
};

/// Returns the bytes of memory or disk that a file takes.
pub(crate) fn allocated_bytes(file: &File) -> u64 {
    file.metadata().map_or(0, |found| found.blocks() * 512)
}

/// Returns the buckets of the index that may be other than zero. A scan of the others would allocate their pages.
pub(crate) fn written_buckets(file: &File, memory: &Memory, geometry: &Geometry) -> Buckets {
    let table = Table::new(geometry);
    if allocated_bytes(file) >= geometry.file_bytes as u64 {
        return table.all();
    }
    let written = |buckets: Range<u64>| {
        let bytes = Table::bytes_of(buckets);
        (end_of_data(file, bytes.start as u64..bytes.end as u64) - bytes.start as u64) / (BUCKET_WORDS * WORD) as u64
    };
    // Empty buckets in use may never have been written.
    let in_use = Some(Extent::load(memory)).filter(|extent| extent.is_valid(&table)).map_or(1, Extent::used);
    Buckets {
        homes: written(0..table.buckets).max(in_use),
        overflow: written(table.buckets..table.buckets + table.overflow),
    }
}

/// Returns the offset from which the rest of `range` is a hole.
fn end_of_data(file: &File, range: Range<u64>) -> u64 {
    let mut end = range.start;
    while end < range.end {
        match seek(file, SeekFrom::Data(end)) {
            Ok(data) if data < range.end => end = seek(file, SeekFrom::Hole(data)).unwrap_or(range.end).max(data + 1),
            Ok(_) | Err(Errno::NXIO) => break,
            Err(_) => return range.end,
        }
    }
    end.min(range.end)
}

/// A store file whose pages are reserved on demand.
#[derive(Clone, Debug)]
pub(crate) struct SparseFile {
    file: Arc<File>,
    /// The mapping, if reserved pages are to become huge pages.
    huge: Option<Arc<Memory>>,
}

impl SparseFile {
    pub(crate) fn new(file: &File, huge: Option<Arc<Memory>>) -> io::Result<Self> {
        Ok(Self { file: Arc::new(file.try_clone()?), huge })
    }

    pub(crate) fn machine(&self) -> Option<Machine> {
        fstatfs(&*self.file).ok().map(|file_system| Machine::measure(&file_system))
    }

    /// Reserves `range`, and changes no byte. Everything from `region_at` up to the range is reserved already.
    pub(crate) fn reserve(&self, region_at: usize, range: Range<usize>) -> io::Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let at = range.start as u64;
        let bytes = range.len() as u64;
        match retry_on_intr(|| fallocate(&*self.file, FallocateFlags::empty(), at, bytes)) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.fill_holes(at..at + bytes)?,
            result => result?,
        }
        if let Some(memory) = &self.huge {
            // A huge page that reaches beyond the reserved part would allocate what no budget has allowed.
            let start = (range.start / HUGE_BYTES * HUGE_BYTES).max(region_at);
            memory.make_huge(start..range.end);
        }
        Ok(())
    }

    /// Frees the memory of `range`. A file system without holes keeps it.
    fn punch_hole(&self, range: Range<u64>) {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let _ = retry_on_intr(|| fallocate(&*self.file, flags, range.start, range.end - range.start));
    }

    /// Writes zeros into the holes of `range`, for a file system without `fallocate`.
    fn fill_holes(&self, range: Range<u64>) -> io::Result<()> {
        let zeros = vec![0; 1 << 20];
        let mut at = range.start;
        while at < range.end {
            at = seek(&*self.file, SeekFrom::Hole(at))?;
            let data = match seek(&*self.file, SeekFrom::Data(at)) {
                Err(Errno::NXIO) => range.end,
                data => data?.min(range.end),
            };
            let bytes = data.saturating_sub(at).min(zeros.len() as u64);
            self.file.write_all_at(&zeros[..bytes as usize], at)?;
            at += bytes.max(1);
        }
        Ok(())
    }
}

/// The number of automatic stores in this process.
static OWN_STORES: AtomicU64 = AtomicU64::new(0);

/// A store's part of the memory of its machine, and of its process's budget.
#[derive(Debug)]
pub(crate) struct Share {
    /// The directory of the cluster's stores on this machine.
    directory: PathBuf,
    /// The most stores that were there at once. A server that restarts must find its share unused.
    stores: u64,
    /// The bytes that the store needs for what it cannot evict. 0 if a key index can move its keys to disk.
    resident_bytes: Arc<AtomicU64>,
}

impl Share {
    pub(crate) fn new(directory: PathBuf, resident_bytes: Arc<AtomicU64>) -> Self {
        OWN_STORES.fetch_add(1, Relaxed);
        Self { directory, stores: 1, resident_bytes }
    }

    /// Returns how far the area may grow. It has `reserved_bytes`, and the whole file takes `file_bytes`.
    fn limit(&mut self, machine: &Machine, reserved_bytes: u64, file_bytes: u64) -> u64 {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
        self.stores = self.stores.max(files.count() as u64);
        let budget = Budget::current();
        let limit = |store_bytes: u64, key_bytes: u64| {
            let share_bytes = (machine.budget() / self.stores).min(store_bytes / self.own_stores());
            let key_excess_bytes = Consumer::Keys.used_bytes().saturating_sub(key_bytes) / self.own_stores();
            (reserved_bytes + share_bytes.saturating_sub(file_bytes)).saturating_sub(key_excess_bytes)
        };
        let by_share = limit(budget.own_store_bytes(), budget.share(Consumer::Keys));
        // A smaller limit would free none of these bytes, and only refuse writes. So they go before the other shares.
        let for_resident = limit(budget.share(Consumer::Store), budget.resident_key_bytes());
        by_share.max(for_resident.min(self.resident_bytes.load(Relaxed)))
    }

    /// Returns how many stores share the process's budget.
    fn own_stores(&self) -> u64 {
        OWN_STORES.load(Relaxed).clamp(1, self.stores)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        OWN_STORES.fetch_sub(1, Relaxed);
    }
}

/// A region of a sparse file that holds blocks: the object area, or the marks.
#[derive(Debug)]
pub(crate) struct Region {
    pub(crate) file: SparseFile,
    /// Its offsets in the file.
    pub(crate) range: Range<usize>,
    /// `None` for a region of which every byte is [essential](Need::Essential).
    pub(crate) share: Option<Share>,
    /// The bytes that an earlier incarnation has reserved. Using them takes no further memory.
    pub(crate) inherited_bytes: u64,
}

impl Backing for Region {
    fn bytes_max(&self) -> u64 {
        self.range.len() as u64
    }

    fn limit(&mut self, reserved_bytes: u64, need: Need) -> u64 {
        let reserved_bytes = reserved_bytes.max(self.inherited_bytes);
        let Some(machine) = self.file.machine() else { return reserved_bytes };
        let limit = match (&mut self.share, need) {
            (Some(share), Need::Values) => {
                let by_share = share.limit(&machine, reserved_bytes, allocated_bytes(&self.file.file));
                by_share.min(reserved_bytes.saturating_add(machine.available(need)))
            }
            _ => reserved_bytes.saturating_add(machine.available(Need::Essential)),
        };
        limit.min(self.bytes_max())
    }

    fn reserve(&mut self, range: Range<u64>) -> io::Result<()> {
        let at = self.range.start;
        self.file.reserve(at, at + range.start as usize..(at + (range.end + GUARD_BYTES) as usize).min(self.range.end))
    }

    fn release(&mut self, range: Range<u64>, pinned: &BTreeSet<u64>) {
        self.inherited_bytes = 0;
        let at = self.range.start as u64;
        let kept = pinned.range(range.start.saturating_sub(GUARD_BYTES)..).copied().take_while(|pin| *pin < range.end);
        let mut start = range.start;
        for end in kept.chain([range.end]) {
            if start < end {
                self.file.punch_hole(at + start..at + end);
            }
            start = start.max(end + GUARD_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filling_holes_keeps_the_data_between_them() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(8 << 20).unwrap();
        file.write_all_at(b"kept", 2 << 20).unwrap();
        assert!((2 << 20..=4 << 20).contains(&end_of_data(&file, 0..8 << 20)));
        assert_eq!(end_of_data(&file, 6 << 20..8 << 20), 6 << 20);
        SparseFile::new(&file, None).unwrap().fill_holes(0..6 << 20).unwrap();
        let mut bytes = [0; 4];
        file.read_exact_at(&mut bytes, 2 << 20).unwrap();
        assert_eq!((&bytes, allocated_bytes(&file)), (b"kept", 6 << 20));
    }
}
