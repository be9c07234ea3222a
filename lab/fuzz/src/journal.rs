//! The files of a journal: logs, snapshots, checkpoints and values.

use std::{fs, time::Duration};

use star_core::{
    Key, StarId, Version,
    store::{Object, StoredEncoding},
};
use star_journal::{Body, Cursor, Entry, Journal, JournalOptions, Piece, Stored};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::image::{self, File};

const NAMES: [&str; 10] =
    ["log-1", "log-2", "log-3", "log-4", "star-0", "star-1", "values-1", "checkpoint", "checkpoint-1", "unsynced"];
const BLOCK_BYTES: usize = 4096;
const FILE_BYTES_MAX: usize = 1 << 19;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Reads a journal. If the first byte is odd, the files' checksums are corrected first.
pub(crate) fn run(input: &[u8]) -> bool {
    let Some((flags, files)) = input.split_first() else { return false };
    let directory = tempfile::tempdir().expect("a temporary directory");
    for (index, mut file) in image::decode(files, NAMES.len(), FILE_BYTES_MAX) {
        if flags & 1 == 1 {
            correct_checksums(&mut file);
        }
        fs::write(directory.path().join(NAMES[index]), file.bytes).expect("the directory is writable");
    }
    let Ok((journal, errors)) = Journal::open_to_read(directory.path(), &[]) else { return false };
    drop((journal.log().count(), journal.states().count(), journal.check_snapshots(1), journal.log_bytes()));
    journal.damaged_snapshots().for_each(drop);
    let salvaged = journal.salvage().flat_map(|(_, _, entries)| entries);
    let entries = journal.objects_outside_indexes().flat_map(|(_, entries)| entries.flatten()).chain(salvaged);
    let values: Vec<_> = entries.map(|entry| journal.value_of(&entry).is_ok()).collect();
    errors.is_empty() && !values.is_empty() && !values.contains(&false)
}

fn correct_checksums(file: &mut File) {
    // A log salts its checksums from format 4 on. Other files chain them.
    let seed = file.word(24).filter(|_| file.bytes.starts_with(b"STARLOG"));
    let salt = seed.filter(|_| file.bytes[7] >= b'4');
    let mut previous = seed.unwrap_or(0);
    let mut batch_end = 0;
    for at in file.offsets(8) {
        match file.slice(at, 8) {
            // A snapshot's parity may look like a batch.
            _ if at < batch_end => {}
            Some(b"STARJRN1") => batch_end = correct_batch(file, at, salt, &mut previous).unwrap_or(at),
            Some(b"STARCKP1") => _ = correct_checkpoint(file, at),
            Some(magic) if magic.starts_with(b"STARLOG") => _ = correct_log_header(file, at),
            _ => {}
        }
    }
}

fn correct_log_header(file: &mut File, at: usize) -> Option<()> {
    [32, 64].into_iter().try_for_each(|bytes| file.set_word(at + bytes, xxh3_64(file.slice(at, bytes as u64)?)))
}

/// Returns the end of the batch, if that is in the file.
fn correct_batch(file: &mut File, at: usize, salt: Option<u64>, previous: &mut u64) -> Option<usize> {
    let number = file.word(at + 8)?;
    let length = file.word(at + 16)?;
    let seed = salt.map_or(*previous, |salt| salt.wrapping_add(number));
    *previous = file.slice(at + 40, length).map_or(0, |records| xxh3_64_with_seed(records, seed));
    file.set_word(at + 24, *previous)?;
    file.set_word(at + 32, xxh3_64_with_seed(file.slice(at, 32)?, salt.unwrap_or(0)))?;
    Some(at + 40 + file.slice(at + 40, length)?.len())
}

fn correct_checkpoint(file: &mut File, at: usize) -> Option<()> {
    file.set_word(at.checked_sub(8)?, xxh3_64(file.slice(at, file.word(at + 24)?.checked_add(32)?)?))
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let options =
        JournalOptions { segment_bytes: 4 * BLOCK_BYTES as u64, ..JournalOptions::new(directory.path().into()) };
    write(Journal::open(options).expect("an empty journal is valid"));
    let files: Vec<_> = (0..)
        .zip(NAMES)
        .filter_map(|(index, name)| Some((index, fs::read(directory.path().join(name)).ok()?)))
        .collect();
    let image = image::encode(files.iter().map(|(index, bytes)| (*index, &bytes[..])));
    [0, 1].map(|flags| [&[flags], &image[..]].concat()).into()
}

/// Writes a value, a snapshot that references it, a checkpoint, and batches in several log files.
fn write(journal: Journal) {
    let encoding = StoredEncoding::Raw;
    let version = Version(1);
    let digest = Object { value: b"value", encoding, version }.digest();
    let stored = Stored { spot: Cursor::default().take(6), value_bytes: 5, digest };
    journal.values().write(stored.spot, b"bvalue").expect("the directory is writable");
    let mut objects = Vec::new();
    for (key, body) in [("a", Body::Here(b"value")), ("b", Body::Stored(stored))] {
        Entry { key: Key::new(key), encoding, version, body, trailer: &[] }.write(&mut objects);
    }
    let engine = journal.start(1, Vec::new(), |_| {}).expect("the directory is writable");
    for turn in 1..=5 {
        if turn == 1 {
            engine.begin_snapshot(StarId(0), b"state".to_vec(), turn);
        }
        engine.write(turn, &mut b"records".to_vec(), 1);
        assert!(engine.wait_for(turn, TIMEOUT));
        engine.checkpoint(turn, b"positions");
    }
    engine.add_to_snapshot(Piece::Objects(objects));
    engine.add_to_snapshot(Piece::End([stored.spot.file].into(), Some(stored.spot)));
}
