//! Scans the value log's files for values whose location is unknown, for example because the snapshot that recorded it is lost.
//!
//! Records have no header. So the search looks for each key's bytes, and checks the digest of what follows.

use std::io;

use aho_corasick::AhoCorasick;
use star_core::{collections::Map, store::Object};

use super::{Spot, ValueLog};
use crate::{
    ValueRead,
    fs::{if_found, is_damage},
};

/// An unreadable block hides at most this much of a file.
const CHUNK_BYTES: usize = 64 << 10;

/// Values may repeat a key many times. Hits count as repetitions if the key and this many bytes after it are the same.
const CONTEXT_BYTES: usize = 64;

/// This many repetitions of each hit are always checked.
const REPETITIONS: u32 = 16;

/// Further ones are checked until this many times the file's length is hashed.
const HASHED_FACTOR: usize = 64;

impl ValueLog {
    /// Searches all files, and sets the location of each value that it finds intact. Fails if a file cannot be opened.
    pub(crate) fn search(&self, wanted: &mut [ValueRead], is_cancelled: impl Fn() -> bool) -> io::Result<()> {
        let keys = AhoCorasick::new(wanted.iter().map(|read| read.key.as_str())).map_err(io::Error::other)?;
        let cancel = || if is_cancelled() { Err(io::Error::from(io::ErrorKind::Interrupted)) } else { Ok(()) };
        for (file, length) in self.lengths() {
            cancel()?;
            let bytes = self.read_file(file, length as usize)?;
            let mut budget = bytes.len() * HASHED_FACTOR;
            let mut seen = Map::<&[u8], u32>::default();
            for hit in keys.find_overlapping_iter(&bytes) {
                let ValueRead { version, encoding, stored, .. } = &mut wanted[hit.pattern().as_usize()];
                let value = bytes[hit.end()..].get(..stored.value_bytes as usize);
                let Some(value) = value.filter(|_| stored.spot.file == 0) else { continue };
                let count = seen.entry(&bytes[hit.start()..hit.end() + value.len().min(CONTEXT_BYTES)]).or_default();
                *count += 1;
                if *count > REPETITIONS {
                    let Some(left) = budget.checked_sub(value.len()) else { continue };
                    budget = left;
                }
                cancel()?;
                let object = Object { value, encoding: *encoding, version: *version };
                if object.digest() == stored.digest {
                    stored.spot = Spot { file, at: hit.start() as u32 };
                }
            }
        }
        Ok(())
    }

    /// Reads what is readable of a file.
    fn read_file(&self, number: u32, length: usize) -> io::Result<Vec<u8>> {
        let Some(file) = if_found(self.reader(number))? else { return Ok(Vec::new()) };
        let mut bytes = vec![0; length];
        for (chunk, at) in bytes.chunks_mut(CHUNK_BYTES).zip((0..).step_by(CHUNK_BYTES)) {
            match file.read_exact_at(chunk, at) {
                Err(error) if !is_damage(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(bytes)
    }
}
