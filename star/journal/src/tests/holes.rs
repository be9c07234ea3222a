//! Tests that the intact objects of a snapshot are found around holes that parity cannot correct, and that nothing else is.

use std::{collections::BTreeSet, ops::Range};

use star_core::{Key, StarId, Version, store::StoredEncoding};

use super::{
    open, path,
    sim_fs::{Crash, SimFs},
};
use crate::{Body, Entry, SnapshotItem, directory::Name, fs::BLOCK, snapshot::NewSnapshot};

const OBJECTS: u64 = 400;

fn encode(key: &str, version: u64, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let body = Body::Here(value);
    Entry { key: Key::new(key), encoding: StoredEncoding::Raw, version: Version(version), body, trailer: &[] }
        .write(&mut bytes);
    bytes
}

/// Encodes an object whose value consists of encoded objects.
fn object(number: u64) -> Vec<u8> {
    let forged = encode("forged", 7, b"by a client").repeat(1 + number as usize % 29);
    encode(&format!("key-{number:03}"), number, &forged)
}

/// Writes a snapshot. Without `has_small_batches`, all objects are in one batch.
fn with_snapshot(has_small_batches: bool) -> SimFs {
    let fs = SimFs::new();
    drop(super::damage::start(&fs));
    let directory = open(&fs).unwrap().directory;
    let mut snapshot = NewSnapshot::begin(&directory, StarId(0), b"state").unwrap();
    let objects: Vec<u8> = (1..=OBJECTS).flat_map(object).collect();
    if has_small_batches { snapshot.add_objects(&objects) } else { snapshot.add(&objects) }.unwrap();
    snapshot.finish(1).unwrap();
    directory.publish(Name::Snapshot(StarId(0))).unwrap();
    fs
}

/// Checks what is read of a damaged file, and returns how many bytes of objects are not confirmed.
fn lost_bytes(sound: &SimFs, spoil: impl Fn(&mut Vec<u8>)) -> usize {
    let fs = sound.crash(Crash::Kill);
    fs.edit(&path("star-0"), spoil);
    let journal = open(&fs).unwrap();
    let snapshot = journal.damaged_snapshots().next().expect("parity cannot correct it");
    assert_eq!(snapshot.state, Some(&b"state"[..]), "one of its two copies is intact");
    let mut found = BTreeSet::new();
    let mut next = Some(1);
    for item in &snapshot.items {
        let SnapshotItem::Object(entry) = item else {
            next = None;
            continue;
        };
        let number = entry.version.0;
        let mut bytes = Vec::new();
        entry.write(&mut bytes);
        assert!(bytes == object(number), "{:?} was never written", entry.key);
        assert!(next.is_none_or(|next| next == number), "objects are missing before {number}, but no hole is reported");
        next = Some(number + 1);
        found.insert(number);
    }
    assert!(next.is_none_or(|next| next == OBJECTS + 1), "the last objects are missing, but no hole is reported");
    (1..=OBJECTS).filter(|number| !found.contains(number)).map(|number| object(number).len()).sum()
}

fn zero(blocks: Range<usize>) -> impl Fn(&mut Vec<u8>) {
    move |file| file[blocks.start * BLOCK..blocks.end * BLOCK].fill(0)
}

#[test]
fn a_hole_costs_only_the_objects_near_it_and_values_cannot_pass_for_objects() {
    let blocks = (1..=OBJECTS).map(|number| object(number).len()).sum::<usize>() / BLOCK;
    for sound in [false, true].map(with_snapshot) {
        // Blocks 31 and 32 are in different groups, so parity corrects them.
        for first in (0..blocks).filter(|first| *first != 31) {
            let lost = lost_bytes(&sound, zero(first..first + 2));
            assert!((1..3 * BLOCK + 512).contains(&lost), "{lost} bytes are lost with a hole at block {first}");
        }
        let two_holes = |file: &mut Vec<u8>| [3..5, 8..20].into_iter().for_each(|blocks| zero(blocks)(file));
        assert!(lost_bytes(&sound, two_holes) < 17 * BLOCK);
    }
}

#[test]
fn without_the_checksums_of_the_blocks_a_hole_costs_small_batches() {
    let sound = with_snapshot(true);
    let all: usize = (1..=OBJECTS).map(|number| object(number).len()).sum();
    let lost = lost_bytes(&sound, |file| {
        file.truncate(all - 10 * BLOCK);
        zero(9..11)(file);
    });
    assert!(lost < 20 * BLOCK, "{lost}");
}
