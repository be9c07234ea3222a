//! The format number of a journal, and the check that refuses a newer one before any file is changed or created.
//!
//! The number is in each log file and in the disk list. It covers the whole journal, because value files have no header.

use std::io;

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    DiskList, JournalError,
    batch::{self, word},
    directory::{Directory, Name},
    fs::{BLOCK, Mode, is_damage},
    key_index,
    value_log::is_newer_generation,
};

/// The format that this program writes. Raise it with any change to a journal's files that this program would misread.
pub(crate) const FORMAT: u8 = b'6';

/// The bytes that begin a log file and a disk list in every format: magic, format, three words, and a checksum of these.
pub(crate) const PREFIX_BYTES: usize = 40;

const MAGIC: [u8; 7] = *b"STARLOG";

/// Returns the first [`PREFIX_BYTES`] of a file.
pub(crate) fn encode_prefix(words: [u64; 3]) -> Vec<u8> {
    let mut bytes = [&MAGIC[..], &[FORMAT], words.map(u64::to_le_bytes).as_flattened()].concat();
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

/// Returns the format that these bytes begin with, or `None` if their prefix is damaged.
pub(crate) fn of_prefix(bytes: &[u8]) -> Option<u8> {
    let prefix = bytes.get(..PREFIX_BYTES)?;
    (prefix[..7] == MAGIC && word(prefix, 4) == xxh3_64(&prefix[..32])).then_some(prefix[7])
}

/// Fails if a file of the journal has a newer format. It needs no lock, and leaves damage to the recovery.
pub(crate) fn check(directory: &Directory) -> Result<(), JournalError> {
    for name in directory.list().map_err(JournalError::io("read", &directory.path))?.names {
        let path = directory.path_of(name);
        match is_newer(directory, name) {
            Ok(true) => return Err(JournalError::NewerFormat { path }),
            Err(error) if !is_damage(&error) && error.kind() != io::ErrorKind::NotFound => {
                return Err(JournalError::io("read", &path)(error));
            }
            _ => {}
        }
    }
    DiskList::load(directory).map(drop)
}

fn is_newer(directory: &Directory, name: Name) -> io::Result<bool> {
    let path = directory.path_of(name);
    let read = |at: usize| {
        let mut bytes = [0; PREFIX_BYTES];
        match directory.fs.open(&path, Mode::Read)?.read_exact_at(&mut bytes, at as u64) {
            Err(error) if is_damage(&error) => Ok([0; PREFIX_BYTES]),
            read => read.map(|()| bytes),
        }
    };
    Ok(match name {
        Name::Log(_) => of_prefix(&read(0)?).or(of_prefix(&read(BLOCK)?)) > Some(FORMAT),
        Name::Snapshot(_) => batch::is_newer(&read(0)?),
        Name::Generation(_) => is_newer_generation(&directory.load(name)?),
        Name::Index(star, id) => key_index::is_newer(star, id, &path),
        _ => false,
    })
}
