//! The generation of a data directory, which shows whether the directory or its journal is an older copy.
//!
//! The directory and the journal each have a file with it. Its first block has the [`Progress`], which is overwritten in place. The rest
//! names the latest starts, and changes only by a rename. A random id for each start tells copies apart that were started equally often.

use std::{
    collections::BTreeMap,
    fs::TryLockError,
    hash::{BuildHasher, RandomState},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use star_core::planted::is_planted;
use xxhash_rust::xxh3::xxh3_64;

use super::{FILE_NUMBER_MAX, generation_name};
use crate::{
    batch::{NUMBER_MAX, word},
    contents::Contents,
    directory::{Directory, Name},
    fs::{BLOCK, if_found, is_shortage},
};

const MAGIC: u64 = u64::from_le_bytes(*b"STARGEN1");

/// How many starts a generation remembers.
const STARTS_MAX: usize = 256;

/// The bytes of a [`Progress`], with its checksum.
const PROGRESS_BYTES: usize = 32;

/// How far the journal has come in the latest start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// A durable batch of the log. The journal's file only has a batch that is durable in the data directory's file.
    pub(super) batch: u64,
    /// The highest number of a value file on any disk.
    pub(super) last_file: u32,
    /// In the journal's file: the data directory may not have the latest start yet.
    pub(super) is_pending: bool,
}

/// The finding that a journal is an older copy. It lasts until the journal has taken its data directories over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rollback {
    /// The log lacks the batches up to this one.
    pub(crate) batch: u64,
    /// The journal may lack writes of the server's incarnations up to this one.
    pub(crate) incarnation: u64,
    /// Whether the journal has batches that the newer one lacks.
    pub(crate) has_diverged: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Generation {
    /// The number of starts that have used the directory.
    count: u64,
    /// The id of each of the latest ones and the batch after which it began, oldest first.
    starts: Vec<[u64; 2]>,
    /// The last incarnation that had used the journal before the directory's first start; 0 if none had.
    pub(super) predecessor: u64,
    /// `None` if it is unreadable.
    pub(super) progress: Option<Progress>,
    pub(super) rollback: Option<Rollback>,
}

/// What a directory has under the name of a generation.
#[derive(Debug)]
pub(super) enum Found {
    Missing,
    Damaged,
    Intact(Generation),
}

/// How a journal and one of its data directories relate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// They are from the same start.
    Same,
    /// One of them has no readable generation.
    Unknown,
    JournalIsOlder,
    /// The directory is an older copy, or was continued by another copy of the journal.
    DiskIsOlder,
}

fn with_checksum(words: impl IntoIterator<Item = u64>) -> Vec<u8> {
    let bytes: Vec<u8> = words.into_iter().flat_map(u64::to_le_bytes).collect();
    [&xxh3_64(&bytes).to_le_bytes()[..], &bytes].concat()
}

fn checked_words(bytes: &[u8]) -> Option<Vec<u64>> {
    let rest = bytes.get(8..).filter(|rest| word(bytes, 0) == xxh3_64(rest))?;
    Some(rest.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect())
}

/// Returns whether these are the intact bytes of a generation in a newer format. The magic ends with the format's number.
pub(crate) fn is_newer_generation(bytes: &[u8]) -> bool {
    let magic = bytes.get(BLOCK..).and_then(checked_words).and_then(|words| words.first().copied());
    magic.is_some_and(|magic| magic << 8 == MAGIC << 8 && magic > MAGIC)
}

impl Progress {
    pub(super) fn encode(self) -> Vec<u8> {
        with_checksum([self.batch, self.last_file.into(), self.is_pending.into()])
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let [batch, last_file, is_pending] = checked_words(bytes.get(..PROGRESS_BYTES)?)?[..] else { return None };
        let is_valid = batch <= NUMBER_MAX && last_file <= FILE_NUMBER_MAX.into();
        is_valid.then_some(Self { batch, last_file: last_file as u32, is_pending: is_pending != 0 })
    }
}

impl Found {
    pub(super) fn read(directory: &Directory, name: Name) -> io::Result<Self> {
        let bytes = if_found(Contents::copy(&*directory.fs, &directory.path_of(name)))?;
        Ok(bytes.map_or(Self::Missing, |bytes| Generation::decode(&bytes).map_or(Self::Damaged, Self::Intact)))
    }

    pub(super) fn intact(&self) -> Option<&Generation> {
        if let Self::Intact(generation) = self { Some(generation) } else { None }
    }

    pub(super) fn progress(&self) -> Option<Progress> {
        self.intact()?.progress
    }
}

impl Generation {
    fn decode(bytes: &[u8]) -> Option<Self> {
        let words = checked_words(bytes.get(BLOCK..)?)?;
        let (&[magic, count, batch, incarnation, has_diverged, predecessor], starts) = words.split_first_chunk()?;
        let starts: Vec<[u64; 2]> = starts.as_chunks().0.to_vec();
        let is_valid = magic == MAGIC && count.max(batch) <= NUMBER_MAX && (1..=count).contains(&(starts.len() as u64));
        let rollback = (batch > 0).then_some(Rollback { batch, incarnation, has_diverged: has_diverged != 0 });
        is_valid.then(|| Self { count, starts, predecessor, progress: Progress::decode(bytes), rollback })
    }

