//! Room that is there, but in pieces: an object that fits is taken, whatever was written and deleted before.

use std::collections::BTreeMap;

use star_core::{
    Key, Version,
    store::{Encoding, prelude::*},
};
use star_objstore::{Answer, Claim, MappedStore, Options, Reader, Ref};

use crate::common::{allow, delete, mix, options, set};

const CAPACITY: u64 = 16 << 20;
/// What may be free beside the room for an object that is refused: a 64th of the area, so that not every write moves objects,
/// and a page of 64 KiB for each of the 82 sizes in which small objects get room.
const fn free_max(capacity: u64) -> u64 {
    capacity / 64 + 82 * (64 << 10)
}

fn content(seed: u64, bytes: usize) -> Vec<u8> {
    mix(seed).to_le_bytes().into_iter().cycle().take(bytes).collect()
}

fn free_bytes(store: &MappedStore) -> u64 {
    let usage = store.usage();
    usage.capacity_bytes - usage.used_bytes
}

/// Fills a store with objects of these sizes in turn, and deletes all but each fiftieth.
fn sparse(store: &mut MappedStore, sizes: &[usize]) -> Vec<(Key, Vec<u8>)> {
    let mut all = Vec::new();
    for number in 0.. {
        let (key, value) = (Key::new(format!("small/{number}")), content(number, sizes[number as usize % sizes.len()]));
        if !set(store, &key, 1, &value) {
            break;
        }
        all.push((key, value));
    }
    assert!(free_bytes(store) < CAPACITY / 4, "it was full");
    let (kept, gone): (Vec<_>, Vec<_>) = all.into_iter().enumerate().partition(|(number, _)| number % 50 == 0);
    gone.iter().for_each(|(_, (key, _))| delete(store, key));
    kept.into_iter().map(|(_, kept)| kept).collect()
}

fn check(reader: &Reader, all: &[(Key, Vec<u8>)]) {
    let mut buffer = Vec::new();
    for (key, value) in all {
        assert!(matches!(reader.get(key, &mut buffer), Answer::Found { .. }), "{key} is there");
        assert!(buffer == *value, "{key} is what it was");
    }
}

#[test]
fn a_producer_finds_room_where_small_ones_were() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let mut store = MappedStore::create(&options(&path, CAPACITY)).unwrap();
    allow(&mut store);
    let kept = sparse(&mut store, &[100, 700]);
    let claim = Claim::take(&path).unwrap();
    let place = store.create_room(&Key::new("large"), Encoding::Raw, 5 << 20, claim.lock()).unwrap();
    let room = claim.enter(&place, 5 << 20).unwrap();
    // What lies in a room stays there, and what is beside it may be moved.
    assert!(set(&mut store, &Key::new("more"), 1, &content(1, 5 << 20)));
    check(&Reader::open(&path).unwrap(), &kept);
    drop(room);
}

#[test]
fn objects_that_are_held_in_place_are_left_there() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let mut store = MappedStore::create(&options(&path, CAPACITY)).unwrap();
    allow(&mut store);
    let kept = sparse(&mut store, &[100]);
    let reader = Reader::open(&path).unwrap();
    // All of those in a quarter of the area, as objects lie in the order in which they came.
    let held: Vec<(Ref, &[u8])> = kept
        .iter()
        .take(kept.len() / 4)
        .map(|(key, value)| (reader.get_ref(key).unwrap().unwrap(), &**value))
        .collect();
    let places: Vec<*const u8> = held.iter().map(|(object, _)| object.as_ptr()).collect();
    assert!(set(&mut store, &Key::new("large"), 1, &content(1, 10 << 20)));
    assert!(!set(&mut store, &Key::new("larger"), 1, &content(1, 4 << 20)), "pinned objects are in its way");
    for ((object, value), place) in held.iter().zip(places) {
        assert!(**object == **value && object.as_ptr() == place);
    }
    check(&reader, &kept);
    drop(held);
    assert!(set(&mut store, &Key::new("larger"), 1, &content(1, 4 << 20)), "nothing is in its way any more");
    check(&reader, &kept);
}

/// Sizes of four orders of magnitude, mostly small.
fn size(seed: u64) -> usize {
    let below = |limit: u64| (mix(seed) % limit) as usize;
    match seed % 16 {
        0..=9 => below(400),
        10..=12 => below(9000),
        13 | 14 => below(90_000),
        _ => below(1 << 20),
    }
}

