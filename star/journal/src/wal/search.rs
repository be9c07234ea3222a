//! Searches the write-ahead log's files for values whose copy in the value log is damaged.
//!
//! A record is the length of its head and that of its value, 4 bytes each, then the head and the value. A value is recognized by its
//! length and digest, so the search need not decode heads.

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
        for value in values(&file, number) {
            for (encoding, by_digest) in requests.get_mut(&value.len()).into_iter().flatten() {
                let digest =
                    Object { value, encoding: StoredEncoding::of_byte(*encoding), version: Version(0) }.digest();
                by_digest.remove(&digest).into_iter().flatten().for_each(|read| read.value = Ok(value.to_vec()));
            }
        }
    }
    Ok(())
}

/// Iterates over the values in the intact batches of a log file.
fn values(file: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    let (bytes, batches) = match Header::decode(file, number) {
        Decoded::Intact(header) | Decoded::OneCopy { header, .. } => {
            let bytes = file.get(header.first_batch..).unwrap_or_default();
            (bytes, batch::scan(bytes, header.block, header.chain).batches)
        }
        Decoded::Damaged | Decoded::Newer => (file, Vec::new()),
    };
    batches.into_iter().flat_map(move |batch| {
        let mut rest = &bytes[batch.records];
        std::iter::from_fn(move || next_value(&mut rest))
    })
}

fn next_value<'b>(records: &mut &'b [u8]) -> Option<&'b [u8]> {
    let (head_bytes, rest) = records.split_first_chunk()?;
    let (value_bytes, rest) = rest.split_first_chunk()?;
    let rest = rest.get(u32::from_le_bytes(*head_bytes) as usize..)?;
    let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*value_bytes) as usize)?;
    *records = rest;
    Some(value)
}
