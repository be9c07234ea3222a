//! Tests that a watched reader unmaps a retired store once it holds none of its objects, and no other store.

use std::{
    fs,
    mem::ManuallyDrop,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
};

use star_core::Key;
use star_objstore::{Answer, MappedStore, Reader, Reason};
use star_test_support::{run_on_tmpfs, wait_until};

use crate::common::{self, allow, is_in_use, options, pattern, set};

const CAPACITY_BYTES: u64 = 8 << 20;

/// Creates a store with a plain object and one in chunks, and a watched reader of it.
fn watched(path: &Path) -> (MappedStore, Arc<Reader>) {
    let mut store = MappedStore::create(&options(path, CAPACITY_BYTES)).unwrap();
    allow(&mut store);
    assert!(set(&mut store, &Key::new("plain"), 1, &pattern(1, 9_000)));
    let run = common::set_chunks(&mut store, &Key::new("chunks"), 1, &pattern(2, 1 << 20), 256 << 10);
    common::set_head(&mut store, &Key::new("chunks"), 1, vec![run]);
    let reader = Arc::new(Reader::open(path).unwrap());
    reader.unmap_when_retired();
    (store, reader)
}

fn retire(store: MappedStore) {
    let path = store.path().to_owned();
    drop(store);
    fs::remove_file(path).unwrap();
}

/// Returns after the thread has examined every watched reader.
fn wait_for_a_poll() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let (store, _reader) = watched(&path);
    retire(store);
    wait_until("another store is unmapped", || !is_in_use(&path));
}

#[test]
fn held_objects_stay_valid_and_the_last_one_frees_the_store() {
    for (key, expected, drops_reader) in [("plain", pattern(1, 9_000), false), ("chunks", pattern(2, 1 << 20), true)] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (store, reader) = watched(&path);
        // This leaves a cached mapping.
        drop(reader.get_ref(&Key::new("chunks")).unwrap());
        // If an assertion fails, its pin may be unmapped.
        let held = ManuallyDrop::new(reader.get_ref(&Key::new(key)).unwrap().unwrap());
        retire(store);
        wait_for_a_poll();
        assert_eq!(reader.get(&Key::new(key), &mut Vec::new()), Answer::Ask(Reason::Moved));
        assert_eq!(reader.list(""), Err(Reason::Moved));
        let reader = (!drops_reader).then_some(reader);
        wait_for_a_poll();
        assert!(**held == *expected && is_in_use(&path));
        drop(ManuallyDrop::into_inner(held));
        wait_until("the store is unmapped", || !is_in_use(&path));
        assert!(reader.is_none_or(|reader| reader.get_ref(&Key::new(key)).err() == Some(Reason::Moved)));
    }
}

#[test]
fn a_store_that_is_kept_or_still_served_stays_mapped() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let (store, reader) = watched(&path);
    drop(store);
    wait_for_a_poll();
    let (mut store, _) = MappedStore::open(&options(&path, CAPACITY_BYTES)).unwrap();
    allow(&mut store);
    fs::remove_file(&path).unwrap();
    wait_for_a_poll();
    assert!(*reader.get_ref(&Key::new("plain")).unwrap().unwrap() == *pattern(1, 9_000));
}

#[test]
fn reads_during_the_unmapping_are_right_or_refused() {
    let expected = pattern(1, 9_000);
    for _ in 0..4 {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (store, reader) = watched(&path);
        // As after a kill, the lease in the file stays valid.
        let copy = directory.path().join("copy");
        fs::copy(&path, &copy).unwrap();
        drop((store, reader));
        let reader = Arc::new(Reader::open(&copy).unwrap());
        reader.unmap_when_retired();
        assert!(reader.get_ref(&Key::new("plain")).is_ok());
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut buffer = Vec::new();
                while !is_over.load(Relaxed) {
                    match reader.get(&Key::new("plain"), &mut buffer) {
                        Answer::Found { .. } => assert!(buffer == expected),
                        answer => assert!(matches!(answer, Answer::Ask(_)), "{answer:?}"),
                    }
                    if let Ok(found) = reader.get_ref(&Key::new("plain")) {
                        assert!(*found.unwrap() == *expected);
                    }
                }
            });
            fs::remove_file(&copy).unwrap();
            wait_until("the store is unmapped", || !is_in_use(&copy));
            is_over.store(true, Relaxed);
        });
    }
}

#[test]
fn a_replacement_waits_for_a_reader_on_a_small_disk() {
    run_on_tmpfs("retired::replace_beside_a_reader", 16);
}

#[test]
#[ignore = "child process"]
fn replace_beside_a_reader() {
    let path = PathBuf::from(std::env::var_os("STAR_TEST_SMALL").unwrap()).join("store");
    let (store, _idle) = watched(&path);
    drop(store);
    let store = MappedStore::replace(&options(&path, CAPACITY_BYTES)).unwrap();

    let _unwatched = Reader::open(&path).unwrap();
    drop(store);
    let error = MappedStore::replace(&options(&path, CAPACITY_BYTES)).unwrap_err().to_string();
    assert!(error.contains(&format!("still mapped by process {}", std::process::id())), "{error}");
}
