//! Finds a journal's data directories by their random names, under all paths that the list or the configuration names.

use std::{
    collections::BTreeSet,
    io,
    path::{self, Path, PathBuf},
    sync::Arc,
};

use tracing::info;

use crate::{
    DiskEntry, DiskList, DiskRole, JournalError,
    directory::Directory,
    fs::{Stat, is_shortage},
    value_log::{UnusedCopy, best_copies, is_older_copy},
};

/// Which copy a search may take in place of a disk that is missing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Substitute {
    /// No older one, so that the list keeps the path that must be mounted.
    Current,
    Any,
}

/// A root under which a data directory was found.
struct Place {
    root: PathBuf,
    directory: PathBuf,
    stat: Stat,
}

impl DiskEntry {
    fn is_data_disk(&self) -> bool {
        self.role != DiskRole::Removed && self.directory.is_some()
    }

    /// Returns the path of its directory if the disk is mounted at `root`.
    fn directory_under(&self, root: &Path) -> Option<PathBuf> {
        Some(root.join(self.directory.as_ref()?.strip_prefix(&self.root).ok()?))
    }
}

impl DiskList {
    /// Gives each disk the path at which it is now, and returns whether any has changed. `configured` has further paths to look at.
    ///
    /// Of several copies, the newest complete one counts. It fails if they have diverged.
    pub fn locate(&mut self, configured: &[PathBuf]) -> Result<bool, JournalError> {
        self.locate_with(configured, Substitute::Current)
    }

    /// Like [`Self::locate`], but an older copy stands in for a missing disk. Only for a list that is not saved.
    pub(crate) fn locate_any(&mut self, configured: &[PathBuf]) -> Result<bool, JournalError> {
        self.locate_with(configured, Substitute::Any)
    }

    fn locate_with(&mut self, configured: &[PathBuf], substitute: Substitute) -> Result<bool, JournalError> {
        self.search(configured, None, substitute)
            .map_err(JournalError::io("choose the data disks for", &self.journal.path))
    }

    /// Returns the other copies of the data disks that are visible under the listed and the `configured` paths.
    pub(crate) fn unused_copies(&self, configured: &[PathBuf]) -> Vec<UnusedCopy> {
        // A path that cannot be examined has no copy that could be read.
        let stat = |path: &Path| self.journal.fs.stat(path).ok();
        let listed = self.entries.iter().filter(|entry| entry.directory.is_some()).map(|entry| entry.root.clone());
        let roots: BTreeSet<PathBuf> = listed.chain(configured.iter().flat_map(path::absolute)).collect();
        let copy_under = |entry: &DiskEntry, root: &PathBuf| {
            let of = entry.directory.clone().filter(|_| entry.is_data_disk() && entry.root != *root)?;
            let directory = entry.directory_under(root)?;
            let found = stat(&directory)?;
            let is_copy = stat(&of).is_none_or(|used| !used.is_same_file(&found));
            is_copy.then(|| UnusedCopy { of, root: root.clone(), directory })
        };
        self.entries.iter().flat_map(|entry| roots.iter().filter_map(|root| copy_under(entry, root))).collect()
    }

    /// Makes the present paths of the disks durable, before a server opens them.
    pub(crate) fn record_locations(journal: &Directory, configured: &[PathBuf]) -> Result<(), JournalError> {
        if !Self::load(journal)?.locate(configured)? {
            return Ok(());
        }
        let mut list = Self::lock(Arc::clone(&journal.fs), &journal.path)?;
        let before = list.entries.clone();
        list.locate(configured)?;
        for entry in list.entries.iter().filter(|entry| entry.is_data_disk() && !before.contains(entry)) {
            info!(disk = %entry.root.display(), "a data disk has a new path");
        }
        list.save().map_err(JournalError::io("write to", &journal.path))
    }

    /// Returns the disk in use whose directory, or a copy of it, lies under `root`.
    pub fn found_under(&self, root: &Path) -> Option<&DiskEntry> {
        let exists = |path: PathBuf| self.journal.fs.stat(&path).is_ok();
        self.entries.iter().find(|entry| entry.is_data_disk() && entry.directory_under(root).is_some_and(exists))
    }

    /// Returns whether `root` is the path of a data disk that is not removed.
    pub fn has_disk_at(&self, root: &Path) -> bool {
        self.find(root).is_some_and(DiskEntry::is_data_disk)
    }

    /// Records that the disk `old` is at `new` now. Returns whether its directory is there.
    ///
    /// It fails if a better copy is visible elsewhere, or if a server uses another one.
    pub fn move_disk(&mut self, old: &Path, new: &Path) -> io::Result<bool> {
        let [old, new] = [path::absolute(old)?, path::absolute(new)?];
        self.check_root(&new)?;
        let moved = self.entries.iter().filter(|entry| entry.is_data_disk() && entry.root == old);
        let targets: Vec<PathBuf> = moved.filter_map(|entry| entry.directory_under(&new)).collect();
        self.search(&[], Some(&new), Substitute::Current)?;
        let mut is_found = false;
        for target in targets {
            let is_moved = |entry: &DiskEntry| entry.directory_under(&new).as_ref() == Some(&target);
            let Some(position) = self.entries.iter().position(is_moved) else { continue };
            let entry = &self.entries[position];
            let has_copy = self.journal.fs.stat(&target).is_ok();
            is_found |= has_copy;
            if entry.root == new {
                continue;
            }
            if entry.directory.as_ref().is_some_and(|path| self.journal.fs.stat(path).is_ok()) {
                let [target, root] = [&target, &entry.root].map(|path| path.display());
                return Err(io::Error::other(if has_copy {
                    format!("{target} is an older or incomplete copy, or a running server still uses {root}")
                } else {
                    format!("{target} is missing, and that directory is still on {root}")
                }));
            }
            self.change_roots(&[(position, new.clone())], &[]);
        }
        Ok(is_found)
    }

