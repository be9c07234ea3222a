//! The files of an index's directory: `current` names the manifest `v<n>`, which names the files in `tables`.

use std::{
    fs,
    io::{self, Read},
    path::Path,
    sync::atomic::Ordering::Relaxed,
};

use lsm_tree::AbstractTree;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::{IndexTree, malformed};
use crate::{
    contents::Uncached,
    fs::{Os, if_found},
};

const CURRENT: &str = "current";
pub(super) const TABLES: &str = "tables";

/// Returns the number of a directory's manifest, if its checksum is right. The library does not check that.
pub(super) fn verify_manifest(path: &Path) -> io::Result<u64> {
    let current = fs::read(path.join(CURRENT))?;
    let (number, rest) = current.split_first_chunk().ok_or_else(|| malformed("the file `current`"))?;
    let number = u64::from_le_bytes(*number);
    let checksum = xxh3_128(&fs::read(path.join(format!("v{number}")))?);
    if rest.starts_with(&checksum.to_le_bytes()) { Ok(number) } else { Err(malformed("the manifest")) }
}

/// Creates `to` with copies of the manifests in `from`, and calls `link` for each table.
fn copy_with(from: &Path, to: &Path, link: impl Fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    fs::create_dir_all(to.join(TABLES))?;
    for entry in if_found(fs::read_dir(from.join(TABLES)))?.into_iter().flatten() {
        let entry = entry?;
        link(&entry.path(), &to.join(TABLES).join(entry.file_name()))?;
    }
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            copy_file(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    [to.join(TABLES), to.to_owned()].iter().try_for_each(|directory| fs::File::open(directory)?.sync_all())
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut copy = fs::File::create(to)?;
    io::copy(&mut fs::File::open(from)?, &mut copy)?;
    copy.sync_all()
}

/// Copies an index that nothing writes to. Tables never change, so they are hard links where that is possible.
pub(crate) fn link_copy(from: &Path, to: &Path) -> io::Result<()> {
    copy_with(from, to, |table, link| fs::hard_link(table, link).or_else(|_| copy_file(table, link)))
}

/// Creates a temporary directory with symbolic links to an index's tables. Opening an index removes unused files, which a tool must not.
pub(super) fn mirror(from: &Path) -> io::Result<tempfile::TempDir> {
    let mirror = tempfile::tempdir()?;
    copy_with(&std::path::absolute(from)?, mirror.path(), |table, link| std::os::unix::fs::symlink(table, link))?;
    Ok(mirror)
}

impl IndexTree {
    pub(crate) fn manifest(&self) -> u64 {
        self.tree.current_version().id()
    }

    pub(super) fn measure(&self) {
        self.bytes.store(self.tree.disk_space(), Relaxed);
    }

    /// Records that a failed write may have left tables from this number on.
    pub(super) fn record_orphans(&self, first: u64) {
        let mut known = self.first_orphan.lock();
        *known = Some(known.map_or(first, |known| known.min(first)));
    }

    /// Removes the tables of failed writes, unless others are being written.
    pub(super) fn remove_orphans(&self) {
        let Some(_exclusive) =
            self.first_orphan.try_lock().and_then(|first| *first).and_then(|_| self.writing.try_write())
        else {
            return;
        };
        let version = self.tree.current_version();
        if verify_manifest(&self.path).ok() != Some(version.id()) {
            return;
        }
        for number in self.first_orphan.lock().take().map_or(0..0, |first| first..self.tree.next_table_id()) {
            if version.iter_tables().all(|table| table.id() != number) {
                // Otherwise the next start removes it.
                let _ = fs::remove_file(self.path.join(TABLES).join(number.to_string()));
            }
        }
    }

    /// Returns false if the manifest on disk is missing or damaged. The next checkpoint replaces it.
    pub(crate) fn has_intact_manifest(&self) -> bool {
        let Some(_exclusive) = self.writing.try_write() else { return true };
        verify_manifest(&self.path).err().is_none_or(|error| super::is_transient(&error))
    }

    /// Compares each table with its checksum, bypassing the page cache. Returns false if one was inaccessible, or `pace` has failed.
    pub(crate) fn scrub(&self, mut pace: impl FnMut(usize) -> io::Result<()>) -> bool {
        let mut last = None;
        while self.damaged_since().is_none() && !self.is_closed.load(Relaxed) {
            let version = self.tree.current_version();
            let later = version.iter_tables().filter(|table| Some(table.id()) > last);
            // The clone keeps a compaction from removing the file.
            let Some(table) = later.min_by_key(|table| table.id()).cloned() else { break };
            drop(version);
            last = Some(table.id());
            let mut is_interrupted = false;
            let checksum = checksum_of(&table.path, |bytes| pace(bytes).inspect_err(|_| is_interrupted = true));
            let error = match checksum {
                Ok(checksum) if checksum == table.checksum().into_u128() => continue,
                Ok(_) => io::Error::other(format!("table {} has a wrong checksum", table.id())),
                Err(error) if is_interrupted || super::is_transient(&error) => return false,
                Err(error) => error,
            };
            self.fault(&error);
        }
        true
    }
}

fn checksum_of(path: &Path, pace: impl FnMut(usize) -> io::Result<()>) -> io::Result<u128> {
    let mut reader = Uncached::open(&Os, path, 0..fs::metadata(path)?.len(), pace)?;
    let mut hasher = Xxh3::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(hasher.digest128()),
            bytes => hasher.update(&buffer[..bytes]),
        }
    }
}
