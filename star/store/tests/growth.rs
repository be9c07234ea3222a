//! Tests stores of automatic size: they take memory as they fill, share it, and survive a full file system.

use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use star_core::{Key, Time, store::prelude::*};
use star_objstore::{Answer, MappedStore, Options, Reader, StoreFile};
use star_test_support::run_on_tmpfs;

use crate::common::{allow, options, set};

const MIB: u64 = 1 << 20;
const SECOND: u64 = 1_000_000_000;

fn automatic(path: &Path) -> Options {
    options(path, 0)
}

fn key(number: u64) -> Key {
    Key::new(format!("key-{number}"))
}

/// Writes the keys from `first` on until the store refuses one, and returns the number of that one.
fn fill(store: &mut MappedStore, first: u64, bytes: usize) -> u64 {
    (first..u64::MAX).find(|number| !set(store, &key(*number), 1, &vec![*number as u8; bytes])).unwrap()
}

fn read_all(path: &Path, count: u64) {
    let reader = Reader::open(path).unwrap();
    let mut value = Vec::new();
    for number in 0..count {
        assert!(matches!(reader.get(&key(number), &mut value), Answer::Found { .. }), "{number}");
        assert_eq!(value.last(), Some(&(number as u8)));
    }
    assert_eq!(reader.list("").unwrap().keys.len() as u64, count);
}

/// Takes all free space of a directory's file system, as another program might.
fn fill_file_system(directory: &Path) -> PathBuf {
    let path = directory.join("filler");
    let mut file = File::create(&path).unwrap();
    while file.write_all(&[1; 4096]).is_ok() {}
    path
}

#[test]
fn a_store_starts_small_and_a_restart_neither_copies_nor_enlarges_it() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    for huge_pages in [false, true] {
        let path = directory.path().join(huge_pages.to_string()).join("store");
        let options = Options { huge_pages, ..automatic(&path) };
        let mut store = MappedStore::create(&options).unwrap();
        assert!(store.reserved_bytes() < 3 * MIB, "{}", store.reserved_bytes());
        // More keys than the first buckets are for.
        assert!((0..30_000).all(|number| set(&mut store, &key(number), 1, &[number as u8])));
        assert!((30_000..30_012).all(|number| set(&mut store, &key(number), 1, &vec![number as u8; 1 << 20])));
        let reserved = store.reserved_bytes();
        let inode = fs::metadata(&path).unwrap().ino();
        assert!((12 * MIB..24 * MIB).contains(&reserved), "{reserved}");
        drop(store);
        assert_eq!(StoreFile::open(&path).unwrap().verify().objects, 30_012);
        let (mut store, recovered) = MappedStore::open(&options).unwrap();
        assert_eq!((recovered.objects, recovered.torn, recovered.kept_size), (30_012, 0, None));
        assert_eq!((store.reserved_bytes(), fs::metadata(&path).unwrap().ino()), (reserved, inode));
        assert!((30_012..50_000).all(|number| set(&mut store, &key(number), 1, &[number as u8])));
        allow(&mut store);
        read_all(&path, 50_000);
    }
}

#[test]
fn a_store_changes_between_a_fixed_and_an_automatic_size() {
    for directory in [tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap()] {
        let path = directory.path().join("store");
        let mut store = MappedStore::create(&options(&path, 8 * MIB)).unwrap();
        let count = fill(&mut store, 0, 100_000);
        drop(store);
        let mut store = MappedStore::open(&automatic(&path)).unwrap().0;
        assert!(set(&mut store, &key(count), 1, &vec![count as u8; 9 << 20]));
        assert!(store.reserved_bytes() < 32 * MIB);
        drop(store);
        let mut store = MappedStore::open(&options(&path, 40 * MIB)).unwrap().0;
        assert!(store.usage().capacity_bytes == 40 * MIB && store.reserved_bytes() > 40 * MIB);
        allow(&mut store);
        read_all(&path, count + 1);
    }
}

/// Child process: runs on a tmpfs of 64 MiB.
#[test]
#[ignore = "child process"]
fn small_file_system() {
    let root = PathBuf::from(std::env::var_os("STAR_TEST_SMALL").expect("the parent test sets this variable"));
    let paths = ["a", "b", "c"].map(|name| root.join("shared").join(name));
    let mut stores = paths.each_ref().map(|path| MappedStore::create(&automatic(path)).unwrap());
    let counts = stores.each_mut().map(|store| fill(store, 0, 100_000));
    assert!(counts.iter().all(|count| (170..210).contains(count)), "a third of 60 MiB each: {counts:?}");
    drop(stores);
    fs::remove_dir_all(root.join("shared")).unwrap();

    let path = root.join("alone").join("a");
    let mut store = MappedStore::create(&automatic(&path)).unwrap();
    assert!(store.reserve_ahead(Time(SECOND)));
    let filler = fill_file_system(&root);
    let large = fill(&mut store, 0, 100_000);
    assert!(large > 80, "what was reserved ahead is usable: {large}");
    assert!(!store.reserve_ahead(Time(2 * SECOND)));
    let count = fill(&mut store, large, 1);
    allow(&mut store);
    read_all(&path, count);
    drop(store);
    assert_eq!(StoreFile::open(&path).unwrap().verify().objects, count);
    let mut store = MappedStore::open(&automatic(&path)).unwrap().0;
    allow(&mut store);
    read_all(&path, count);
    let refusal = MappedStore::create(&automatic(&root.join("other").join("a"))).unwrap_err().to_string();
    assert!(refusal.contains("--shm-size"), "{refusal}");

    fs::remove_file(filler).unwrap();
    assert!(store.reserve_ahead(Time(4 * SECOND)));
    // Now the index runs out before the area.
    let filler = fill_file_system(&root);
    let more = fill(&mut store, count, 1);
    assert!(more > count + 1000 && store.free_bytes() > MIB, "{more} {}", store.free_bytes());
    read_all(&path, more);
    fs::remove_file(filler).unwrap();
}

#[test]
fn stores_share_a_small_file_system_and_refuse_writes_when_it_is_full() {
    run_on_tmpfs("growth::small_file_system", 64);
}
