//! A new file: it comes to its place whole, or it was never there.
//!
//! Until then it has no name, so a process that is killed leaves nothing behind. Two cases need one, `<path>.<pid>.tmp`: file
//! systems that know no files without a name, and the instant in which a file takes the place of another. What a killed process
//! left under such a name is removed by the next one that opens or makes the store.

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{AtFlags, CWD, RenameFlags, linkat, renameat_with},
    io::Errno,
};
use star_core::store::GroupAccess;

use crate::{
    error::OpenError,
    file::{Locked, failed, permit},
    header,
    layout::{MAGIC, WORD},
};

/// The place of a file that is being made. Dropped before [`Self::install`], it leaves nothing.
#[derive(Debug)]
pub(crate) struct Place {
    temporary: PathBuf,
    /// Whether the file is to be found under that name.
    is_named: bool,
}

impl Place {
    /// Makes an empty file.
    pub(crate) fn prepare(path: &Path, group: GroupAccess) -> Result<(Locked, Self), OpenError> {
        let directory = directory_of(path);
        fs::create_dir_all(directory).map_err(failed("create the directory of", path))?;
        sweep(path);
        let mut place = Self { temporary: temporary(path, std::process::id()), is_named: false };
        let file = match open_new(directory, libc::O_TMPFILE) {
            Ok(file) => file,
            Err(_) => place.name_new()?,
        };
        let file = Locked::take(file, path)?;
        permit(&file, path, group)?;
        Ok((file, place))
    }

    fn name_new(&mut self) -> Result<File, OpenError> {
        let file =
            open_new(&self.temporary, libc::O_CREAT | libc::O_EXCL).map_err(failed("create", &self.temporary))?;
        self.is_named = true;
        Ok(file)
    }

    /// Puts the file in its place. A file that is there is only replaced if the caller `replaces` it.
    pub(crate) fn install(mut self, file: &File, path: &Path, replaces: bool) -> Result<(), OpenError> {
        if !self.is_named {
            let target = if replaces { &self.temporary } else { path };
            let source = format!("/proc/self/fd/{}", file.as_raw_fd());
            linkat(CWD, source, CWD, target, AtFlags::SYMLINK_FOLLOW)
                .map_err(|error| failed("install the new store file", path)(error.into()))?;
            self.is_named = replaces;
        }
        if self.is_named {
            let flags = if replaces { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
            match renameat_with(CWD, &self.temporary, CWD, path, flags) {
                // What knows no flags.
                Err(Errno::INVAL | Errno::NOSYS) => fs::rename(&self.temporary, path),
                result => result.map_err(io::Error::from),
            }
            .map_err(failed("install the new store file", path))?;
            self.is_named = false;
        }
        Ok(())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.is_named {
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

fn open_new(path: &Path, flags: libc::c_int) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(flags).mode(0o600).open(path)
}

pub(crate) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn temporary(path: &Path, pid: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{pid}.tmp"));
    name.into()
}

/// Removes what processes left that were killed while they made the store at this path. Only what nobody has locked is theirs.
pub(crate) fn sweep(path: &Path) {
    let Some(store) = path.file_name() else { return };
    let Ok(entries) = fs::read_dir(directory_of(path)) else { return };
    for entry in entries.flatten() {
        if let Some(pid) = pid_in(store, &entry.file_name())
            && let Ok(file) = OpenOptions::new().read(true).write(true).open(entry.path())
            && let Ok(file) = Locked::take(file, path)
            && is_abandoned(&file, pid)
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// The process that a file is named for, if it is a temporary one of this store.
fn pid_in(store: &OsStr, name: &OsStr) -> Option<u32> {
    let rest = name.to_str()?.strip_prefix(store.to_str()?)?;
    rest.strip_prefix('.')?.strip_suffix(".tmp")?.parse().ok()
}

/// Whether a file that nobody has locked is one that this process was making. Another server's store may have such a name too.
fn is_abandoned(file: &File, pid: u32) -> bool {
    let mut head = [0; (header::PID_WORD + 1) * WORD];
    if file.read_exact_at(&mut head, 0).is_err() {
        // It may have been made this instant, and be locked in the next.
        return file.metadata().is_ok_and(|found| found.len() == 0) && !Path::new(&format!("/proc/{pid}")).exists();
    }
    let word = |at: usize| u64::from_ne_bytes(head[at * WORD..][..WORD].try_into().expect("a word"));
    word(0) == 0 || word(0) == MAGIC && word(header::PID_WORD) == u64::from(pid)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_file_with_a_name_comes_to_its_place_as_one_without() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        for replaces in [false, true] {
            let mut place = Place { temporary: temporary(&path, 7), is_named: false };
            let file = place.name_new().unwrap();
            (&file).write_all(&[u8::from(replaces)]).unwrap();
            place.install(&file, &path, replaces).unwrap();
            assert_eq!(fs::read(&path).unwrap(), [u8::from(replaces)]);
        }
        let mut place = Place { temporary: temporary(&path, 7), is_named: false };
        let file = place.name_new().unwrap();
        assert!(place.install(&file, &path, false).is_err(), "nobody said that it may be replaced");
        assert_eq!(fs::read(&path).unwrap(), [1]);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
