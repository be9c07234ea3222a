//! Whom a process trusts with a store: itself, root, and where the store says so, a group that the process is in.
//!
//! Whoever owns a mapped file can write anything into it, or cut it while others read. A reader looks at the owner of the file that it
//! has opened. Whoever owns a directory on the way can exchange the file, but not for a forged one of the same owner.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{self, Component, Path, PathBuf},
};

use rustix::{
    io::Errno,
    process::{getegid, geteuid, getgroups},
};
use star_core::{
    machine::{UNMAPPED_USER, has_unmapped_users},
    store::GroupAccess,
};

use crate::{error::OpenError, file::failed};

const ROOT: u32 = 0;

const PERMISSIONS: u32 = 0o777;
const GROUP_WRITES: u32 = 0o020;
const OTHERS_WRITE: u32 = 0o002;

/// As many as the system follows.
const LINKS_MAX: usize = 40;

/// What counts of a file, a directory or a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rights {
    owner: u32,
    group: u32,
    mode: u32,
}

impl Rights {
    fn of(found: &fs::Metadata) -> Self {
        Self { owner: found.uid(), group: found.gid(), mode: found.mode() }
    }

    fn others_write(self) -> bool {
        self.mode & OTHERS_WRITE != 0
    }
}

/// A directory or a link on the way.
#[derive(Clone, Debug)]
struct Step {
    path: PathBuf,
    rights: Rights,
    is_link: bool,
}

/// The process that opens a store.
#[derive(Clone, Debug)]
struct Process {
    user: u32,
    groups: Vec<u32>,
    /// Whether it sees some users under other numbers, or under none.
    is_mapped: bool,
}

impl Process {
    fn current() -> Self {
        let mut groups: Vec<u32> = getgroups().unwrap_or_default().into_iter().map(|group| group.as_raw()).collect();
        groups.push(getegid().as_raw());
        Self { user: geteuid().as_raw(), groups, is_mapped: has_unmapped_users() }
    }

    fn trusts(&self, owner: u32) -> bool {
        owner == self.user || owner == ROOT
    }

    /// In a container the machine's own directories belong to nobody that it knows.
    fn trusts_with_directory(&self, owner: u32) -> bool {
        self.trusts(owner) || self.is_mapped && owner == UNMAPPED_USER
    }

    /// Whether the owner lets this process make files in a directory.
    fn shares(&self, directory: Rights) -> bool {
        directory.mode & GROUP_WRITES != 0 && self.groups.contains(&directory.group)
    }

    /// Why this process must not read from a file, if it must not.
    fn doubts_file(&self, file: Rights) -> Option<String> {
        let is_open = [GroupAccess::Read, GroupAccess::Pin].iter().any(|one| one.mode() == file.mode & PERMISSIONS);
        let is_shared = is_open && self.groups.contains(&file.group);
        if !self.trusts(file.owner) && !is_shared {
            let (owner, user) = (file.owner, self.user);
            return Some(format!(
                "it belongs to user {owner}, but this process runs as user {user}. Run both as one user, or set store.group on \
                 the server and add user {user} to the file's group"
            ));
        }
        file.others_write().then(|| "it is world-writable. Run chmod o-w on it".to_owned())
    }

    /// The directory or link because of which a server must not keep its store at the end of these steps.
    ///
    /// A server of root goes on in a directory of another user, for people start one with sudo where they work. What it finds
    /// there is checked by [`Self::doubts_found`].
    fn refuses<'a>(&self, steps: &'a [Step]) -> Option<&'a Step> {
        let is_foreign = |step: &&Step| !self.trusts_with_directory(step.rights.owner) && !self.shares(step.rights);
        let link = beyond_all(steps).iter().filter(|step| step.is_link).find(is_foreign);
        let last = steps.iter().rfind(|step| !step.is_link).filter(|_| self.user != ROOT);
        link.or(last.filter(is_foreign))
    }

    /// Why a server must not go on with a store that it found, if it must not.
    fn doubts_found(&self, file: Rights, steps: &[Step]) -> Option<String> {
        let (owner, user) = (file.owner, self.user);
        let is_planted = !self.trusts(owner) && !beyond_all(steps).is_empty();
        is_planted.then(|| {
            format!(
                "it belongs to user {owner}. If you trust its objects, chown it to user {user}; otherwise remove it"
            )
        })
    }
}

/// The steps from the first directory on in which every user may make files: what lies there may be of anybody.
fn beyond_all(steps: &[Step]) -> &[Step] {
    let first = steps.iter().position(|step| !step.is_link && step.rights.others_write());
    &steps[first.unwrap_or(steps.len())..]
}

/// Opens a server's file for another process, if nobody but trusted users could have written it.
pub(crate) fn open(path: &Path, options: &mut OpenOptions, action: &'static str) -> Result<File, OpenError> {
    // Without the flag, a pipe in the file's place would keep this process waiting.
    let file = options.custom_flags(libc::O_NONBLOCK).open(path).map_err(failed(action, path))?;
    refuse(path, Process::current().doubts_file(rights_of(&file, path)?))?;
    Ok(file)
}

/// Refuses a place for a server's store that belongs to another user. Nothing is made there yet.
pub(crate) fn check_place(path: &Path) -> Result<(), OpenError> {
    let mut steps = Vec::new();
    // It ends where directories are missing that the server will make.
    let _ = follow(path, &mut steps);
    match Process::current().refuses(&steps) {
        Some(step) => Err(OpenError::ForeignDirectory { directory: step.path.clone(), owner: step.rights.owner }),
        None => Ok(()),
    }
}

/// Refuses a store that a server found, if another user may have put it there.
pub(crate) fn check_found(file: &File, path: &Path) -> Result<(), OpenError> {
    let mut steps = Vec::new();
    follow(path, &mut steps).map_err(failed("resolve the path", path))?;
    refuse(path, Process::current().doubts_found(rights_of(file, path)?, &steps))
}

fn rights_of(file: &File, path: &Path) -> Result<Rights, OpenError> {
    Ok(Rights::of(&file.metadata().map_err(failed("examine", path))?))
}

fn refuse(path: &Path, doubt: Option<String>) -> Result<(), OpenError> {
    doubt.map_or(Ok(()), |why| Err(OpenError::Untrusted { path: path.to_path_buf(), why }))
}

/// Adds the steps from the root to a file, as far as there are any; fails where something is missing.
fn follow(path: &Path, steps: &mut Vec<Step>) -> io::Result<()> {
    let (mut here, mut left, mut links) = (PathBuf::new(), path::absolute(path)?, 0);
    loop {
        let mut parts = left.components();
        let Some(part) = parts.next() else { return Ok(()) };
        let rest = parts.as_path().to_path_buf();
        if let Component::CurDir | Component::ParentDir = part {
            if part == Component::ParentDir {
                here.pop();
            }
            left = rest;
            continue;
        }
        let next = here.join(part);
        let found = fs::symlink_metadata(&next)?;
        let is_link = found.is_symlink();
        if is_link || found.is_dir() {
            steps.push(Step { path: next.clone(), rights: Rights::of(&found), is_link });
        }
        if is_link {
            links += 1;
            if links > LINKS_MAX {
                return Err(Errno::LOOP.into());
            }
            left = fs::read_link(&next)?.join(rest);
        } else {
            (here, left) = (next, rest);
        }
    }
}

#[cfg(test)]
mod tests;
