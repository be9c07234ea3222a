//! Writes an output file of the command line atomically: writes a temporary file, syncs it, and renames it over the target.
//!
//! Pipes, devices and open descriptors such as `/dev/stdout` cannot be replaced, so they are written directly.

use std::{
    fs::{self, DirBuilder, File, Metadata, Permissions},
    io::{self, ErrorKind, IsTerminal, Write},
    os::{
        fd::AsFd,
        unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{XattrFlags, fremovexattr, fsetxattr, getxattr},
    io::Errno,
};
use star_core::durable_file::{sync_directory, sync_parent};

use crate::private_files;

/// The kernel's limit on a chain of symbolic links.
const LINKS_MAX: usize = 40;

/// An output file that is written as `<name>.<pid>.part` until [`Self::finish`]. Dropping it earlier removes that file.
#[derive(Debug)]
pub(crate) struct AtomicFile {
    output: SyncingFile,
    path: PathBuf,
    /// The temporary file. `None` for a device or a pipe, and after the rename.
    part: Option<PathBuf>,
    /// Whether the file holds keys or a backup, which Git must neither add nor clean.
    is_private: bool,
}

impl AtomicFile {
    /// Creates a file that only this user may read. Symbolic links are followed, and stay links.
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        Self::open(path, 0o600)
    }

    /// Creates a file with the owner and permissions of the one that it replaces. If there is none, it gets `mode`, less the umask.
    ///
    /// With a `mode` that is private to the owner, as for a secret, nothing is taken from the replaced file.
    pub(crate) fn create_with_mode(path: &Path, mode: u32) -> io::Result<Self> {
        let is_shared = mode & 0o077 != 0;
        let Some(existing) = fs::metadata(path).ok().filter(|found| is_shared && found.is_file()) else {
            return Self::open(path, mode);
        };
        let mut new = Self::create(path)?;
        new.is_private = false;
        if new.is_regular() {
            inherit_access(new.file(), path, &existing)?;
        }
        Ok(new)
    }

    fn open(path: &Path, mode: u32) -> io::Result<Self> {
        let Some(path) = replaceable(path)? else {
            let output = if is_stdout(path) {
                SyncingFile::stdout()?
            } else {
                SyncingFile::new(File::options().append(true).open(path)?)
            };
            return Ok(Self { output, path: path.to_owned(), part: None, is_private: false });
        };
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.part", std::process::id()));
        let part = path.with_file_name(name);
        let file = File::options().write(true).create(true).truncate(true).mode(mode).open(&part)?;
        Ok(Self { output: SyncingFile::new(file), path, part: Some(part), is_private: mode & 0o044 == 0 })
    }

    /// Returns the open file.
    pub(crate) fn file(&self) -> &File {
        self.output.file()
    }

    /// Returns whether [`Self::finish`] replaces a regular file. A device or a pipe is written directly.
    pub(crate) fn is_regular(&self) -> bool {
        self.part.is_some()
    }

    /// Syncs the file, renames it to its final name, and syncs the directory.
    pub(crate) fn finish(self) -> io::Result<()> {
        self.sync()?;
        self.rename()
    }

    /// Writes all of the content, and [finishes](Self::finish).
    pub(crate) fn finish_with(mut self, content: &[u8]) -> io::Result<()> {
        self.write_all(content)?;
        self.finish()
    }

    /// Like [`Self::finish`], but replaces no file. If the name is taken, uses the first free `<name>.<label>-<n>`, and returns that.
    pub(crate) fn finish_without_replacing(mut self, label: &str) -> io::Result<Option<PathBuf>> {
        if !self.is_regular() {
            return Ok(None);
        }
        self.sync()?;
        let wanted = self.path.clone();
        let mut number = 0_u64;
        // An empty file reserves the name. Not every file system has hard links, or a rename that refuses to replace.
        while let Err(error) = File::options().write(true).create_new(true).mode(0o600).open(&self.path) {
            if error.kind() != io::ErrorKind::AlreadyExists {
                return Err(error);
            }
            number += 1;
            self.path = wanted.with_added_extension(format!("{label}-{number}"));
        }
        let other = (number > 0).then(|| self.path.clone());
        self.rename().map(|()| other)
    }

    fn sync(&self) -> io::Result<()> {
        if self.is_regular() { self.file().sync_all() } else { Ok(()) }
    }

    fn rename(mut self) -> io::Result<()> {
        let Some(part) = &self.part else { return Ok(()) };
        fs::rename(part, &self.path)?;
        self.part = None;
        if self.is_private {
            private_files::exclude_from_git(&self.path);
        }
        sync_parent(&self.path)
    }
}

/// Creates a directory and its missing parents durably, with access only for this user. The path must be absolute.
pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
    let missing = path.ancestors().take_while(|directory| !directory.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    path.ancestors().skip(1).take(missing).try_for_each(sync_directory)
}

