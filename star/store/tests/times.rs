//! Modification times in the mapped store.

use std::{fs::OpenOptions, os::unix::fs::FileExt, path::Path};

use star_core::{
    Key, Version,
    store::{Commit, Encoding, Modified, prelude::*},
};
use star_objstore::{MappedStore, Reader, StoreFile};

use crate::common::{allow, options};

const KEY: &str = "a key with a time";
const TIME_MS: u64 = 1_800_000_000_000;
const CAPACITY_BYTES: u64 = 1 << 20;

fn store_with_object(path: &Path) -> MappedStore {
    let mut store = MappedStore::create(&options(path, CAPACITY_BYTES)).unwrap();
    let key = Key::new(KEY);
    let place = store.place_value(&key, Encoding::Raw, b"value").unwrap();
    store.publish(Commit { modified: Modified::from_bits(TIME_MS), ..Commit::new(&key, place, Version(1)) });
    allow(&mut store);
    store
}

fn time_in_place(path: &Path) -> Option<u64> {
    Reader::open(path).unwrap().describe(&Key::new(KEY)).unwrap().unwrap().info.modified_ms
}

/// Returns the offset of the object's block, and the three words of its head.
fn head(path: &Path) -> (u64, [u64; 3]) {
    let bytes = std::fs::read(path).unwrap();
    let at = bytes.windows(KEY.len()).position(|window| window == KEY.as_bytes()).unwrap() - 24;
    (at as u64, std::array::from_fn(|word| u64::from_ne_bytes(bytes[at..].as_chunks().0[word])))
}

fn write_word(path: &Path, at: u64, word: u64) {
    OpenOptions::new().write(true).open(path).unwrap().write_all_at(&word.to_ne_bytes(), at).unwrap();
}

#[test]
fn a_time_survives_reopening_and_resizing() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    drop(store_with_object(&path));
    assert_eq!(head(&path).1[..2], [5 | (KEY.len() as u64) << 32, 1]);
    for capacity_bytes in [CAPACITY_BYTES, 2 * CAPACITY_BYTES] {
        let (mut store, _) = MappedStore::open(&options(&path, capacity_bytes)).unwrap();
        allow(&mut store);
        assert_eq!(store.header_of(&Key::new(KEY)).unwrap().info().modified_ms, Some(TIME_MS));
        assert_eq!(time_in_place(&path), Some(TIME_MS));
    }
}

#[test]
fn every_flipped_bit_of_a_time_or_a_checksum_is_found() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    drop(store_with_object(&path));
    let (at, words) = head(&path);
    for bit in 0..64 {
        write_word(&path, at + 16, words[2] ^ 1 << bit);
        assert_eq!(StoreFile::open(&path).unwrap().verify().damage.len(), 1, "bit {bit}");
    }
}
