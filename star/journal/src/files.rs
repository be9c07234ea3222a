//! The files of a journal: their names, and which of them are needed.

use std::{
    collections::{BTreeSet, VecDeque},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use star_core::StarId;

use super::JournalOptions;

/// What a file is, by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A part of the log, by its number.
    Log(u64),
    /// The latest snapshot of a star.
    Snapshot(StarId),
    /// Values that snapshots name, by the number of their file.
    Values(u32),
    /// What counts for nothing: it was being written, or is to be written over.
    Leftover,
}

impl Kind {
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        if name.starts_with(SPARE) || name.ends_with(NEW) {
            return Some(Self::Leftover);
        }
        let (kind, number) = name.split_once('-')?;
        match kind {
            "log" => number.parse().ok().map(Self::Log),
            "star" => number.parse().ok().map(StarId).map(Self::Snapshot),
            "values" => number.parse().ok().map(Self::Values),
            _ => None,
        }
    }
}

const SPARE: &str = "spare";

/// Where this file is, the journal does not have everything yet: the store has.
pub(crate) const INCOMPLETE: &str = "incomplete";

/// A journal in which this file is has lost something, as it says.
const DAMAGED: &str = "damaged";

/// A run that acknowledges before it syncs has this file, which names the machine's run, until it ends in order.
const UNSYNCED: &str = "unsynced";

const NEW: &str = ".new";

pub(crate) fn log_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("log-{number}"))
}

/// The same until its first block is on disk.
pub(crate) fn new_log_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("log-{number}{NEW}"))
}

pub(crate) fn snapshot_path(directory: &Path, star: StarId) -> PathBuf {
    directory.join(format!("star-{}", star.0))
}

pub(crate) fn values_path(directory: &Path, number: u32) -> PathBuf {
    directory.join(format!("values-{number}"))
}

/// The same while it is written.
pub(crate) fn new_snapshot_path(directory: &Path, star: StarId) -> PathBuf {
    directory.join(format!("star-{}{NEW}", star.0))
}

/// Returns the kernel's boot id.
pub(crate) fn boot_name() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Has new names in a directory outlive a power failure.
pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Removes a file. It is no fault if that is done already: people make room by hand.
pub(crate) fn remove(path: impl AsRef<Path>) -> io::Result<()> {
    unless_gone(fs::remove_file(path)).map(|_| ())
}

/// Whether the file was there that this was to be done with.
fn unless_gone(done: io::Result<()>) -> io::Result<bool> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        done => done.map(|()| true),
    }
}

/// From now on a start finds nothing in the journal.
pub(crate) fn mark_incomplete(directory: &Path) -> io::Result<()> {
    File::create(directory.join(INCOMPLETE))?;
    sync_directory(directory)
}

/// No start goes on from this journal.
pub(crate) fn mark_damaged(directory: &Path, why: &str) -> io::Result<()> {
    fs::write(directory.join(DAMAGED), why)?;
    sync_directory(directory)
}

/// What the journal has lost, if that is known.
pub(crate) fn damage(directory: &Path) -> Option<String> {
    fs::read_to_string(directory.join(DAMAGED)).ok()
}

/// What comes now may be acknowledged before it is synced, in this run of the machine.
pub(crate) fn mark_unsynced(directory: &Path, boot: &str) -> io::Result<()> {
    let (path, new) = (directory.join(UNSYNCED), directory.join(format!("{UNSYNCED}{NEW}")));
    fs::write(&new, boot)?;
    File::open(&new)?.sync_all()?;
    fs::rename(new, path)?;
    sync_directory(directory)
}

/// Everything is synced.
pub(crate) fn mark_synced(directory: &Path) -> io::Result<()> {
    if unless_gone(fs::remove_file(directory.join(UNSYNCED)))? { sync_directory(directory) } else { Ok(()) }
}

/// In which run of the machine something was acknowledged that may not have been synced.
pub(crate) fn unsynced(directory: &Path) -> Option<String> {
    // What cannot be read names no run that goes on.
    directory.join(UNSYNCED).exists().then(|| fs::read_to_string(directory.join(UNSYNCED)).unwrap_or_default())
}

/// Which files of the log are needed, and by which star's snapshot.
#[derive(Debug)]
pub(crate) struct Files {
    directory: PathBuf,
    /// The parts of the log before the one that is written: number and bytes.
    sealed: VecDeque<(u64, u64)>,
    /// The part that is written.
    current: u64,
    /// From which part on each star needs the log.
    needed_from: Vec<u64>,
    /// Bytes of each star's snapshot.
    snapshot_bytes: Vec<u64>,
    /// The files with the values that each star's snapshot names.
    values: Vec<BTreeSet<u32>>,
    /// Parts that no star needs, to be written over: syncing blocks that were written before is faster, and so is memory that is in use.
    spare: Vec<PathBuf>,
    /// How many of them are kept at most.
    spare_max: usize,
    /// The star whose first snapshot was asked for last.
    asked_for: usize,
}

impl Files {
    /// `sealed`: the parts before the current one.
    pub(crate) fn new(options: &JournalOptions, stars: u16, sealed: VecDeque<(u64, u64)>, current: u64) -> Self {
        let (directory, stars) = (options.directory.clone(), usize::from(stars));
        let (spare, spare_max) = (Vec::new(), (options.slack_bytes / options.segment_bytes).max(1) as usize);
        let (needed_from, snapshot_bytes, values) = (vec![0; stars], vec![0; stars], vec![BTreeSet::new(); stars]);
        Self { directory, sealed, current, needed_from, snapshot_bytes, values, spare, spare_max, asked_for: 0 }
    }

    /// The current part gets no more: the next one is written.
    pub(crate) fn seal(&mut self, bytes: u64) {
        self.sealed.push_back((self.current, bytes));
        self.current += 1;
    }

