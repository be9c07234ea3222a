//! The files of an index's directory: its [manifest](super::manifest) names those in `tables`.

use std::{
    fs,
    io::{self, Read},
    path::Path,
};

use lsm_tree::Table;
use xxhash_rust::xxh3::Xxh3;

use super::manifest::Manifest;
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

pub(super) fn verify_table(table: &Table, pace: impl FnMut(usize) -> io::Result<()>) -> io::Result<()> {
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
