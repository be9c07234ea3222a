//! The files of an index's directory: its [manifest](super::manifest) names those in `tables`.

use std::{
    fs,
    io::{self, Read},
    path::Path,
    sync::atomic::Ordering::Relaxed,
};

use lsm_tree::Table;
use star_core::store::ValueFault;
use xxhash_rust::xxh3::Xxh3;

use super::{IndexTree, manifest::Manifest};
use crate::{
    contents::Uncached,
    fs::{Os, if_found},
};

pub(super) const TABLES: &str = "tables";

/// Creates `to`, and calls `link` for each table in `from`.
fn link_tables(from: &Path, to: &Path, link: impl Fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    fs::create_dir_all(to.join(TABLES))?;
    for entry in if_found(fs::read_dir(from.join(TABLES)))?.into_iter().flatten() {
        let entry = entry?;
        link(&entry.path(), &to.join(TABLES).join(entry.file_name()))?;
    }
    Ok(())
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut copy = fs::File::create(to)?;
    io::copy(&mut fs::File::open(from)?, &mut copy)?;
    copy.sync_all()
}

/// Copies an index that nothing writes to. Tables never change, so they are hard links where that is possible.
pub(crate) fn link_copy(from: &Path, to: &Path) -> io::Result<()> {
    link_tables(from, to, |table, link| fs::hard_link(table, link).or_else(|_| copy_file(table, link)))?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            copy_file(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    [to.join(TABLES), to.to_owned()].iter().try_for_each(|directory| fs::File::open(directory)?.sync_all())
}

/// Creates a temporary directory with symbolic links to an index's tables. Opening an index removes unused files, which a tool must not.
pub(super) fn mirror(from: &Path, manifest: &Manifest) -> io::Result<tempfile::TempDir> {
    let mirror = tempfile::tempdir()?;
    link_tables(&std::path::absolute(from)?, mirror.path(), |table, link| std::os::unix::fs::symlink(table, link))?;
    manifest.write(mirror.path())?;
    Ok(mirror)
}

impl IndexTree {
    pub(super) fn measure(&self) {
        self.bytes.store(self.tree.current_version().bytes(), Relaxed);
    }

    /// Records damage if a table's file is gone. Reads may still succeed through its descriptor, but the next start would fail.
    pub(crate) fn check_tables_exist(&self) {
        if let Some(table) = self.removed_table() {
            self.fault(&io::Error::other(format!("table {table} was removed while the server runs")));
        }
    }

    /// Returns the number of a table whose file is gone.
    pub(crate) fn removed_table(&self) -> Option<u64> {
        let version = self.tree.current_version();
        version.iter_tables().find(|table| matches!(table.path.try_exists(), Ok(false))).map(Table::id)
    }

    /// Reads all tables, and returns the numbers of those that differ from their checksums. That finds damage outside the objects too.
    pub fn verify_tables(&self) -> Result<Vec<u64>, ValueFault> {
        let mut damaged = Vec::new();
        for table in self.tree.current_version().iter_tables() {
            match verify_table(table, |_| Ok(())).map_err(|error| self.fault(&error)) {
                Ok(()) => {}
                Err(ValueFault::Damaged) => damaged.push(table.id()),
                Err(fault) => return Err(fault),
            }
        }
        Ok(damaged)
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
            match verify_table(&table, |bytes| pace(bytes).inspect_err(|_| is_interrupted = true)) {
                Ok(()) => {}
                Err(error) if is_interrupted || super::is_transient(&error) => return false,
                Err(error) => drop(self.fault(&error)),
            }
        }
        true
    }
}

fn verify_table(table: &Table, pace: impl FnMut(usize) -> io::Result<()>) -> io::Result<()> {
    if checksum_of(&table.path, pace)? != table.checksum().into_u128() {
        return Err(io::Error::other(format!("table {} has a wrong checksum", table.id())));
    }
    Ok(())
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
