//! Damages the files of a repository, and remembers what that may cost.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    time::Duration,
};

use star_backup::repository::storage::{FileInfo, TEMPORARY_MARK};

use super::world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// A flipped bit, as from a bad disk.
    Flip,
    /// A flipped bit in a file with a new modification time.
    Rewrite,
    Truncate,
    Delete,
    /// Two files exchange their contents.
    Swap,
}

pub(super) struct DamagedPack {
    /// The run that has written it.
    pub(super) writer: String,
    /// The number of its blobs.
    pub(super) blobs: usize,
    /// The step after which every new run must know of the damage.
    pub(super) known_at: Option<u64>,
}

#[derive(Default)]
pub(super) struct Damage {
    pub(super) files: BTreeSet<String>,
    /// Those of the files that were deleted.
    pub(super) deleted: BTreeSet<String>,
    pub(super) packs: Vec<DamagedPack>,
    /// The last step that has damaged a file.
    pub(super) last_at: u64,
}

impl Damage {
    /// Returns the number of damaged copies of a run's record.
    pub(super) fn of_record(&self, run: &str) -> usize {
        self.files.iter().filter(|name| name.starts_with(&format!("runs/{run}.end."))).count()
    }
}

impl World<'_> {
    /// Returns the number of deleted copies of a run's record that a verification has written again.
    pub(super) fn rewritten_copies(&self, run: &str) -> usize {
        let is_copy = |name: &&String| name.starts_with(&format!("runs/{run}.end."));
        self.damage.deleted.iter().filter(is_copy).filter(|name| self.has_file(name)).count()
    }

    /// Returns the damaged packs that a run may need.
    pub(super) fn damage_of(&self, run: &str) -> Vec<&DamagedPack> {
        let run = &self.runs[run];
        let may_need = |pack: &&DamagedPack| {
            self.runs[&pack.writer].began_at <= run.last_call_at && pack.known_at.is_none_or(|at| at >= run.began_at)
        };
        self.damage.packs.iter().filter(may_need).collect()
    }

    /// Damages any file, or with `is_new` a pack of the last run that has any.
    pub(super) fn damage_a_file(&mut self, is_new: bool) {
        let fault = *self.random.pick(&[Fault::Flip, Fault::Rewrite, Fault::Truncate, Fault::Delete, Fault::Swap]);
        let Some(name) = self.choose_file(fault, is_new) else { return };
        let mut bytes = self.read(&name);
        let at = self.random.below(bytes.len() as u64) as usize;
        self.begin_step(&format!("{fault:?} {name}, at byte {at}"));
        match fault {
            Fault::Flip | Fault::Rewrite => bytes[at] ^= 1 << self.random.below(8),
            Fault::Truncate => bytes.truncate(at),
            Fault::Delete => {}
            Fault::Swap => {
                let Some(other) = self.choose_file(fault, is_new).filter(|other| self.read(other) != bytes) else {
                    return;
                };
                self.note(&format!("with {other}"));
                let own = bytes;
                bytes = self.read(&other);
                self.replace(&other, &own, fault);
            }
        }
        self.replace(&name, &bytes, fault);
        self.check_listing();
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.directory.path().join(name)).unwrap()
    }

    /// Chooses a file that is neither empty nor damaged.
    fn choose_file(&mut self, fault: Fault, is_new: bool) -> Option<String> {
        let folders = ["packs/", "packs/", "packs/", "packs/", "runs/", "runs/", "keys/"];
        let folder = if is_new { "packs/" } else { *self.random.pick(&folders) };
        let is_intact = |file: &FileInfo| file.size > 0 && !self.damage.files.contains(&file.name);
        let mut names: Vec<String> = self.files(folder).into_iter().filter(is_intact).map(|file| file.name).collect();
        names.retain(|name| !name.contains(TEMPORARY_MARK) && (fault != Fault::Delete || self.may_delete(name)));
        if is_new {
            let last = names.iter().map(|name| self.runs[writer_of(name)].began_at).max()?;
            names.retain(|name| self.runs[writer_of(name)].began_at == last);
        }
        (!names.is_empty()).then(|| self.random.pick(&names).clone())
    }

    /// Returns whether a trace of the file's run would stay. No repository can name what a run lacks that it does not know of.
    fn may_delete(&self, name: &str) -> bool {
        match name.split_once(".end.") {
            Some((run, _)) => {
                self.paused.is_empty() && [1, 2].iter().all(|copy| self.has_file(&format!("{run}.end.{copy}")))
            }
            None => name.strip_suffix(".begin").is_none() || !self.has_paused("backup"),
        }
    }

    fn replace(&mut self, name: &str, bytes: &[u8], fault: Fault) {
        if name.starts_with("packs/") {
            let writer = writer_of(name).to_owned();
            let parts: Vec<&str> = name.split('.').collect();
            let is_visible = match fault {
                Fault::Truncate | Fault::Delete => true,
                Fault::Rewrite => self.runs[&writer].has_succeeded && self.original_packs.contains(name),
                Fault::Flip | Fault::Swap => false,
            };
            // Another file of the pack can hide the damage, and a paused operation may have seen the file intact.
            let is_known = is_visible && self.files(&format!("{}.", parts[0])).len() == 1 && self.paused.is_empty();
            let known_at = is_known.then_some(self.step);
            self.damage.packs.push(DamagedPack { writer, blobs: parts[2].parse().unwrap(), known_at });
        }
        self.damage.files.insert(name.to_owned());
        self.damage.last_at = self.step;
        self.runs.values_mut().for_each(|run| run.verified = None);

        let path = self.directory.path().join(name);
        if fault == Fault::Delete {
            self.damage.deleted.insert(name.to_owned());
            fs::remove_file(path).unwrap();
            return;
        }
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        fs::write(&path, bytes).unwrap();
        let shift = Duration::from_secs(u64::from(fault == Fault::Rewrite));
        File::open(path).unwrap().set_modified(modified - shift).unwrap();
    }
}

/// Returns the run in the name of a pack's file.
fn writer_of(name: &str) -> &str {
    let pack = name.rsplit('/').next().unwrap().split('.').next().unwrap();
    pack.rsplit_once('-').unwrap().0
}
