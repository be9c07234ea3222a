//! The file of a snapshot: the state of a star, its objects, and at the end from where on the log is needed with it.

use std::{fs, fs::File, io, io::Write, ops::Range, os::unix::fs::OpenOptionsExt, path::Path};

use memmap2::Mmap;
use star_core::{Key, StarId, Version, store::Encoding};

use crate::{
    batch::{Chain, read},
    error::JournalError,
    files::{new_snapshot_path, snapshot_path, sync_directory},
    value_log::{Stored, ValueLog},
    wal,
};

const BLOCK: usize = 8;
const HEAD_BYTES: usize = 17;

/// Beside the encoding: the value is somewhere else, and this says where.
const STORED: u8 = 2;

/// An object in a snapshot.
#[derive(Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub key: Key,
    pub encoding: Encoding,
    pub version: Version,
    pub body: Body<'a>,
}

/// Where an object's value is.
#[derive(Debug, PartialEq, Eq)]
pub enum Body<'a> {
    Here(&'a [u8]),
    /// In a file of values.
    Stored(Stored),
}

impl<'a> Entry<'a> {
    pub fn write(&self, out: &mut Vec<u8>) {
        let bytes;
        let (value, flag) = match self.body {
            Body::Here(value) => (value, 0),
            Body::Stored(stored) => {
                bytes = stored.to_bytes();
                (&bytes[..], STORED)
            }
        };
        out.extend_from_slice(&self.version.0.to_le_bytes());
        out.push(u8::from(self.encoding == Encoding::Json) | flag);
        out.extend_from_slice(&(self.key.len() as u32).to_le_bytes());
        out.extend_from_slice(&(value.len() as u32).to_le_bytes());
        out.extend_from_slice(self.key.as_str().as_bytes());
        out.extend_from_slice(value);
    }

    fn read(bytes: &mut &'a [u8]) -> Option<Self> {
        let (head, rest) = bytes.split_at_checked(HEAD_BYTES)?;
        let length = |at: usize| u32::from_le_bytes(std::array::from_fn(|byte| head[at + byte])) as usize;
        let (key, rest) = rest.split_at_checked(length(9))?;
        let (value, rest) = rest.split_at_checked(length(13))?;
        *bytes = rest;
        Some(Self {
            key: Key::new(str::from_utf8(key).ok()?),
            encoding: if head[8] & 1 == 0 { Encoding::Raw } else { Encoding::Json },
            version: Version(u64::from_le_bytes(std::array::from_fn(|byte| head[byte]))),
            body: if head[8] & STORED == 0 { Body::Here(value) } else { Body::Stored(Stored::from_bytes(value)?) },
        })
    }
}

/// The latest snapshot of a star.
#[derive(Debug)]
pub(crate) struct SnapshotFile {
    pub(crate) star: StarId,
    pub(crate) needed_from: u64,
    map: Mmap,
    state: Range<usize>,
    objects: Vec<Range<usize>>,
}

impl SnapshotFile {
    pub(crate) fn open(path: &Path, star: StarId) -> Result<Self, JournalError> {
        let damaged =
            || JournalError::Damaged { path: path.to_owned(), what: "it cannot be read as a whole".to_owned() };
        let map = wal::map(path).map_err(JournalError::io("read", path))?;
        let found = read(&map, BLOCK, Chain::default()).map_err(|_| damaged())?;
        let begin = map.as_ptr().addr();
        let range = |records: &&[u8]| {
            let at = records.as_ptr().addr() - begin;
            at..at + records.len()
        };
        let (Some(last), true) = (found.records.last(), found.end == map.len() && found.records.len() > 1) else {
            return Err(damaged());
        };
        // Only the last batch is that short.
        let needed_from = u64::from_le_bytes((*last).try_into().map_err(|_| damaged())?);
        let mut batches = found.records.iter().map(range);
        let state = batches.next().unwrap_or_default();
        let mut objects: Vec<_> = batches.collect();
        objects.pop();
        Ok(Self { star, needed_from, map, state, objects })
    }

    pub(crate) fn state(&self) -> &[u8] {
        &self.map[self.state.clone()]
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.map.len() as u64
    }

    /// How many objects it has. `None`: a value that it names is not in its file, as far as the lengths of these say.
    pub(crate) fn count(&self, values: &ValueLog) -> Option<u64> {
        let lengths = values.lengths();
        let has =
            |stored: Stored, key_bytes| lengths.get(&stored.spot.file).is_some_and(|end| stored.end(key_bytes) <= *end);
        let mut count = 0;
        for range in &self.objects {
            let mut rest = &self.map[range.clone()];
            while let Some((head, behind)) = rest.split_at_checked(HEAD_BYTES) {
                let length = |at: usize| u32::from_le_bytes(std::array::from_fn(|byte| head[at + byte])) as usize;
                let (key_bytes, value_bytes) = (length(9), length(13));
                let Some(value) = behind.get(key_bytes..key_bytes + value_bytes) else { break };
                if head[8] & STORED != 0 && !Stored::from_bytes(value).is_some_and(|stored| has(stored, key_bytes)) {
                    return None;
                }
                count += 1;
                rest = &behind[key_bytes + value_bytes..];
            }
        }
        Some(count)
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = Result<Entry<'_>, JournalError>> {
        self.objects.iter().flat_map(move |range| {
            let mut rest = &self.map[range.clone()];
            std::iter::from_fn(move || {
                let entry = (!rest.is_empty()).then(|| Entry::read(&mut rest))?;
                if entry.is_none() {
                    rest = &[];
                }
                Some(entry.ok_or_else(|| JournalError::Damaged {
                    path: format!("star-{}", self.star.0).into(),
                    what: "an object in it cannot be read".to_owned(),
                }))
            })
        })
    }
}

/// A snapshot that is being written.
#[derive(Debug)]
pub(crate) struct Writing {
    pub(crate) star: StarId,
    file: File,
    chain: Chain,
    bytes: u64,
}

impl Writing {
    pub(crate) fn begin(directory: &Path, star: StarId, state: &[u8]) -> io::Result<Self> {
        let path = new_snapshot_path(directory, star);
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        let mut writing = Self { star, file, chain: Chain::default(), bytes: 0 };
        writing.add(state)?;
        Ok(writing)
    }

    pub(crate) fn add(&mut self, records: &[u8]) -> io::Result<()> {
        let mut batch = Vec::with_capacity(records.len() + 2 * HEAD_BYTES + BLOCK);
        self.chain.append(records, BLOCK, &mut batch);
        self.bytes += batch.len() as u64;
        self.file.write_all(&batch)
    }

    /// Puts it in the place of the one before. Returns its bytes.
    pub(crate) fn finish(mut self, directory: &Path, needed_from: u64) -> io::Result<u64> {
        self.add(&needed_from.to_le_bytes())?;
        self.file.sync_all()?;
        fs::rename(new_snapshot_path(directory, self.star), snapshot_path(directory, self.star))?;
        sync_directory(directory)?;
        Ok(self.bytes)
    }
}
