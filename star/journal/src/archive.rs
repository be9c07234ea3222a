//! Operations on a journal's (write-ahead log's) directory as a unit: check whether it holds data, mark it as unusable, move it aside to
//! `<directory>.damaged-N`, or keep a copy there.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    DiskList, Journal,
    directory::{Directory, Listing, Name},
    fs::{Os, if_found},
};

fn open(directory: &Path) -> io::Result<Directory> {
    Directory::open(Arc::new(Os), directory)
}

fn list(directory: &Path) -> io::Result<Listing> {
    Ok(if_found(open(directory).and_then(|directory| directory.list()))?.unwrap_or_default())
}

/// Marks a journal as unusable because the operator has accepted its loss, and records why. [`Journal::open`] then refuses it.
pub fn give_up(directory: &Path, why: &str) -> io::Result<()> {
    open(directory)?.give_up(why)
}

/// Returns whether a journal was [given up](give_up).
pub fn is_given_up(directory: &Path) -> bool {
    list(directory).is_ok_and(|listing| listing.names.contains(&Name::DamagedMarker))
}

/// Returns whether a restart would recover from this directory.
pub fn has_recoverable_data(directory: &Path) -> bool {
    let has_data = |names: &[Name]| !names.contains(&Name::Incomplete) && names.iter().any(|name| name.holds_data());
    list(directory).is_ok_and(|listing| has_data(&listing.names))
}

/// Returns whether a directory has any file of a journal besides the lock. Returns true if it cannot be listed.
pub fn has_files(directory: &Path) -> bool {
    let is_empty = |listing: Listing| {
        listing.leftovers.is_empty()
            && listing.names.iter().all(|name| matches!(name, Name::Lock | Name::ScrubPosition | Name::DiskList))
    };
    !list(directory).is_ok_and(is_empty)
}

/// Moves a journal to `<directory>.damaged-N`, and returns that path. A mount point or link gets a folder `damaged-N` inside.
pub fn put_aside(directory: &Path) -> io::Result<PathBuf> {
    open(directory)?.put_aside()
}

/// Deletes a journal, with its value files on other disks. Only for one whose objects are all elsewhere.
pub fn remove(directory: &Path) -> io::Result<()> {
    for path in DiskList::read(directory).map_err(io::Error::other)?.data_directories() {
        if_found(std::fs::remove_dir_all(path))?;
    }
    std::fs::remove_dir_all(directory)
}

/// Iterates over the entries of a directory. Sizes are only advice, so it omits what cannot be read.
fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// Returns the bytes of a file, or of all files under a directory. It follows no symbolic link.
fn bytes_of(entry: &fs::DirEntry) -> u64 {
    let of_directory = || entries(&entry.path()).map(|entry| bytes_of(&entry)).sum();
    entry.metadata().map_or(0, |found| if found.is_dir() { of_directory() } else { found.len() })
}

/// Returns the archives in and beside the journal and beside its data directories, each with the bytes of its files.
pub(crate) fn archives(journal: &Journal) -> BTreeMap<String, u64> {
    let directories = journal.values.directories();
    let parents = directories.iter().filter_map(|directory| directory.parent());
    let is_archive = |entry: &fs::DirEntry| {
        entry.file_name().to_string_lossy().rsplit('.').next().is_some_and(|end| end.starts_with("damaged-"))
    };
    let archives = parents.chain([journal.directory.path.as_path()]).flat_map(entries).filter(is_archive);
    let describe = |entry: fs::DirEntry| {
        let path = entry.path();
        (std::path::absolute(&path).unwrap_or(path).display().to_string(), bytes_of(&entry))
    };
    archives.map(describe).collect()
}
