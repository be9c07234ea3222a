//! The journals of one server on this machine, one for each write thread, and the changes of their lists of disks.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, chown},
    path::{self, Path, PathBuf},
};

use rustix::{
    process::{Gid, Uid, geteuid},
    thread::{set_thread_gid, set_thread_groups, set_thread_uid},
};
use star_core::{
    cluster::write_thread_paths,
    config::Config,
    storage::{DiskState, DiskStatus},
};
use star_journal::{DiskList, DiskRole, has_recoverable_data};

use crate::error::CliError;

pub(super) struct Journals {
    pub(super) server: String,
    /// That of the first write thread comes first.
    paths: Vec<PathBuf>,
}

impl Journals {
    /// Finds the journals of the server `name`, or of the only server on this machine.
    pub(super) fn find(config: &Config, name: Option<&str>) -> Result<Self, CliError> {
        let parent = config.journal_directory().join(&config.cluster.name);
        let entries = match fs::read_dir(&parent) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(CliError::new(format!("cannot read {}: {error}", parent.display()))
                    .hint("run this as the server's user, or as root"));
            }
            entries => entries.into_iter().flatten().flatten(),
        };
        let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.retain(|name| !name.contains('.') && has_recoverable_data(&parent.join(name)));
        names.sort();
        let server = match (name, &names[..]) {
            (Some(name), _) if names.iter().any(|known| known == name) => name.to_owned(),
            (None, [only]) => only.clone(),
            (None, [_, ..]) => {
                let error = CliError::usage(format!(
                    "several servers have their journals on this machine: {}",
                    names.join(", ")
                ));
                return Err(error.hint("choose one with --name"));
            }
            _ => {
                let whose = name.map_or_else(|| "a server".to_owned(), |name| format!("server {name}"));
                return Err(CliError::new(format!("there is no journal of {whose} in {}", parent.display())).hint(
                    "run this on the server's machine, with its configuration. Before its first start, set [journal] data_directories",
                ));
            }
        };
        let first = parent.join(&server);
        let threads = write_thread_paths(&first)?.into_values().filter(|path| has_recoverable_data(path));
        Ok(Self { server, paths: std::iter::once(first.clone()).chain(threads).collect() })
    }

    pub(super) fn first(&self) -> &Path {
        &self.paths[0]
    }

    /// Returns the names of the server's write threads.
    pub(super) fn threads(&self) -> impl Iterator<Item = &str> {
        self.paths.iter().filter_map(|path| path.file_name()?.to_str())
    }

    /// Returns whether a path stands for the journal's own directory.
    pub(super) fn is_own(&self, directory: &Path) -> bool {
        DiskList::read(self.first()).is_ok_and(|list| list.is_journal(directory))
    }

    /// Returns the paths of the data disks in use, but for `directory`.
    fn other_disks(&self, directory: &Path) -> Vec<PathBuf> {
        let Ok(list) = DiskList::read(self.first()) else { return Vec::new() };
        let listed = list.entries().iter().filter(|entry| entry.role != DiskRole::Removed && entry.directory.is_some());
        listed.filter(|entry| list.find(directory) != Some(entry)).map(|entry| entry.root.clone()).collect()
    }

    /// Returns the journal's directory or another data disk, if that is on the file system of this data disk.
    pub(super) fn sharing_file_system(&self, directory: &Path) -> Option<PathBuf> {
        let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
        let own = device(directory).filter(|_| !self.is_own(directory))?;
        std::iter::once(self.first().to_owned())
            .chain(self.other_disks(directory))
            .find(|other| device(other) == Some(own))
    }

    fn check_new_disk(&self, directory: &Path) -> Result<(), CliError> {
        let refuse = |why: String| CliError::usage(format!("{} {why}", directory.display()));
        let Some(real) = fs::canonicalize(directory).ok().filter(|path| path.is_dir()) else {
            return Err(refuse("is not a directory".to_owned()).hint("mount the disk there first"));
        };
        let is_same = |other: &PathBuf| fs::canonicalize(other).is_ok_and(|other| other == real);
        self.other_disks(directory)
            .into_iter()
            .find(is_same)
            .map_or(Ok(()), |other| Err(refuse(format!("is another name of the disk {}", other.display()))))
    }

    /// Returns the disk with this directory among those that the server reports.
    pub(super) fn pick<'d>(&self, disks: &'d [DiskStatus], directory: &Path) -> Option<&'d DiskStatus> {
        let is_own = self.is_own(directory);
        let directory = path::absolute(directory).ok()?;
        let found =
            disks.iter().filter(|disk| if is_own { disk.has_log } else { Path::new(&disk.directory) == directory });
        // Disks that were copied onto one have the same path.
        found.min_by_key(|disk| disk.state == DiskState::Failed)
    }

    /// Returns the role of a disk in the write thread that is least far with draining it. Fails if it was never added.
    pub(super) fn role_of(&self, directory: &Path) -> Result<DiskRole, CliError> {
        let mut roles = Vec::new();
        for journal in &self.paths {
            roles.extend(DiskList::read(journal)?.find(self.root_for(journal, directory)).map(|entry| entry.role));
        }
        if roles.is_empty() && !self.is_own(directory) {
            let error = CliError::usage(format!("{} is not a disk of server {}", directory.display(), self.server));
            return Err(error.hint("`star disk list` shows the disks"));
        }
        Ok([DiskRole::Draining, DiskRole::Active]
            .into_iter()
            .find(|role| roles.contains(role))
            .unwrap_or(DiskRole::Removed))
    }

    fn root_for<'p>(&self, journal: &'p Path, directory: &'p Path) -> &'p Path {
        if self.is_own(directory) { journal } else { directory }
    }

    pub(super) fn add(&self, directory: &Path) -> Result<(), CliError> {
        self.check_new_disk(directory)?;
        let failed = |error: io::Error| {
            CliError::new(format!("cannot add {}: {error}", directory.display()))
                .hint("the disk must be mounted there, and the server's user must be able to write to it")
        };
        if let Some(owner) = self.other_owner()?.filter(|_| !self.is_own(directory)) {
            // The root of a new file system belongs to root.
            let cluster = DiskList::read(self.first())?.parent_under(directory).with_file_name("");
            if !cluster.exists() {
                fs::create_dir(&cluster)
                    .and_then(|()| chown(&cluster, Some(owner.uid()), Some(owner.gid())))
                    .map_err(failed)?;
            }
        }
        self.change(directory, |list, root| list.add(root).map_err(failed))
    }

    /// Records the paths at which the disks of a stopped server are now.
    pub(super) fn locate(&self, configured: &[PathBuf]) -> Result<(), CliError> {
        self.change(self.first(), |list, _| Ok(list.locate(configured).map(drop)?))
    }

    /// Returns the listed path of the disk whose files lie under `directory`, if that is no listed path itself.
    pub(super) fn copied_from(&self, directory: &Path) -> Result<Option<PathBuf>, CliError> {
        for journal in &self.paths {
            let list = DiskList::read(journal)?;
            if let Some(disk) = list.found_under(directory).filter(|_| !list.has_disk_at(directory)) {
                self.check_new_disk(directory)?;
                return Ok(Some(disk.root.clone()));
            }
        }
        Ok(None)
    }

    /// Records another path for a data disk. No list changes unless all can.
    pub(super) fn move_disk(&self, old: &Path, new: &Path) -> Result<(), CliError> {
        if self.is_own(old) || self.is_own(new) {
            return Err(CliError::usage("the journal's own directory is no data disk")
                .hint("to move the journal, stop the server, copy it, and change [journal] directory"));
        }
        let is_left = self.role_of(old)? == DiskRole::Removed;
        let refusal =
            |why: String| CliError::new(format!("cannot move the disk {} to {}: {why}", old.display(), new.display()));
        if !new.is_dir() {
            return Err(refusal("that is not a directory".to_owned()).hint("mount the disk there first"));
        }
        let failed = |error: io::Error| {
            refusal(error.to_string())
                .hint(
                    "keep both, because either may have the last intact copy of a value. The server repairs damaged values from an \
                     unused copy that is mounted at its start. To move the disk, stop the server, and copy it to an empty directory",
)
        };
        let mut is_found = false;
        for journal in &self.paths {
            let mut list = DiskList::read(journal)?;
            is_found |= list.move_disk(old, new).map_err(failed)? || is_left && list.has_disk_at(new);
        }
        if !is_found {
            let expected = DiskList::read(self.first())?.parent_under(new);
            let why = if is_left {
                "it is no longer in use".to_owned()
            } else {
                format!("its directory is not in {}", expected.display())
            };
            return Err(refusal(why).hint("mount the disk or its copy there; `star disk list` shows the disks"));
        }
        self.change(old, |list, _| list.move_disk(old, new).map(drop).map_err(failed))
    }

    pub(super) fn set_role(&self, directory: &Path, role: DiskRole) -> Result<(), CliError> {
        self.change(directory, |list, root| {
            list.set_role(root, role);
            Ok(())
        })
    }

    /// Returns the journal's metadata if root runs this command for another user's server.
    fn other_owner(&self) -> io::Result<Option<fs::Metadata>> {
        Ok(Some(fs::metadata(self.first())?).filter(|found| geteuid().is_root() && found.uid() != 0))
    }

    /// Changes each list. Root does that in a thread that runs as the journal's owner, so that the server can use the new files.
    fn change(
        &self,
        directory: &Path,
        change: impl Fn(&mut DiskList, &Path) -> Result<(), CliError> + Sync,
    ) -> Result<(), CliError> {
        let work = || {
            if let Some(owner) = self.other_owner()? {
                set_thread_groups(&[])
                    .and_then(|()| set_thread_gid(Gid::from_raw(owner.gid())))
                    .and_then(|()| set_thread_uid(Uid::from_raw(owner.uid())))
                    .map_err(io::Error::from)?;
            }
            for journal in &self.paths {
                let mut list = DiskList::edit(journal)?;
                change(&mut list, self.root_for(journal, directory))?;
                list.save().map_err(|error| {
                    CliError::new(format!("cannot write the list of disks in {}: {error}", journal.display()))
                })?;
            }
            Ok(())
        };
        std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
