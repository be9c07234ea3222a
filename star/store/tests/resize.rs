//! A store that is opened with another size has everything in it, whatever kills the server meanwhile.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use star_core::{
    Incarnation, Key, StarId, Version,
    config::GroupAccess,
    ids::{Epoch, Seq},
    note::Note,
    store::{Commit, Encoding, prelude::*},
};
use star_objstore::{Answer, MappedStore, OpenError, Options, Reader, StoreFile};
use star_test_support::{child_process, run_on_tmpfs};

use crate::common::{self, STARS, kill_after, mix, options, set, value};

const OBJECTS: u64 = 2000;
const MIB: u64 = 1 << 20;

type Contents = BTreeMap<String, (Version, Encoding, Vec<u8>)>;

fn note(star: u16) -> Note {
    let star = u64::from(star);
    Note {
        cluster: 77,
        life: Incarnation(5),
        founded: Epoch(2),
        epoch: Epoch(3 + star),
        base: Seq(10),
        ready: Seq(OBJECTS + 20 + star),
        committed: Seq(OBJECTS + 10 + star),
        version_floor: Version(9 + star),
        whole: star % 3 != 0,
    }
}

/// A store with objects of both encodings and a note for each star, closed.
fn filled(options: &Options) -> Contents {
    let mut store = MappedStore::create(options).unwrap();
    for i in 0..OBJECTS {
        let name = format!("key-{i}");
        let key = Key::new(name.as_str());
        if i % 5 == 0 {
            let place = store.place(&key, Encoding::Json, 4).unwrap();
            store.fill(place, 0, b"true");
            store.publish(Commit::new(&key, place, Version(i + 1)));
        } else {
            assert!(set(&mut store, &key, i + 1, &value(&name, i + 1)));
        }
    }
    (0..STARS).for_each(|star| store.note(StarId(star), &note(star)));
    contents(&store)
}

fn contents(store: &MappedStore) -> Contents {
    let mut found = Contents::new();
    for star in 0..STARS {
        store.list(StarId(star), "", None, &mut |name| {
            let object = store.get(&Key::new(name)).object.expect("a key that is listed has an object");
            found.insert(name.to_owned(), (object.version, object.encoding.plain().unwrap(), object.value.to_vec()));
            true
        });
        assert_eq!(store.noted(StarId(star)), Some(note(star)));
    }
    found
}

fn files(directory: &Path) -> Vec<String> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn a_store_of_another_size_has_all_that_was_in_it() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let first = options(&path, 32 * MIB);
    let wanted = filled(&first);
    assert_eq!(wanted.len() as u64, OBJECTS);
    let old_reader = Reader::open(&path).unwrap();
    for (capacity_bytes, entries_max, group, huge_pages) in [
        (64 * MIB, None, GroupAccess::Pin, false),
        (24 * MIB, None, GroupAccess::None, true),
        (24 * MIB, Some(OBJECTS), GroupAccess::Read, true),
        (40 * MIB, Some(100_000), GroupAccess::None, false),
    ] {
        let options = Options { capacity_bytes, entries_max, group, huge_pages, ..first.clone() };
        let (mut store, recovered) = MappedStore::open(&options).unwrap();
        assert_eq!((recovered.objects, recovered.torn, recovered.kept_size), (OBJECTS, 0, None));
        assert!(contents(&store) == wanted);
        assert_eq!((store.usage().objects, store.usage().capacity_bytes), (OBJECTS, capacity_bytes));
        common::allow(&mut store);
        let reader = Reader::open(&path).unwrap();
        let key = Key::new("key-1");
        assert!(matches!(reader.get(&key, &mut Vec::new()), Answer::Found { .. }));
        assert!(matches!(old_reader.get(&key, &mut Vec::new()), Answer::Ask(_)), "the old file serves nobody");
        assert!(StoreFile::open(&path).unwrap().verify().damage.is_empty());
        // It is a store like any other: what is replaced gives its room back.
        let name = key.as_str();
        assert!(set(&mut store, &key, 2, &value(name, 2)) && set(&mut store, &key, 2, &value(name, 2)));
        drop(store);
        let (store, recovered) = MappedStore::open(&options).unwrap();
        assert_eq!((recovered.objects, recovered.torn, store.usage().capacity_bytes), (OBJECTS, 0, capacity_bytes));
        assert_eq!(files(directory.path()), ["store"]);
    }
}

