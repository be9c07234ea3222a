//! Log files that do not grow for ever.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// A log file that would get longer than this is set aside, and a new one begins: 16 MiB.
pub const FILE_BYTES_MAX: u64 = 16 << 20;

/// How many earlier log files are kept: `a.log.1` is the newest of them, `a.log.3` the oldest.
pub const FILES_KEPT: usize = 3;

/// How much of a log's end [`last_lines`] reads.
const TAIL_BYTES: u64 = 16 << 10;

/// Opens a log file to add to it. One that is full is set aside before.
pub fn open_file(path: &Path) -> io::Result<File> {
    if fs::metadata(path).is_ok_and(|file| file.len() >= FILE_BYTES_MAX) {
        set_aside(path)?;
    }
    File::options().create(true).append(true).open(path)
}

/// Returns at most `count` lines from the end of a log, and none that it had at the length `from`. An unreadable log has no lines.
pub fn last_lines(path: &Path, from: u64, count: usize) -> Vec<String> {
    let read = || {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        // A log that is shorter now was begun anew.
        let from = if from <= length { from } else { 0 };
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES).max(from)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    let mut lines: Vec<String> = text.lines().rev().take(count).map(str::to_owned).collect();
    lines.reverse();
    lines
}

/// Renames a log file to `.1`, the one that has this name to `.2`, and so on. The oldest is removed.
fn set_aside(path: &Path) -> io::Result<()> {
    let earlier = |number: usize| path.with_added_extension(number.to_string());
    for number in (1..FILES_KEPT).rev() {
        match fs::rename(earlier(number), earlier(number + 1)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    fs::rename(path, earlier(1))
}

/// The file that standard error goes to.
#[derive(Debug)]
pub(super) struct LogFile {
    path: PathBuf,
    bytes: u64,
}

impl LogFile {
    /// The file at this path, if standard error goes there.
    pub(super) fn of_stderr(path: PathBuf) -> Option<Self> {
        let bytes = fs::metadata(&path).ok()?.len();
        is_same(&path, &io::stderr()).then_some(Self { path, bytes })
    }

    /// Begins a new file if so many more bytes are too much for this one. If that fails, the log goes on in the old file
    /// for as long again.
    pub(super) fn make_room(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        if self.bytes <= FILE_BYTES_MAX {
            return;
        }
        self.bytes = bytes as u64;
        // What somebody else has put there is not ours to move.
        if is_same(&self.path, &io::stderr()) {
            let also_stdout = is_same(&self.path, &io::stdout());
            let _ = set_aside(&self.path).and_then(|()| self.open_anew(also_stdout));
        }
    }

    fn open_anew(&self, also_stdout: bool) -> io::Result<()> {
        let file = File::options().create(true).append(true).open(&self.path)?;
        rustix::stdio::dup2_stderr(&file)?;
        if also_stdout {
            rustix::stdio::dup2_stdout(&file)?;
        }
        Ok(())
    }
}

/// Whether an open stream is the file at this path.
fn is_same(path: &Path, stream: &impl std::os::fd::AsFd) -> bool {
    let (Ok(file), Ok(open)) = (fs::metadata(path), rustix::fs::fstat(stream)) else { return false };
    file.is_file() && (file.dev(), file.ino()) == (open.st_dev, open.st_ino)
}
