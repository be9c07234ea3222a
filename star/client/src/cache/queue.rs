//! What a scan leaves for later misses: the queue of files to evict, and a sample of the files in use.
//!
//! Both are text files, and only hints. A line that a power cut has damaged names no file, and the next scan replaces it.

use std::{
    fmt::Write as _,
    fs::{self, File, Metadata},
    io::{self, BufRead, BufReader, Seek, SeekFrom, Write},
    os::unix::fs::MetadataExt,
    path::PathBuf,
};

use super::directory::{Locked, is_in_use, unless_missing};

const QUEUE: &str = "queue";
const SAMPLE: &str = "in-use";

/// Returns a file's access time in nanoseconds.
pub(super) fn access_time(found: &Metadata) -> u64 {
    (found.atime().max(0) as u64).saturating_mul(1_000_000_000).saturating_add(found.atime_nsec() as u64)
}

/// A queued file.
pub(super) struct Candidate {
    pub(super) name: String,
    /// Its access time at the scan; `None` if it was downloaded later.
    used_at: Option<u64>,
}

impl Candidate {
    pub(super) fn unused(name: &str, used_at: u64) -> Self {
        Self { name: name.to_owned(), used_at: Some(used_at) }
    }

    pub(super) fn new_file(name: String) -> Self {
        Self { name, used_at: None }
    }

    /// Returns whether the file has not been used since the scan. Using a folder uses its files, but a new file has no time to compare.
    pub(super) fn is_untouched(&self, found: &Metadata) -> bool {
        found.is_file() && self.used_at.map_or(found.nlink() == 1, |time| time == access_time(found))
    }

    fn line(&self) -> String {
        format!("{} {}\n", self.name, self.used_at.map_or_default(|time| time.to_string()))
    }

    fn parse(line: &[u8]) -> Option<Self> {
        let (name, time) = str::from_utf8(line).ok()?.strip_suffix('\n')?.split_once(' ')?;
        let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        is_name.then(|| Self { name: name.to_owned(), used_at: time.parse().ok() })
    }
}

/// A reader of the queue.
pub(super) struct Queue {
    reader: BufReader<File>,
    offset: u64,
}

impl Queue {
    pub(super) fn open(locked: &Locked<'_>, offset: u64) -> io::Result<Option<Self>> {
        let Some(mut file) = unless_missing(File::open(locked.root().join(QUEUE)))? else { return Ok(None) };
        file.seek(SeekFrom::Start(offset))?;
        Ok(Some(Self { reader: BufReader::with_capacity(1024, file), offset }))
    }

    pub(super) fn pop(&mut self) -> io::Result<Option<Candidate>> {
        loop {
            let mut line = Vec::new();
            if self.reader.read_until(b'\n', &mut line)? == 0 {
                return Ok(None);
            }
            self.offset += line.len() as u64;
            if let Some(candidate) = Candidate::parse(&line) {
                return Ok(Some(candidate));
            }
        }
    }

    /// Returns the offset of the next candidate.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }
}

pub(super) fn push(locked: &Locked<'_>, candidate: &Candidate) -> io::Result<()> {
    File::options().append(true).create(true).open(locked.root().join(QUEUE))?.write_all(candidate.line().as_bytes())
}

/// Replaces the queue and the sample. The latter's paths are stored relative to the cache, which containers mount at different places.
pub(super) fn replace(
    locked: &Locked<'_>,
    candidates: impl Iterator<Item = Candidate>,
    sample: &[PathBuf],
) -> io::Result<()> {
    fs::write(locked.root().join(QUEUE), candidates.map(|candidate| candidate.line()).collect::<String>())?;
    let mut lines = String::new();
    for path in sample.iter().filter_map(|path| path.strip_prefix(locked.root()).ok()) {
        writeln!(lines, "{}", path.display()).map_err(io::Error::other)?;
    }
    fs::write(locked.root().join(SAMPLE), lines)
}

/// Returns whether a file of the sample is no longer in use. A scan then probably finds more to evict.
pub(super) fn has_released_sample(locked: &Locked<'_>) -> io::Result<bool> {
    let Some(sample) = unless_missing(fs::read(locked.root().join(SAMPLE)))? else { return Ok(true) };
    let is_released = |path: &str| !is_in_use(&locked.root().join(path)).unwrap_or(false);
    Ok(String::from_utf8_lossy(&sample).lines().any(is_released))
}
