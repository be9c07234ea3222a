//! Tests that a store of format 3 is adopted whole, also after a kill at any point, and that its clients are shut out.

use std::{fs, path::Path};

use star_core::{
    Key, StarId, Time, Version,
    store::{Commit, Encoding, Modified, prelude::*},
};
use xxhash_rust::xxh3::xxh3_64;

use super::crash_points::{killed_after, options};
use crate::{MappedStore, OpenError, Options, Reader, StoreFile};

const OBJECTS: u64 = 6;

fn key(number: u64) -> Key {
    Key::new(format!("the key {number}"))
}

/// The objects with even numbers are of a release before 0.2.0, and have no time.
fn time(number: u64) -> Modified {
    if number.is_multiple_of(2) { Modified::NONE } else { Modified::from_bits(1_800_000_000_000 + number) }
}

fn word(bytes: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(bytes[at..][..8].try_into().unwrap())
}

fn set_word(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..][..8].copy_from_slice(&value.to_ne_bytes());
}

/// Writes a store of format 3 whose server was killed while it had a lease, and returns its bytes.
fn old_store(path: &Path) -> Vec<u8> {
    let mut store = MappedStore::create(&options(path)).unwrap();
    for number in 1..=OBJECTS {
        let place = store.place_value(&key(number), Encoding::Raw, b"value").unwrap();
        store.publish(Commit { modified: time(number), ..Commit::new(&key(number), place, Version(number)) });
    }
    drop(store);
    let mut bytes = fs::read(path).unwrap();
    for key in (2..=OBJECTS).step_by(2).map(key) {
        let at = bytes.windows(key.len()).rposition(|window| window == key.as_str().as_bytes()).unwrap() - 24;
        let covered = [word(&bytes, at), word(&bytes, at + 8), key.hash(), xxh3_64(b"value")].map(u64::to_ne_bytes);
        set_word(&mut bytes, at + 16, xxh3_64(covered.as_flattened()));
    }
    for (at, value) in [(1, 3), (32, 10), (33, u64::MAX), (35, 0), (36, 0), (64, 1)] {
        set_word(&mut bytes, at * 8, value);
    }
    let checksum = xxh3_64(&bytes[8..14 * 8]);
    set_word(&mut bytes, 14 * 8, checksum);
    fs::write(path, &bytes).unwrap();
    bytes
}

/// Returns whether a client of format 3 that has the file mapped finds it superseded, as `Header::permit` of 0.1.0 to 0.3.0 does.
fn refuses_old_clients(bytes: &[u8]) -> bool {
    word(bytes, 32 * 8) % 2 == 1 && word(bytes, 33 * 8) == 0 && word(bytes, 34 * 8) == 1
}

/// Opens the store, and checks its objects through the server and through a reader.
fn assert_adopted(options: &Options) -> MappedStore {
    let (mut store, recovered) = MappedStore::open(options).unwrap();
    assert_eq!((recovered.objects, recovered.torn), (OBJECTS, 0));
    store.set_serving(StarId(0), true);
    store.set_lease(Time(u64::MAX / 2));
    let reader = Reader::open(&options.path).unwrap();
    for number in 1..=OBJECTS {
        let info = reader.describe(&key(number)).unwrap().unwrap().info;
        assert_eq!((info.version, info.modified_ms), (Version(number), time(number).ms()));
        assert_eq!(store.get(&key(number)).object.unwrap().value, b"value");
    }
    store
}

#[test]
fn a_kill_before_any_store_of_the_conversion_loses_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let old = old_store(&path);
    for stop in 0.. {
        fs::write(&path, &old).unwrap();
        let was_killed = killed_after(stop, || drop(MappedStore::open(&options(&path))));
        let bytes = fs::read(&path).unwrap();
        assert!(word(&bytes, 8) == 3 || refuses_old_clients(&bytes), "stop {stop}");
        // A tool repairs nothing, as a server does not whose configured size has changed.
        let verified = StoreFile::open(&path).unwrap().verify();
        assert_eq!((verified.objects, verified.damage), (OBJECTS, Vec::new()), "stop {stop}");
        let _store = assert_adopted(&options(&path));
        assert!(refuses_old_clients(&fs::read(&path).unwrap()), "stop {stop}");
        if !was_killed {
            return assert!(stop > 50, "{stop}");
        }
    }
}

#[test]
fn only_a_server_that_accepts_the_store_changes_it() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let old = old_store(&path);
    assert!(matches!(Reader::open(&path), Err(OpenError::OlderFormat { found: 3, .. })));
    let stat = StoreFile::open(&path).unwrap().stat();
    assert_eq!((stat.format, stat.objects), (3, OBJECTS));
    let other = Options { cluster: "other".into(), ..options(&path) };
    assert!(matches!(MappedStore::open(&other), Err(OpenError::Mismatch { .. })));
    assert!(fs::read(&path).unwrap() == old);
}

#[test]
fn one_damaged_word_of_an_old_description_is_repaired() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let old = old_store(&path);
    for at in (0..15).filter(|at| *at != 1) {
        let mut bytes = old.clone();
        bytes[at * 8] ^= 4;
        fs::write(&path, bytes).unwrap();
        assert_adopted(&options(&path));
    }
}

#[test]
fn the_clients_of_an_old_store_are_told_when_it_is_resized_or_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let [path, mapped] = ["store", "mapped"].map(|name| directory.path().join(name));
    let larger = Options { capacity_bytes: 2 << 20, ..options(&path) };
    let starts: [fn(&Options) -> MappedStore; 2] = [assert_adopted, |options| MappedStore::replace(options).unwrap()];
    for start in starts {
        old_store(&path);
        fs::hard_link(&path, &mapped).unwrap();
        start(&larger);
        assert!(refuses_old_clients(&fs::read(&mapped).unwrap()));
        fs::remove_file(&mapped).unwrap();
    }
}