    /// The part that is written.
    pub(crate) fn current(&self) -> u64 {
        self.current
    }

    /// A star has a snapshot of this size, which names values in these files, and needs the log from this part on.
    pub(crate) fn has_snapshot(&mut self, star: StarId, needed_from: u64, bytes: u64, values: BTreeSet<u32>) {
        let star = usize::from(star.0);
        (self.needed_from[star], self.snapshot_bytes[star], self.values[star]) = (needed_from, bytes, values);
    }

    /// A star whose snapshot names a value in one of these files.
    pub(crate) fn names_any(&self, files: &BTreeSet<u32>) -> Option<StarId> {
        let star = self.values.iter().position(|values| !values.is_disjoint(files))?;
        Some(StarId(star as u16))
    }

    /// All snapshots are to be taken anew.
    pub(crate) fn forget_snapshots(&mut self) {
        self.snapshot_bytes.fill(0);
    }

    /// Gives up what no star needs, but for some files that are written over. Returns what is to be removed, which takes long.
    pub(crate) fn free(&mut self) -> io::Result<Vec<PathBuf>> {
        let oldest = self.needed_from.iter().copied().min().unwrap_or_default();
        let mut unneeded = Vec::new();
        while let Some((number, _)) = self.sealed.pop_front_if(|(number, _)| *number < oldest) {
            let path = log_path(&self.directory, number);
            if self.spare.len() < self.spare_max {
                let spare = self.directory.join(format!("{SPARE}-{number}"));
                if unless_gone(fs::rename(path, &spare))? {
                    self.spare.push(spare);
                }
            } else {
                unneeded.push(path);
            }
        }
        Ok(unneeded)
    }

    /// Has the next part of the log written over a file that is kept for that, if there is one.
    pub(crate) fn use_spare(&mut self) -> io::Result<()> {
        while let Some(spare) = self.spare.pop() {
            if unless_gone(fs::rename(spare, new_log_path(&self.directory, self.current + 1)))? {
                // Otherwise a power failure could leave the new header under the file's old name.
                return sync_directory(&self.directory);
            }
        }
        Ok(())
    }

    /// Gives these files up, because there is little room. Returns what is to be removed.
    pub(crate) fn free_spare(&mut self) -> Vec<PathBuf> {
        std::mem::take(&mut self.spare)
    }

    /// Bytes of the log that are not written any more.
    pub(crate) fn sealed_bytes(&self) -> u64 {
        self.sealed.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Bytes of all snapshots.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes.iter().sum()
    }

    /// Bytes of the largest of them.
    pub(crate) fn largest_snapshot(&self) -> u64 {
        self.snapshot_bytes.iter().copied().max().unwrap_or_default()
    }

    /// A star that has no snapshot, each in its turn.
    pub(crate) fn without_snapshot(&mut self) -> Option<StarId> {
        let stars = self.snapshot_bytes.len();
        let star =
            (1..=stars).map(|step| (self.asked_for + step) % stars).find(|star| self.snapshot_bytes[*star] == 0)?;
        self.asked_for = star;
        Some(StarId(star as u16))
    }

    /// The star that needs the oldest part, if a snapshot of it would make the log shorter.
    pub(crate) fn in_the_way(&self) -> Option<StarId> {
        let (star, needed_from) = self.needed_from.iter().enumerate().min_by_key(|(_, from)| **from)?;
        (*needed_from < self.current).then_some(StarId(star as u16))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_files_of_the_log_are_written_over_as_it_has_between_snapshots() {
        let directory = tempfile::tempdir().expect("a directory");
        let options =
            JournalOptions { segment_bytes: 10, slack_bytes: 30, ..JournalOptions::new(directory.path().to_owned()) };
        let log = |number| log_path(directory.path(), number);
        let mut files = Files::new(&options, 1, VecDeque::new(), 1);
        for number in 1..=5 {
            fs::write(log(number), [number as u8]).expect("a file");
            files.seal(10);
        }
        files.has_snapshot(StarId(0), 6, 1, BTreeSet::new());
        assert_eq!(files.free().expect("they are renamed"), [log(4), log(5)]);
        files.use_spare().expect("there is one");
        assert_eq!(fs::read(new_log_path(directory.path(), 7)).expect("it has another name"), [3]);
        let spare = files.free_spare();
        assert!(spare.len() == 2 && spare.iter().all(|path| path.exists() && Kind::of(path) == Some(Kind::Leftover)));
        files.use_spare().expect("none is needed");
    }

    #[test]
    fn files_that_are_not_needed_may_be_removed_by_hand() {
        let directory = tempfile::tempdir().expect("a directory");
        let options =
            JournalOptions { segment_bytes: 10, slack_bytes: 30, ..JournalOptions::new(directory.path().to_owned()) };
        let mut files = Files::new(&options, 1, VecDeque::new(), 1);
        for number in 1..=5 {
            fs::write(log_path(directory.path(), number), [number as u8]).expect("a file");
            files.seal(10);
        }
        fs::remove_file(log_path(directory.path(), 1)).expect("it is there");
        files.has_snapshot(StarId(0), 6, 1, BTreeSet::new());
        let unneeded = files.free().expect("the others are renamed");
        assert_eq!(unneeded, [log_path(directory.path(), 5)]);
        fs::remove_file(directory.path().join("spare-4")).expect("it is there");
        files.use_spare().expect("another is there");
        assert_eq!(fs::read(new_log_path(directory.path(), 7)).expect("it has another name"), [3]);
        unneeded.iter().chain(&unneeded).try_for_each(remove).expect("the second time nothing is to be done");
        fs::remove_file(directory.path().join("spare-2")).expect("it is there");
        files.use_spare().expect("a new file is written");
    }
}