    /// Implements [`Self::locate`]. `wanted` is one more root, which is preferred among equal copies.
    fn search(&mut self, configured: &[PathBuf], wanted: Option<&Path>, substitute: Substitute) -> io::Result<bool> {
        let configured = configured.iter().map(path::absolute).collect::<io::Result<Vec<_>>>()?;
        let listed = self.entries.iter().filter(|entry| entry.directory.is_some()).map(|entry| entry.root.as_path());
        let mut roots: Vec<&Path> = listed.chain(configured.iter().map(PathBuf::as_path)).chain(wanted).collect();
        roots.sort_unstable();
        roots.dedup();
        let mut moves = Vec::new();
        let mut missing = Vec::new();
        for (position, entry) in self.entries.iter().enumerate().filter(|(_, entry)| entry.is_data_disk()) {
            let mut places = self.best_places(entry, &roots)?;
            let is_missing = || entry.directory.as_ref().is_some_and(|path| self.journal.fs.stat(path).is_err());
            if substitute == Substitute::Current && places.iter().all(|place| place.root != entry.root) && is_missing()
            {
                places.retain(|place| {
                    Some(place.root.as_path()) == wanted || !is_older_copy(&self.journal, &place.directory)
                });
            }
            let own = places.iter().find(|place| place.root == entry.root);
            // A new path in the configuration shows that the operator wants that copy, unless it only adds a second name.
            let is_second_name = |place: &Place| {
                configured.contains(&entry.root) && own.is_some_and(|own| own.stat.is_same_file(&place.stat))
            };
            let is_new = |place: &&Place| {
                self.find(&place.root).is_none() && !is_second_name(place) && self.check_root(&place.root).is_ok()
            };
            let is_wanted = |place: &&Place| Some(place.root.as_path()) == wanted;
            match places.iter().find(is_wanted).or_else(|| places.iter().find(is_new)).or(own).or(places.first()) {
                Some(place) if place.root != entry.root => moves.push((position, place.root.clone())),
                Some(_) => {}
                None => missing.push(position),
            }
        }
        self.change_roots(&moves, &missing);
        Ok(!moves.is_empty())
    }

    /// Returns the places that have a disk's directory, without the older and incomplete copies.
    fn best_places(&self, entry: &DiskEntry, roots: &[&Path]) -> io::Result<Vec<Place>> {
        let mut places = Vec::new();
        for root in roots {
            let Some(directory) = entry.directory_under(root) else { continue };
            match self.journal.fs.stat(&directory) {
                Ok(stat) => places.push(Place { root: root.to_path_buf(), directory, stat }),
                Err(error) if is_shortage(&error) => return Err(error),
                // The start reports a disk that is found nowhere.
                Err(_) => {}
            }
        }
        if places.iter().all(|place| place.stat.is_same_file(&places[0].stat)) {
            return Ok(places);
        }
        let paths: Vec<PathBuf> = places.iter().map(|place| place.directory.clone()).collect();
        let best = best_copies(&self.journal, &paths)?;
        if best.is_empty() {
            let names: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
            return Err(io::Error::other(format!(
                "{} are copies of one directory, and none is known to have all values of the others. They are unchanged. Keep the \
                 one that the server has used last, and unmount or rename the others",
                names.join(" and ")
            )));
        }
        places.retain(|place| best.contains(&place.directory));
        Ok(places)
    }

    /// Gives the entries at these positions new roots. A `missing` disk whose root another one takes gets a root that becomes free.
    fn change_roots(&mut self, moves: &[(usize, PathBuf)], missing: &[usize]) {
        let left: Vec<PathBuf> = moves.iter().map(|(position, root)| self.set_root(*position, root)).collect();
        for position in missing {
            if moves.iter().any(|(_, root)| *root == self.entries[*position].root)
                && let Some(free) = left.iter().find(|root| !self.has_disk_at(root))
            {
                self.set_root(*position, free);
            }
        }
        let is_taken = |entry: &DiskEntry| moves.iter().any(|(_, root)| *root == entry.root);
        self.entries.retain(|entry| entry.role != DiskRole::Removed || entry.directory.is_none() || !is_taken(entry));
        for root in left {
            if self.find(&root).is_none() {
                // The configuration may still name that path, which may now be an empty mount point. The directory is a placeholder.
                let directory = Some(root.join("moved"));
                self.entries.push(DiskEntry { root, directory, role: DiskRole::Removed });
            }
        }
    }

    /// Returns the previous root.
    fn set_root(&mut self, position: usize, root: &Path) -> PathBuf {
        self.needs_saving = true;
        let entry = &mut self.entries[position];
        entry.directory = entry.directory_under(root);
        std::mem::replace(&mut entry.root, root.to_owned())
    }
}
