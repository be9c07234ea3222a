//! Searches the write-ahead log's files for values whose copy in the value log is damaged.
//!
//! A value is recognized by its length and digest.

use std::{collections::BTreeMap, io};

use star_core::{
    Version,
    store::{Object, StoredEncoding},
};

use super::header::{Decoded, Header};
use crate::{
    ValueRead, batch,
    contents::Contents,
    directory::{Directory, Name},
    fs::if_found,
};

/// Gives each request the value that a record of the log has for it, if there is one. Fails if a file cannot be opened.
pub(crate) fn search(
    directory: &Directory,
    values_in: fn(&[u8]) -> Vec<&[u8]>,
    wanted: &mut [ValueRead],
    is_cancelled: impl Fn() -> bool,
) -> io::Result<()> {
    // The requests by the length of their values, then by encoding and digest.
    let mut requests = BTreeMap::<usize, BTreeMap<u8, BTreeMap<u64, Vec<&mut ValueRead>>>>::new();
    for read in wanted {
        let by_encoding = requests.entry(read.stored.value_bytes as usize).or_default();
        by_encoding.entry(read.encoding as u8).or_default().entry(read.stored.digest).or_default().push(read);
    }
    for name in directory.list()?.names {
        let Name::Log(number) = name else { continue };
        if is_cancelled() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        // The running journal may free or shorten the file, so it must not be mapped.
        let Some(file) = if_found(Contents::copy(&*directory.fs, &directory.path_of(name)))? else { continue };
        for value in batches(&file, number).flat_map(values_in) {
            for (encoding, by_digest) in requests.get_mut(&value.len()).into_iter().flatten() {
                let digest =
                    Object { value, encoding: StoredEncoding::of_byte(*encoding), version: Version(0) }.digest();
                by_digest.remove(&digest).into_iter().flatten().for_each(|read| read.value = Ok(value.to_vec()));
            }
        }
    }
    Ok(())
}

/// Iterates over the intact batches of a log file.
fn batches(file: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    let (bytes, batches) = match Header::decode(file, number) {
        Decoded::Intact(header) | Decoded::OneCopy { header, .. } => {
            let bytes = file.get(header.first_batch..).unwrap_or_default();
            (bytes, batch::scan(bytes, header.block, header.chain).batches)
        }
        Decoded::Damaged | Decoded::Newer => (file, Vec::new()),
    };
    batches.into_iter().map(move |batch| &bytes[batch.records])
}