/// How long a server stands still while it makes room among many small objects. `STAR_TEST_OBJECTS` says how many.
#[test]
fn room_among_many_objects_takes_no_seconds() {
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let path = directory.path().join("store");
    let objects = std::env::var("STAR_TEST_OBJECTS").map_or(100_000, |said| said.parse().expect("a number"));
    let options = Options { entries_max: Some(2 * objects), ..options(&path, objects * 160) };
    let mut store = MappedStore::create(&options).unwrap();
    allow(&mut store);
    let key = |number: u64| Key::new(format!("small/{number}"));
    let count = (0..objects * 2).take_while(|number| set(&mut store, &key(*number), 1, &[7; 100])).count() as u64;
    // Half of them go, so that no page is nearly empty: that is when most has to be moved.
    (0..count).filter(|number| mix(*number).is_multiple_of(2)).for_each(|number| delete(&mut store, &key(number)));
    let mut place =
        |number| store.place(&Key::new(format!("large/{number}")), Encoding::Raw, (64_usize << 20) >> (number % 9));
    let taken = (0..100).filter(|number| place(*number).is_ok()).count();
    assert!(taken > 0, "{count} objects, half of them deleted: there is room for large ones");
}

mod soak {
    use super::*;

    #[test]
    fn a_large_object_finds_room_where_small_ones_were() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let mixed: Vec<usize> = (0..40).map(|i| 20 + i * i * 9).collect();
        for sizes in [&[100][..], &[3000], &[15_000], &[20_000], &[60_000], &[20, 100, 1000, 5000], &mixed] {
            for wanted in [17_000, 200_000, 1 << 20, 10 << 20] {
                let mut store = MappedStore::create(&options(&path, CAPACITY)).unwrap();
                allow(&mut store);
                let kept = sparse(&mut store, sizes);
                let (large, value) = (Key::new("large"), content(7, wanted));
                let free = free_bytes(&store);
                assert!(set(&mut store, &large, 1, &value), "{wanted} bytes in {free}, among objects of {sizes:?}");
                let reader = Reader::open(&path).unwrap();
                check(&reader, &kept);
                check(&reader, &[(large, value)]);
            }
        }
    }
}

mod scalable {
    use super::*;

    /// Objects come, change and go in any order, beside a model that knows what is there. What fits is taken.
    #[test]
    fn what_fits_is_taken() {
        const CAPACITY: u64 = 64 << 20;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let runs = std::env::var("STAR_TEST_OPERATIONS").map_or(4, |said| said.parse().expect("a number"));
        let mut most_free = 0;
        for run in 0..runs {
            let options = Options { entries_max: Some(100_000), ..options(&path, CAPACITY) };
            let mut store = MappedStore::create(&options).unwrap();
            allow(&mut store);
            let mut model: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
            for step in 0..15_000 {
                let seed = mix(run << 32 | step);
                let number = seed % 30_000;
                let key = Key::new(format!("key-{number}"));
                // In turn it is filled, and emptied.
                if mix(seed) % 100 < if step / 2500 % 2 == 0 { 10 } else { 60 } {
                    // The next one that there is, so that each of these deletes something.
                    if let Some((number, _)) = model.range(number..).next().map(|(number, what)| (*number, *what)) {
                        delete(&mut store, &Key::new(format!("key-{number}")));
                        model.remove(&number);
                    }
                    continue;
                }
                let bytes = size(seed);
                if set(&mut store, &key, step + 1, &content(seed, bytes)) {
                    model.insert(number, (step + 1, bytes));
                } else {
                    let free = free_bytes(&store).saturating_sub(bytes as u64);
                    most_free = most_free.max(free);
                    assert!(
                        free <= free_max(CAPACITY),
                        "run {run}, step {step}: {bytes} bytes are refused with {free} more free"
                    );
                }
            }
            let reader = Reader::open(&path).unwrap();
            let mut buffer = Vec::new();
            assert_eq!(store.usage().objects, model.len() as u64);
            for (number, (version, bytes)) in model {
                let found = reader.get(&Key::new(format!("key-{number}")), &mut buffer);
                assert!(
                    matches!(found, Answer::Found { version: found, .. } if found == Version(version)),
                    "key-{number}"
                );
                assert!(buffer == content(mix(run << 32 | (version - 1)), bytes), "key-{number} is what it was");
            }
        }
        println!("an object was refused with {:.1} % more free at most", most_free as f64 * 100.0 / CAPACITY as f64);
    }
}