    /// Replaces a directory's file, durably.
    pub(super) fn write(&self, directory: &Directory, name: Name) -> io::Result<()> {
        let Rollback { batch, incarnation, has_diverged } = self.rollback.unwrap_or_default();
        let mut bytes = self.progress.map_or_default(Progress::encode);
        bytes.resize(BLOCK, 0);
        let header = [MAGIC, self.count, batch, incarnation, has_diverged.into(), self.predecessor];
        bytes.extend(with_checksum([&header[..], self.starts.as_flattened()].concat()));
        directory.replace_file(name, &bytes)?;
        directory.sync()
    }

    /// Returns the generation of a further start, which begins after this batch.
    pub(super) fn next(self, batch: u64) -> Self {
        let mut starts = self.starts[self.starts.len().saturating_sub(STARTS_MAX - 1)..].to_vec();
        // The standard library seeds this key from the kernel's random source.
        starts.push([RandomState::new().hash_one(self.count), batch]);
        Self { count: self.count + 1, starts, rollback: None, ..self }
    }

    /// Returns the generation of a directory that no start has used.
    pub(super) fn unused(predecessor: u64) -> Self {
        Self { predecessor, ..Self::default() }
    }

    /// Returns the batch after which the first start began that `older` lacks, if that is known.
    pub(super) fn continued_after(&self, older: &Self) -> Option<u64> {
        let has_last = self.start(older.count) == older.start(older.count);
        let [_, batch] = self.start(older.count + u64::from(has_last))?;
        // An emptied journal begins again, and continues nothing.
        (batch > 0).then_some(batch)
    }

    /// Returns whether it has all starts and batches of `other`. A start that it no longer remembers counts as its own.
    pub(super) fn includes(&self, other: &Self) -> bool {
        let reach = |generation: &Self| (generation.count, generation.progress.unwrap_or_default().batch);
        reach(self) >= reach(other) && self.start(other.count).is_none_or(|id| other.start(other.count) == Some(id))
    }

    /// Returns the start with this number, if it is remembered.
    fn start(&self, number: u64) -> Option<[u64; 2]> {
        self.starts.iter().rev().nth(self.count.checked_sub(number)? as usize).copied()
    }
}

impl Order {
    /// Compares the generation in a journal with that in its data directory. `has_values`: that directory has value files.
    pub(super) fn of(journal: &Found, disk: &Found, has_values: bool) -> Self {
        let Some(own) = journal.intact() else { return Self::Unknown };
        let settled = own.progress.filter(|progress| !progress.is_pending);
        let other = match disk {
            Found::Intact(other) => other,
            Found::Missing if has_values && settled.is_some() => return Self::DiskIsOlder,
            Found::Missing | Found::Damaged => return Self::Unknown,
        };
        // A start that ended between its two writes does not count.
        let is_unfinished = settled.is_none() && other.start(own.count) != own.start(own.count);
        let count = own.count - u64::from(is_unfinished);
        let is_related = other.start(count).is_none_or(|id| own.start(count) == Some(id));
        let lacks_batches = settled.zip(other.progress).is_some_and(|(own, other)| other.batch < own.batch);
        if !is_related || other.count < count {
            Self::DiskIsOlder
        } else if other.count > count {
            Self::JournalIsOlder
        } else if lacks_batches {
            Self::DiskIsOlder
        } else {
            Self::Same
        }
    }
}

// Compares several copies of one data directory, which are visible after a disk was copied.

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

#[cfg(test)]
mod tests {
    use super::*;

    fn after(starts: usize, first: &Generation) -> Generation {
        let last = (0..starts).fold(first.clone(), |generation, _| generation.next(0));
        Generation { progress: Some(Progress::default()), ..last }
    }

    fn order(journal: &Generation, disk: &Generation) -> Order {
        Order::of(&Found::Intact(journal.clone()), &Found::Intact(disk.clone()), true)
    }

    #[test]
    fn the_older_side_is_found_however_many_starts_lie_between() {
        let old = after(3, &Generation::default());
        assert_eq!(order(&old, &old), Order::Same);
        for starts in [1, 2, STARTS_MAX - 1, STARTS_MAX, 3 * STARTS_MAX] {
            let new = after(starts, &old);
            assert_eq!([order(&old, &new), order(&new, &old)], [Order::JournalIsOlder, Order::DiskIsOlder]);
            assert!(new.starts.len() <= STARTS_MAX);
        }
    }

    #[test]
    fn a_copy_that_was_started_more_often_never_gets_the_directory() {
        let old = after(3, &Generation::default());
        let disk = after(2, &old);
        for starts in [1, 2, 3, 3 * STARTS_MAX] {
            assert_eq!(order(&after(starts, &old), &disk), Order::DiskIsOlder);
        }
    }
}
