//! Test helper of the damage matrix: damages the servers' files as one test case (*cell*) prescribes, records which copies of the data that
//! destroys, and undoes temporary faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::{FileExt, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use star_test_support::wait_until;

use crate::damage_matrix::{
    cell::{Cell, Extent, Fault, File, When},
    cluster::directory,
    template::{Template, copy_tree, star_of, writes_in},
};
use crate::locate::{Location, all_values};

/// What one server has lost.
#[derive(Debug, Default)]
pub(crate) struct Loss {
    /// The writes whose values were in the damaged bytes.
    pub(crate) writes: BTreeSet<u32>,
    /// The star of a damaged snapshot.
    pub(crate) star: Option<usize>,
    /// The end of the log is gone without a trace, from this write on.
    pub(crate) end_from: Option<u32>,
}

#[derive(Debug, Default)]
pub(crate) struct Damage {
    /// By server; undamaged servers have no entry.
    pub(crate) losses: BTreeMap<usize, Loss>,
    /// Files and directories that are temporarily moved away.
    moved: Vec<PathBuf>,
}

/// Lists the files `<prefix><number>` of a directory, in the order of their numbers.
pub(crate) fn numbered_files(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let numbered: BTreeMap<_, _> = paths.filter_map(|path| Some((number_of(&path, prefix)?, path))).collect();
    numbered.into_values().collect()
}

pub(crate) fn number_of(path: &Path, prefix: &str) -> Option<usize> {
    path.file_name()?.to_str()?.strip_prefix(prefix)?.parse().ok()
}

/// Returns the star whose key index has this table.
fn star_of_table(path: &Path) -> Option<usize> {
    path.ancestors().nth(2)?.file_name()?.to_str()?.strip_prefix("index-")?.split('-').next()?.parse().ok()
}

fn index_tables(journal: &Path) -> impl Iterator<Item = PathBuf> {
    let mut indexes: Vec<_> = fs::read_dir(journal).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    indexes.sort();
    indexes.into_iter().flat_map(|index| numbered_files(&index.join("tables"), ""))
}

/// A file, and the writes in it with their offsets.
pub(crate) struct Target {
    pub(crate) path: PathBuf,
    pub(crate) writes: Vec<(usize, u32)>,
}

/// Lists the files of a server that a cell may damage.
pub(crate) fn targets(template: &Template, file: File, server: usize) -> Vec<Target> {
    let journal = directory(&template.live(), "journal", server);
    let mut paths = match file {
        File::NewestLog | File::OlderLog => numbered_files(&journal, "log-"),
        File::Snapshot => numbered_files(&journal, "star-").into_iter().chain(index_tables(&journal)).collect(),
        File::Values => numbered_files(&journal, "values-"),
        File::ControlPlane => {
            let entries = fs::read_dir(directory(&template.live(), "control", server)).into_iter().flatten().flatten();
            let largest = entries.max_by_key(|entry| entry.metadata().map_or(0, |found| found.len()));
            largest.map(|entry| entry.path()).into_iter().collect()
        }
        File::Directory => return vec![Target { path: journal, writes: Vec::new() }],
    };
    match file {
        File::NewestLog => drop(paths.drain(..paths.len() - 1)),
        File::OlderLog => drop(paths.pop()),
        _ => {}
    }
    let located = if file == File::ControlPlane { Vec::new() } else { located_writes(&journal) };
    let read = |path: PathBuf| {
        let writes = if number_of(&path, "log-").or(number_of(&path, "star-")).is_some() {
            let in_file = located.iter().filter(|(name, ..)| path.ends_with(name));
            path.exists().then(|| in_file.map(|(_, at, write)| (*at, *write)).collect())?
        } else {
            // A journal does not record where tables have their values, or which values a running server has evicted.
            writes_in(&fs::read(&path).ok()?)
        };
        Some(Target { path, writes })
    };
    let mut targets: Vec<Target> = paths.into_iter().filter_map(read).collect();
    if file == File::NewestLog && targets.is_empty() {
        // A running server has begun another log and freed this one since it was listed.
        return self::targets(template, file, server);
    }
    if targets.iter().any(|target| !target.writes.is_empty()) {
        targets.retain(|target| !target.writes.is_empty());
    }
    targets
}

