//! A file that has its name only once it is whole and on disk.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::{
        fd::AsFd,
        unix::fs::{MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
};

/// The kernel follows no longer chain of links.
const LINKS_MAX: usize = 40;

/// Until [`Self::finish`] the bytes are in `<name>.<pid>.part`, which goes away when this is dropped.
#[derive(Debug)]
pub(crate) struct PartFile {
    file: File,
    path: PathBuf,
    /// `None` for a device or a pipe, and once the file has its name.
    part: Option<PathBuf>,
}

impl PartFile {
    /// Begins a file that only this user may read. Symbolic links are followed, and stay links.
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        Self::create_with_mode(path, 0o600)
    }

    /// Begins a file with these permissions, less the umask.
    pub(crate) fn create_with_mode(path: &Path, mode: u32) -> io::Result<Self> {
        let Some(path) = replaceable(path)? else {
            let file = if is_stdout(path) { stdout()? } else { File::options().append(true).open(path)? };
            return Ok(Self { file, path: path.to_owned(), part: None });
        };
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.part", std::process::id()));
        let part = path.with_file_name(name);
        let file = File::options().write(true).create(true).truncate(true).mode(mode).open(&part)?;
        Ok(Self { file, path, part: Some(part) })
    }

    /// Waits until everything is on disk, and gives the file its name.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        let Some(part) = &self.part else { return Ok(()) };
        self.file.sync_all()?;
        fs::rename(part, &self.path)?;
        self.part = None;
        let directory = self.path.parent().filter(|directory| !directory.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    }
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

/// Checks whether a path is another name for this process's stdout, as `/dev/stdout` is.
pub(crate) fn is_stdout(path: &Path) -> bool {
    let identity = |found: fs::Metadata| (found.dev(), found.ino());
    let own = stdout().and_then(|file| file.metadata()).map(identity).ok();
    path.is_symlink() && own.is_some() && own == fs::metadata(path).map(identity).ok()
}

fn stdout() -> io::Result<File> {
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

impl Write for PartFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        if let Some(part) = &self.part {
            // What counts is why it is not whole.
            let _ = fs::remove_file(part);
        }
    }
}
