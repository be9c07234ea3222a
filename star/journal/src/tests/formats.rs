//! Tests of the journal's file formats: older ones are read, newer ones are refused, and stale bytes are never taken for log records.

use std::collections::BTreeSet;

use star_core::StarId;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    DIRECTORY,
    damage::{start, write},
    open, path,
    sim_fs::SimFs,
    summary, wait_until,
};
use crate::{
    Chain, JournalError, Piece,
    batch::{HEAD_BYTES, word},
    fs::{BLOCK, FileSystem},
    read,
};

fn old_header(format: u8, words: [u64; 3]) -> Vec<u8> {
    let mut bytes = [&b"STARLOG"[..], &[format], words.map(u64::to_le_bytes).as_flattened()].concat();
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes.resize(BLOCK, 0);
    bytes
}

/// Writes two log files and a snapshot as earlier releases did.
fn old_journal(format: u8, block: usize) -> SimFs {
    let fs = SimFs::new();
    let mut chain = Chain::default();
    let mut sum = 0;
    fs.create_directory(DIRECTORY.as_ref()).unwrap();
    for (number, letters) in [(1, "abc"), (2, "defgh")] {
        let mut bytes = old_header(format, [number, chain.number(), sum]);
        for letter in letters.bytes() {
            let at = bytes.len();
            chain.append(&[letter; 10], block, &mut bytes);
            sum = word(&bytes[at..], 3);
        }
        fs.edit(&path(&format!("log-{number}")), |file| file.clone_from(&bytes));
    }
    let mut bytes = Vec::new();
    let mut chain = Chain::default();
    [&b"state"[..], &[], &1_u64.to_le_bytes()].into_iter().for_each(|records| chain.append(records, 8, &mut bytes));
    fs.edit(&path("star-0"), |file| file.clone_from(&bytes));
    fs
}

/// Returns the header of a batch of another journal, repeated so that one lands on every alignment.
fn foreign_heads(mut chain: Chain, bytes: usize) -> Vec<u8> {
    [&chain.next([&b"records"[..]].into_iter())[..], &[0]].concat().repeat(bytes / (HEAD_BYTES + 1))
}

#[test]
fn formats_1_to_3_open_and_continue_in_a_new_file() {
    for (format, block) in [(b'1', BLOCK), (b'2', BLOCK), (b'3', 64)] {
        let fs = old_journal(format, block);
        let old = fs.read(&path("log-2"));
        write(&start(&fs), "i");
        let journal = open(&fs).unwrap();
        assert_eq!((summary(&journal).as_str(), journal.damage()), ("abcdefghi", &[][..]));
        assert_eq!(journal.states().collect::<Vec<_>>(), [b"state"]);
        assert_eq!((fs.read(&path("log-2")), &fs.read(&path("log-3")).unwrap()[..8]), (old, &b"STARLOG4"[..]));
    }
}

#[test]
fn in_old_formats_a_bad_head_also_costs_the_next_batch() {
    for (format, block) in [(b'2', BLOCK), (b'3', 64)] {
        for (at, log) in [(HEAD_BYTES, "abcd_fgh"), (8, "abcd_gh")] {
            let fs = old_journal(format, block);
            fs.flip(&path("log-2"), BLOCK + block + at);
            assert_eq!(summary(&open(&fs).unwrap()), log);
        }
    }
}

#[test]
fn in_old_formats_stale_values_that_look_like_batches_are_no_damage() {
    for number in [12, 3_000] {
        let fs = old_journal(b'2', BLOCK);
        fs.edit(&path("log-2"), |file| {
            file.extend([&[7; 9][..], &foreign_heads(Chain::chained(number, 0), 1 << 20)].concat());
        });
        let journal = open(&fs).unwrap();
        assert_eq!((summary(&journal).as_str(), journal.damage()), ("abcdefgh", &[][..]));
    }
}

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

#[test]
fn a_newer_format_is_refused_only_with_a_valid_checksum() {
    let fs = old_journal(b'2', BLOCK);
    fs.edit(&path("log-2"), |file| file[7] = b'6');
    assert_eq!(summary(&open(&fs).unwrap()), "abc_");
    fs.edit(&path("log-2"), |file| *file = old_header(b'6', [2, 0, 0]));
    assert!(matches!(open(&fs), Err(JournalError::NewerFormat { .. })));
}

/// Earlier releases read the snapshots before the log, and move the journal aside if one fails these checks.
#[test]
fn released_programs_find_new_snapshots_valid_and_so_reach_the_format_number() {
    let fs = SimFs::new();
    let engine = start(&fs);
    engine.begin_snapshot(StarId(0), b"state".to_vec(), 1);
    write(&engine, "a");
    engine.add_to_snapshot(Piece::End(BTreeSet::new(), None));
    drop(engine);
    let bytes = fs.read(&path("star-0")).unwrap();
    let found = read(&bytes, 8, Chain::default()).unwrap();
    assert_eq!((found.end, found.records.last()), (bytes.len(), Some(&&1_u64.to_le_bytes()[..])));
}