/// Returns the writes in the log and the snapshots of a journal, with their files' names and in the order of their offsets.
fn located_writes(journal: &Path) -> Vec<(PathBuf, usize, u32)> {
    // A running server has locked its journal, and may change it during the copy.
    let copy = tempfile::tempdir().expect("a directory");
    wait_until("the journal is copied", || {
        let _ = fs::remove_dir_all(copy.path().join("journal"));
        Command::new("cp").arg("-a").args([journal, &copy.path().join("journal")]).status().expect("cp runs").success()
    });
    let write_at = |value: &Location| {
        let (_, write) = *writes_in(&value.read_start(16)).first()?;
        Some((PathBuf::from(value.path.file_name()?), value.offset as usize, write))
    };
    let values = all_values(&copy.path().join("journal"));
    let mut writes: Vec<_> = values.iter().filter(|value| !value.is_in("values-")).filter_map(write_at).collect();
    writes.sort();
    writes
}

impl Damage {
    pub(crate) fn inflict(template: &Template, cell: Cell, seed: u64) -> Self {
        let random = cell.random(seed) as usize >> 8;
        // The first servers hold one star together.
        let mut servers = template.replicas[random % template.replicas.len()].clone();
        let first = random / 8 % servers.len();
        servers.rotate_left(first);
        let others: Vec<usize> = (0..usize::from(cell.servers)).filter(|server| !servers.contains(server)).collect();
        servers.extend(others);
        servers.truncate(match cell.extent {
            Extent::One => 1,
            Extent::Two => 2,
            Extent::AllDifferent | Extent::AllSame => usize::MAX,
        });
        let mut damage = Self::default();
        let mut chosen = Vec::<u32>::new();
        for server in servers {
            let targets = targets(template, cell.file, server);
            if targets.is_empty() {
                // A running server may just have freed its older logs.
                let is_freed = (cell.file, cell.when) == (File::OlderLog, When::Running);
                assert!(cell.file == File::ControlPlane || is_freed, "server {server} has no such file");
                continue;
            }
            // Values that are still current come first. The last write of a file is left to the fault `LastBit`.
            let mut records: Vec<(&Target, usize, u32)> = Vec::new();
            for target in &targets {
                let inner = &target.writes[..target.writes.len().saturating_sub(1)];
                records.extend(inner.iter().map(|(at, write)| (target, *at, *write)));
            }
            let first = random / 64 % records.len().max(1);
            records.rotate_left(first);
            let key_of = |write: u32| &template.writes[write as usize];
            records.sort_by_key(|(.., write)| template.objects[key_of(*write)].write != *write);
            let best = records.iter().min_by_key(|(target, _, write)| {
                if cell.extent == Extent::AllDifferent {
                    // Another star, another batch, and if possible a file that shares nothing with those damaged so far.
                    let is_near =
                        |other: &u32| star_of(key_of(*other)) == star_of(key_of(*write)) || other.abs_diff(*write) < 2;
                    let is_lost =
                        |(_, write): &&(usize, u32)| damage.losses.values().any(|loss| loss.writes.contains(write));
                    (chosen.iter().any(is_near), target.writes.iter().filter(is_lost).count())
                } else {
                    (chosen.first().is_some_and(|first| first != write), 0)
                }
            });
            chosen.extend(best.map(|(.., write)| *write));
            let (target, at) = best.map_or((&targets[0], None), |(target, at, _)| (*target, Some(*at)));
            let loss = damage.apply(template, cell, target, at);
            damage.losses.insert(server, loss);
        }
        damage
    }

