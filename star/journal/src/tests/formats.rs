//! Tests of the journal's file formats: newer ones are refused, and stale bytes are never taken for log records.

use std::collections::BTreeSet;

use star_core::StarId;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    DIRECTORY,
    damage::{start, write},
    disks::{directory, filled},
    open, path,
    sim_fs::{Crash, SimFs},
    summary, wait_until,
};
use crate::{
    Chain, JournalError, Piece,
    batch::{HEAD_BYTES, word},
    fs::{BLOCK, FileSystem},
};

#[test]
fn stale_values_in_a_reused_file_cannot_imitate_a_batch() {
    let fs = SimFs::new();
    let engine = start(&fs);
    let salt = word(&fs.read(&path("log-1")).unwrap(), 3);
    // Valid batches with the next numbers, at block boundaries: unsalted, and with the salt of the file's first use.
    let mut value = vec![b'a'; BLOCK - HEAD_BYTES];
    for mut chain in [Chain::chained(8, 0), Chain::salted(salt, 8), Chain::chained(9, 0), Chain::salted(salt, 9)] {
        let mut batch = Vec::new();
        chain.append(b"forged", BLOCK, &mut batch);
        value.extend(batch);
    }
    engine.write(1, &mut value, 1);
    // A turn is durable slightly before it is ackable, and `write` numbers its turns from the latter.
    wait_until(|| engine.ackable_turn() == 1);
    write(&engine, "bc");
    engine.begin_snapshot(StarId(0), Vec::new(), 4);
    write(&engine, "d");
    engine.add_to_snapshot(Piece::End(BTreeSet::new(), None));
    wait_until(|| !engine.shared.is_taking_snapshot());
    write(&engine, "efghi");
    drop(engine);
    assert!(fs.read(&path("log-3")).unwrap().windows(6).any(|bytes| bytes == b"forged"), "the file is reused");
    let journal = open(&fs).unwrap();
    assert_eq!((summary(&journal).as_str(), journal.damage()), ("_cdefghi", &[][..]));
}

/// Raises the format's number in a file of any kind, and corrects the checksum.
fn raise_format(name: &str, file: &mut [u8]) {
    let (magic_at, covered, checksum_at) =
        if name.starts_with("generation-") { (BLOCK + 8, BLOCK + 8..file.len(), BLOCK) } else { (0, 0..32, 32) };
    file[magic_at + 7] += 1;
    let checksum = xxh3_64(&file[covered]);
    file[checksum_at..][..8].copy_from_slice(&checksum.to_le_bytes());
}

#[test]
fn a_newer_format_is_refused_before_any_file_is_changed_or_created() {
    let sound = SimFs::new();
    filled(&sound);
    let disk = directory(&sound, "/one");
    sound.remove(&path("lock")).unwrap();
    for kind in ["log-", "star-", "generation-", "disks", "disks-copy"] {
        // A start removes the files of an incomplete journal without reading them.
        for is_incomplete in [false, true] {
            let fs = sound.crash(Crash::Kill);
            let name = fs.files(DIRECTORY).into_keys().find(|name| name.starts_with(kind)).unwrap();
            let mut file = fs.read(&path(&name)).unwrap();
            raise_format(&name, &mut file);
            fs.edit(&path(&name), |bytes| bytes.clone_from(&file));
            if is_incomplete {
                fs.edit(&path("incomplete"), |_| {});
            }
            let before = [fs.files(DIRECTORY), fs.files(&disk)];
            assert!(matches!(open(&fs), Err(JournalError::NewerFormat { path }) if path.ends_with(&name)), "{name}");
            assert!([fs.files(DIRECTORY), fs.files(&disk)] == before, "{name}");
        }
    }
}

#[test]
fn a_higher_format_number_with_a_wrong_checksum_is_only_damage() {
    let fs = SimFs::new();
    write(&start(&fs), "abc");
    fs.edit(&path("log-1"), |file| file[7] += 1);
    assert_eq!(summary(&open(&fs).unwrap()), "abc");
}
