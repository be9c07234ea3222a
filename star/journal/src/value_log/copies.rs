//! Compares several copies of one data directory, which are visible after a disk was copied.

use std::{
    collections::BTreeMap,
    fs::TryLockError,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use star_core::planted::is_planted;

use super::{
    generation::{Found, Order},
    generation_name,
};
use crate::{
    directory::{Directory, Name},
    fs::is_shortage,
};

struct DirectoryCopy<'p> {
    path: &'p Path,
    generation: Found,
    /// The length of each value file.
    files: BTreeMap<u32, u64>,
    /// Whether a running server has locked it.
    is_in_use: bool,
}

impl<'p> DirectoryCopy<'p> {
    fn read(journal: &Directory, path: &'p Path) -> io::Result<Self> {
        let directory = Directory::open(Arc::clone(&journal.fs), path)?;
        let is_in_use = match directory.try_lock(true) {
            Ok(()) => false,
            Err(TryLockError::WouldBlock) => true,
            Err(TryLockError::Error(error)) => return Err(error),
        };
        let generation = Found::read(&directory, generation_name(path))?;
        // A running server may remove a file at any time.
        let listing = directory.list()?;
        let numbers = listing.value_files().filter(|_| !is_in_use);
        let length = |number| Ok((number, directory.fs.stat(&directory.path_of(Name::Values(number)))?.bytes));
        Ok(Self { path, generation, files: numbers.map(length).collect::<io::Result<_>>()?, is_in_use })
    }

    fn order(&self, own: &Found) -> Order {
        Order::of(own, &self.generation, !self.files.is_empty())
    }

    /// Returns whether nothing is lost if this copy is used instead of `other`.
    fn covers(&self, other: &Self) -> bool {
        let has_files = other.files.iter().all(|(number, bytes)| self.files.get(number) >= Some(bytes));
        match (&self.generation, &other.generation) {
            (Found::Intact(own), Found::Intact(other)) => own.includes(other) && (has_files || !other.includes(own)),
            (Found::Intact(_), Found::Missing) => true,
            (_, Found::Intact(_)) => false,
            _ => has_files,
        }
    }
}

/// Returns those copies of a data directory that have everything that the others have. There is none if they have diverged.
pub(crate) fn best_copies(journal: &Directory, paths: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    let mut copies = Vec::new();
    for path in paths {
        match DirectoryCopy::read(journal, path) {
            Ok(copy) => copies.push(copy),
            Err(error) if is_shortage(&error) => return Err(error),
            // An unreadable copy cannot be used. The generation of the one that is chosen still shows whether that is older.
            Err(_) => {}
        }
    }
    if copies.is_empty() || is_planted("any-copy-chosen") {
        return Ok(paths.to_vec());
    }
    if copies.iter().any(|copy| copy.is_in_use) {
        return Ok(copies.iter().filter(|copy| copy.is_in_use).map(|copy| copy.path.to_owned()).collect());
    }
    let own = Found::read(journal, generation_name(paths.first().map_or(Path::new(""), PathBuf::as_path)))?;
    // A copy that is ahead of the journal stays, and wins. The start then detects that the journal is older.
    if copies.iter().any(|copy| matches!(copy.order(&own), Order::Same | Order::JournalIsOlder)) {
        copies.retain(|copy| copy.order(&own) != Order::DiskIsOlder);
    }
    let best = copies.iter().filter(|copy| copies.iter().all(|other| copy.covers(other)));
    Ok(best.map(|copy| copy.path.to_owned()).collect())
}

/// Returns whether a data directory is known to be older than the journal. The start reports one that cannot be read.
pub(crate) fn is_older_copy(journal: &Directory, path: &Path) -> bool {
    let copy = DirectoryCopy::read(journal, path).ok().filter(|copy| !copy.is_in_use);
    copy.is_some_and(|copy| {
        Found::read(journal, generation_name(path)).is_ok_and(|own| copy.order(&own) == Order::DiskIsOlder)
    })
}