    /// Damages one file. `middle` is the offset of a value in it.
    fn apply(&mut self, template: &Template, cell: Cell, target: &Target, middle: Option<usize>) -> Loss {
        let Target { path, writes } = target;
        let bytes = if cell.file == File::Directory { Vec::new() } else { fs::read(path).unwrap_or_default() };
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let middle = middle.unwrap_or(used / 2);
        // A running server may have removed the file meanwhile. Then nothing is damaged.
        let file = fs::File::options().write(true).open(path).ok();
        let write_at =
            |bytes: &[u8], at: usize| file.iter().for_each(|file| file.write_all_at(bytes, at as u64).unwrap());
        let flip = |at: usize| {
            bytes.get(at).iter().for_each(|byte| write_at(&[*byte ^ 4], at));
            // The record that begins last before this byte, or the first one, whose key it may be.
            let record = writes.iter().rev().find(|(begin, _)| *begin <= at);
            let record = record.or(writes.first().filter(|_| cell.file == File::Values));
            record.map_or(0..0, |(begin, _)| *begin..begin + 1)
        };
        let older = template.older().join(path.strip_prefix(template.live()).expect("a file of the cluster"));
        let lost = match cell.fault {
            Fault::HeadBit => flip(9),
            Fault::MiddleBit => flip(middle + 20),
            Fault::LastBit => flip(writes.last().map_or(used.saturating_sub(1), |(at, _)| at + 20)),
            Fault::Short => {
                file.iter().for_each(|file| file.set_len(middle as u64 + 20).unwrap());
                middle..usize::MAX
            }
            Fault::Missing => {
                let _ = fs::remove_file(path);
                0..usize::MAX
            }
            Fault::OlderCopy if cell.file == File::Directory => {
                copy_tree(&older, path);
                0..usize::MAX
            }
            Fault::OlderCopy if matches!(cell.file, File::Snapshot | File::ControlPlane) => {
                // The older copy may be from before this file existed.
                let _ = fs::remove_file(path);
                let _ = fs::copy(older, path);
                0..usize::MAX
            }
            Fault::OlderCopy => {
                // Logs and value files are written in order, so an older state lacks the blocks from some point on.
                let block = if cell.file == File::Values { middle } else { middle / 4096 * 4096 };
                write_at(&vec![0; bytes.len().saturating_sub(block)], block);
                block..usize::MAX
            }
            Fault::SmallHole | Fault::LargeHole => unreachable!("`holes` inflicts these"),
            Fault::Unreadable => {
                // Permissions would not stop root, but a symbolic link to itself cannot be opened.
                if self.move_away(path) {
                    symlink(path, path).expect("a link");
                }
                0..usize::MAX
            }
            Fault::NotMounted => {
                let mount = if cell.file == File::Directory { path } else { path.parent().expect("a directory") };
                self.move_away(mount);
                // A running member of the control plane may already have recreated it.
                fs::create_dir_all(mount).expect("a mount point");
                0..usize::MAX
            }
        };
        let writes: BTreeSet<u32> =
            writes.iter().filter(|(at, _)| lost.contains(at)).map(|(_, write)| *write).collect();
        let end_from = match (cell.file, cell.fault) {
            (File::Directory, Fault::OlderCopy) => Some(0),
            // Truncation loses the whole batch, which may begin a few writes earlier.
            (File::NewestLog, Fault::Short | Fault::Missing | Fault::OlderCopy) => {
                writes.first().map(|write| write.saturating_sub(16))
            }
            (File::NewestLog, Fault::LastBit) => writes.first().copied(),
            _ => None,
        };
        Loss { writes, star: number_of(path, "star-").or_else(|| star_of_table(path)), end_from }
    }

    fn move_away(&mut self, path: &Path) -> bool {
        self.moved.push(path.to_owned());
        fs::rename(path, moved_path(path)).is_ok()
    }

    /// Keeps directories in which a running member has written its control plane file again. The originals are out of date then.
    pub(crate) fn keep_rewritten_planes(&mut self) {
        self.moved.retain(|path| !path.join("control.redb").exists());
    }

    /// Puts back what was unreadable or not mounted. A file that its server has replaced or removed meanwhile stays so.
    pub(crate) fn undo(self) {
        for path in self.moved {
            if path.is_dir() {
                fs::remove_dir_all(&path).expect("a mount point");
            } else if !path.is_symlink() || fs::remove_file(&path).is_err() {
                continue;
            }
            fs::rename(moved_path(&path), &path).expect("the original");
        }
    }
}

/// Returns the temporary location of a moved file or directory, outside of every server's directory.
fn moved_path(path: &Path) -> PathBuf {
    let root = path.ancestors().find(|ancestor| ancestor.ends_with(".star")).expect("a path of the cluster");
    root.join(path.strip_prefix(root).expect("an ancestor").to_string_lossy().replace('/', "_"))
}
