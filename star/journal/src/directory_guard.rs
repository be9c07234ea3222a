//! A file system wrapper that refuses to change files once the journal's directory was removed, replaced, or hidden by a mount.
//!
//! A disk may be mounted or unmounted there while a server runs. The path may then lead to another journal, whose files must not be
//! overwritten or removed.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::fs::{File, FileSystem, Mode, Stat, Volume, if_found};

/// A file system that checks, before each change in one directory, that the directory's path still leads to `handle`.
#[derive(Debug)]
pub(crate) struct DirectoryGuard {
    pub(crate) inner: Arc<dyn FileSystem>,
    pub(crate) path: PathBuf,
    pub(crate) handle: Arc<dyn File>,
}

/// Returns whether `path` is known to lead to another directory than `handle`, or to none.
pub(crate) fn is_replaced(fs: &dyn FileSystem, path: &Path, handle: &dyn File) -> bool {
    match (if_found(fs.stat(path)), handle.stat()) {
        (Ok(None), _) => true,
        (Ok(Some(named)), Ok(open)) => !named.is_same_file(&open),
        _ => false,
    }
}

impl DirectoryGuard {
    fn check(&self, file: &Path) -> io::Result<()> {
        if file.parent() == Some(&self.path) && is_replaced(&*self.inner, &self.path, &*self.handle) {
            return Err(io::Error::other("its directory was removed or replaced"));
        }
        Ok(())
    }
}

impl FileSystem for DirectoryGuard {
    fn open(&self, path: &Path, mode: Mode) -> io::Result<Arc<dyn File>> {
        if matches!(mode, Mode::Write | Mode::WriteDirect) {
            self.check(path)?;
        }
        self.inner.open(path, mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check(from)?;
        self.inner.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check(to)?;
        self.inner.link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check(path)?;
        self.inner.remove(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_directory(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        self.inner.list(directory)
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        self.inner.stat(path)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.create_directory(path)
    }

    fn volume(&self, path: &Path) -> io::Result<Volume> {
        self.inner.volume(path)
    }

    fn boot_id(&self) -> io::Result<String> {
        self.inner.boot_id()
    }

    fn mount_id(&self, path: &Path) -> io::Result<String> {
        self.inner.mount_id(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        directory::{Directory, Name},
        fs::Os,
    };

    #[test]
    fn a_directory_that_takes_the_place_of_the_journal_is_not_changed() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a");
        std::fs::create_dir(&path).unwrap();
        let directory = Directory::open(Arc::new(Os), &path).unwrap();
        directory.write_marker(Name::Mount, "first").unwrap();

        std::fs::rename(&path, root.path().join("hidden")).unwrap();
        std::fs::create_dir(&path).unwrap();
        let other = directory.path_of(Name::Mount);
        std::fs::write(&other, "other").unwrap();
        assert!(directory.write_marker(Name::Mount, "second").is_err());
        assert!(directory.remove(&other).is_err());
        assert_eq!(Os.list(&path).unwrap(), [other.as_path()]);
        assert_eq!(std::fs::read(&other).unwrap(), b"other");
    }
}