#[test]
fn a_size_that_holds_too_little_is_not_taken() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let first = options(&path, 32 * MIB);
    let wanted = filled(&first);
    for (options, setting) in [
        (Options { capacity_bytes: MIB, entries_max: Some(OBJECTS), ..first.clone() }, "store.capacity_bytes = 1 MiB"),
        (Options { entries_max: Some(OBJECTS - 1), ..first.clone() }, "store.entries_max = 1999"),
    ] {
        let (store, recovered) = MappedStore::open(&options).unwrap();
        let why = recovered.kept_size.expect("it says why");
        assert!(why.contains(setting) && why.contains("2000 objects"), "{why}");
        assert_eq!(store.usage().capacity_bytes, 32 * MIB);
        assert!(contents(&store) == wanted);
    }
    assert_eq!(files(directory.path()), ["store"]);
}

/// Child process: runs on a memory file system of 48 MiB.
#[test]
#[ignore = "child process"]
fn small_file_system() {
    let directory = std::env::var_os("STAR_TEST_SMALL").expect("the parent test sets this variable");
    let path = Path::new(&directory).join("store");
    let first = options(&path, 30 * MIB);
    let wanted = filled(&first);
    let (store, recovered) = MappedStore::open(&Options { capacity_bytes: 31 * MIB, ..first.clone() }).unwrap();
    let why = recovered.kept_size.expect("it says why");
    assert!(why.contains("no space for both") && why.contains("store.capacity_bytes back to 30 MiB"), "{why}");
    assert!(contents(&store) == wanted);
    drop(store);
    // A store of another cluster, of which somebody says that it may go.
    let other = Options { cluster: "other".into(), capacity_bytes: 31 * MIB, ..first };
    assert!(matches!(MappedStore::open(&other), Err(OpenError::Mismatch { .. })));
    assert!(matches!(MappedStore::create(&other), Err(OpenError::Io { .. })));
    assert_eq!(MappedStore::replace(&other).unwrap().usage().capacity_bytes, 31 * MIB);
    assert_eq!(files(Path::new(&directory)), ["store"]);
}

#[test]
fn a_resize_without_space_for_both_files_keeps_the_old_one_on_a_small_disk() {
    run_on_tmpfs("resize::small_file_system", 48);
}

/// Child process: the server that is killed while its store gets another size.
#[test]
#[ignore = "child process"]
fn resizing_process() {
    let path = std::env::var_os("STAR_TEST_RESIZE").expect("the parent test sets this variable");
    eprintln!("started");
    for round in 0.. {
        let capacity_bytes = if round % 2 == 0 { 48 * MIB } else { 40 * MIB };
        let (_, recovered) = MappedStore::open(&options(path.as_ref(), capacity_bytes)).unwrap();
        assert_eq!((recovered.objects, recovered.kept_size), (OBJECTS, None));
    }
}

#[test]
fn a_server_killed_at_any_moment_leaves_the_old_store_or_the_new_one() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = directory.path().join("store");
    let wanted = filled(&options(&path, 32 * MIB));
    let mut sizes = BTreeMap::new();
    for round in 0..40 {
        let delay = Duration::from_micros(mix(round) % 150_000);
        kill_after(child_process("resize::resizing_process").env("STAR_TEST_RESIZE", &path), delay);
        let capacity_bytes = StoreFile::open(&path).unwrap().stat().capacity_bytes;
        *sizes.entry(capacity_bytes / MIB).or_insert(0) += 1;
        let (store, recovered) = MappedStore::open(&options(&path, capacity_bytes)).unwrap();
        assert_eq!((recovered.objects, recovered.torn), (OBJECTS, 0));
        assert!(contents(&store) == wanted);
        assert_eq!(files(directory.path()), ["store"]);
    }
    println!("killed with so many MiB, so often: {sizes:?}");
}
