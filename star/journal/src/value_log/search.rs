//! Scans the value log's files for values whose location is unknown, for example because the snapshot that recorded it is lost.
//!
//! Records have no header. So the search looks for each key's bytes, and checks the digest of what follows.

use std::io;

use aho_corasick::AhoCorasick;
use star_core::{collections::Map, store::Object};

use crate::{
    ValueRead,
    fs::{File, is_damage},
};

/// An unreadable block hides at most this much of a file.
const CHUNK_BYTES: usize = 64 << 10;

/// Values may repeat a key many times. Hits count as repetitions if the key and this many bytes after it are the same.
const CONTEXT_BYTES: usize = 64;

/// This many repetitions of each hit are always checked.
const REPETITIONS: u32 = 16;

/// Further ones are checked until this many times the file's length is hashed.
const HASHED_FACTOR: usize = 64;

/// A search of several files for some values.
pub(super) struct Scan<'w> {
    keys: AhoCorasick,
    /// The request of each key, until its value is found.
    wanted: Vec<Option<&'w mut ValueRead>>,
}

impl<'w> Scan<'w> {
    pub(super) fn new(wanted: impl Iterator<Item = &'w mut ValueRead>) -> io::Result<Self> {
        let wanted: Vec<_> = wanted.collect();
        let keys = AhoCorasick::new(wanted.iter().map(|read| read.key.as_str())).map_err(io::Error::other)?;
        Ok(Self { keys, wanted: wanted.into_iter().map(Some).collect() })
    }

    pub(super) fn is_done(&self) -> bool {
        self.wanted.iter().all(Option::is_none)
    }

    /// Searches the bytes of one file. `on_found` gets each request whose value is intact there, its record's offset, and the value.
    pub(super) fn search(
        &mut self,
        bytes: &[u8],
        is_cancelled: &impl Fn() -> bool,
        on_found: impl Fn(&mut ValueRead, u32, &[u8]),
    ) -> io::Result<()> {
        let cancel = || if is_cancelled() { Err(io::Error::from(io::ErrorKind::Interrupted)) } else { Ok(()) };
        cancel()?;
        let mut budget = bytes.len() * HASHED_FACTOR;
        let mut seen = Map::<&[u8], u32>::default();
        for hit in self.keys.find_overlapping_iter(bytes) {
            let wanted = &mut self.wanted[hit.pattern().as_usize()];
            let Some(read) = wanted else { continue };
            let Some(value) = bytes[hit.end()..].get(..read.stored.value_bytes as usize) else { continue };
            let count = seen.entry(&bytes[hit.start()..hit.end() + value.len().min(CONTEXT_BYTES)]).or_default();
            *count += 1;
            if *count > REPETITIONS {
                let Some(left) = budget.checked_sub(value.len()) else { continue };
                budget = left;
            }
            cancel()?;
            if is_intact(read, value) {
                on_found(read, hit.start() as u32, value);
                *wanted = None;
            }
        }
        Ok(())
    }
}

/// Reads what is readable of a file.
pub(super) fn readable_bytes(file: &dyn File, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length as usize];
    for (chunk, at) in bytes.chunks_mut(CHUNK_BYTES).zip((0..).step_by(CHUNK_BYTES)) {
        match file.read_exact_at(chunk, at) {
            Err(error) if !is_damage(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(bytes)
}

pub(super) fn is_intact(read: &ValueRead, value: &[u8]) -> bool {
    Object { value, encoding: read.encoding, version: read.version }.digest() == read.stored.digest
}