/// Follows links to the name that a rename must replace. Returns `None` for a device, a pipe or an open descriptor.
pub(crate) fn replaceable(path: &Path) -> io::Result<Option<PathBuf>> {
    if path.exists() && !path.is_file() {
        return Ok(None);
    }
    let mut path = std::path::absolute(path)?;
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&path) else { return Ok(Some(path)) };
        let directory = fs::canonicalize(path.parent().unwrap_or(Path::new("/")))?;
        if directory.starts_with("/proc") {
            return Ok(None);
        }
        path = directory.join(target);
    }
    Err(rustix::io::Errno::LOOP.into())
}

/// Returns whether a path leads to a regular file that is not empty.
pub(crate) fn has_content(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.is_file() && found.len() > 0)
}

/// Checks whether a path is another name for this process's stdout, as `/dev/stdout` is.
pub(crate) fn is_stdout(path: &Path) -> bool {
    let identity = |found: fs::Metadata| (found.dev(), found.ino());
    let own = SyncingFile::stdout().and_then(|stdout| stdout.file().metadata()).map(identity).ok();
    path.is_symlink() && own.is_some() && own == fs::metadata(path).map(identity).ok()
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if let Some(part) = &self.part {
            // The caller reports the error that left the file incomplete.
            let _ = fs::remove_file(part);
        }
    }
}

// Gives a new file the access rights of the file that it will replace.

/// The extended attribute that holds a file's POSIX ACL.
const ACL: &str = "system.posix_acl_access";
/// Linux's limit on the value of an extended attribute.
const ACL_BYTES_MAX: usize = 64 << 10;

/// Copies the owner, group, ACL and mode of the file at `path`, whose metadata is `replaced`, to the private file `new`.
///
/// Only root can keep another user as the owner, and only a member can keep the group. The old mode would give the old group's rights
/// to another group. So in that case, the group and all others get only the rights that both had.
pub(crate) fn inherit_access(new: &File, path: &Path, replaced: &Metadata) -> io::Result<()> {
    let group = Some(replaced.gid());
    let keeps_group = fchown(new, Some(replaced.uid()), group).or_else(|_| fchown(new, None, group)).is_ok()
        || new.metadata()?.gid() == replaced.gid();
    let acl = read_acl(path)?;
    if let Some(acl) = acl.as_ref().filter(|_| keeps_group) {
        // This also sets the mode.
        return Ok(fsetxattr(new, ACL, acl, XattrFlags::empty())?);
    }
    // The directory may have a default ACL.
    match fremovexattr(new, ACL) {
        Ok(()) | Err(Errno::NODATA | Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }
    let mut mode = replaced.mode() & 0o777;
    if !keeps_group {
        let common = if acl.is_some() { 0 } else { mode & (mode >> 3) & 0o7 };
        mode = (mode & 0o700) | (common << 3) | common;
    }
    // Some file systems have no permissions. Elsewhere, a failure leaves the file private.
    let _ = new.set_permissions(Permissions::from_mode(mode));
    Ok(())
}

fn read_acl(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut acl = vec![0; ACL_BYTES_MAX];
    match getxattr(path, ACL, &mut acl[..]) {
        Ok(length) => {
            acl.truncate(length);
            Ok(Some(acl))
        }
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

// Syncs a large output file while it grows.
//
// Otherwise the kernel collects gigabytes of dirty pages, and then writes them all at once. That delays every sync of a journal on the same
// disk by seconds, and its server leaves its stars.

/// A spinning disk writes this in about a tenth of a second.
const UNSYNCED_BYTES_MAX: usize = 16 << 20;

/// An output with a bounded amount of unsynced data. A shorter file is never synced, and neither is the end of a longer one.
#[derive(Debug)]
pub(crate) struct SyncingFile {
    file: File,
    unsynced_bytes: usize,
    /// A terminal gets control characters escaped.
    is_terminal: bool,
}

impl SyncingFile {
    pub(crate) fn new(file: File) -> Self {
        Self { is_terminal: file.is_terminal(), file, unsynced_bytes: 0 }
    }

    /// Returns stdout without its lock and its line buffer.
    pub(crate) fn stdout() -> io::Result<Self> {
        Ok(Self::new(io::stdout().as_fd().try_clone_to_owned()?.into()))
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    fn sync(&self) -> io::Result<()> {
        match self.file.sync_data() {
            // Pipes, sockets and terminals cannot be synced.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
            result => result,
        }
    }
}

impl Write for SyncingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_terminal {
            return crate::output::write_data(&mut self.file, bytes).map(|()| bytes.len());
        }
        if self.unsynced_bytes == UNSYNCED_BYTES_MAX {
            self.sync()?;
            self.unsynced_bytes = 0;
        }
        let length = bytes.len().min(UNSYNCED_BYTES_MAX - self.unsynced_bytes);
        let written = self.file.write(&bytes[..length])?;
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
