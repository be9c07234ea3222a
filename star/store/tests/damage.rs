//! Damage costs what it hits: the other objects stay, and what the notes say stays true.

use std::{fs, path::Path};

use star_core::{
    Incarnation, Key, StarId, Version,
    ids::{Epoch, Seq},
    note::Note,
    store::prelude::*,
};
use star_objstore::{MappedStore, Options, StoreFile};

use crate::common::{self, STARS, options, set, value};

const OBJECTS: u64 = 300;

fn small(path: &Path) -> Options {
    options(path, 4 << 20)
}

fn name(i: u64) -> String {
    format!("key-{i:03}")
}

fn star(i: u64) -> StarId {
    Key::new(name(i)).star(STARS)
}

/// A store with a note for each star but the last, which says that the star's objects are whole; its bytes.
fn sound(path: &Path) -> Vec<u8> {
    let mut store = MappedStore::create(&small(path)).unwrap();
    for i in 0..OBJECTS {
        assert!(set(&mut store, &Key::new(name(i)), i + 1, &value(&name(i), i + 1)));
    }
    let (life, epoch, seq) = (Incarnation(1), Epoch(3), Seq(OBJECTS + 7));
    let note = Note { life, founded: epoch, epoch, ready: seq, committed: seq, whole: true, ..Note::default() };
    (0..STARS - 1).for_each(|star| store.note(StarId(star), &note));
    drop(store);
    fs::read(path).unwrap()
}

fn find(bytes: &[u8], text: &str) -> usize {
    bytes.windows(text.len()).position(|window| window == text.as_bytes()).unwrap()
}

/// The stars that are said to be whole, and those that are whole but for damaged objects.
fn whole(store: &MappedStore) -> [Vec<u16>; 2] {
    let all = || (0..STARS).map(StarId);
    let noted = all().filter(|star| store.noted(*star).is_some_and(|note| note.whole));
    [
        noted.map(|star| star.0).collect(),
        all().filter(|star| store.is_whole_but_for_damage(*star)).map(|star| star.0).collect(),
    ]
}

#[test]
fn a_damaged_value_costs_its_object_and_its_star_says_so() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let bytes = sound(&path);
    let victim = (0..1000).find(|i| star(*i).0 < STARS - 1).unwrap();
    let at = find(&bytes, &name(victim));
    let mut bad = bytes.clone();
    // The last byte of the checksum, which stands before the key.
    bad[at - 1] ^= 1;
    fs::write(&path, &bad).unwrap();
    let others: Vec<u16> = (0..STARS - 1).filter(|other| *other != star(victim).0).collect();
    for start in 0..3 {
        let (mut store, recovered) = MappedStore::open(&small(&path)).unwrap();
        assert_eq!((recovered.objects, recovered.torn), (OBJECTS - 1, u64::from(start == 0)));
        assert_eq!(whole(&store), [others.clone(), vec![star(victim).0]], "later starts say the same");
        let note = store.noted(star(victim)).unwrap();
        assert_eq!((note.committed, note.version_floor), (Seq(OBJECTS + 7), Version(OBJECTS + 7)));
        assert!(note.version_floor >= Version(victim + 1), "its version is not given again");
        if start == 2 {
            // The protocol has the star whole again, by what other servers have.
            store.note(star(victim), &Note { whole: true, ..note });
            assert_eq!(whole(&store), [(0..STARS - 1).collect(), vec![]]);
        }
    }
    let other_size = Options { capacity_bytes: 8 << 20, ..small(&path) };
    fs::write(&path, &bad).unwrap();
    drop(MappedStore::open(&small(&path)).unwrap());
    assert_eq!(
        whole(&MappedStore::open(&other_size).unwrap().0),
        [others, vec![star(victim).0]],
        "nor does a new size"
    );
}

#[test]
fn a_damaged_key_may_be_of_any_star_and_a_senseless_version_is_not_believed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let bytes = sound(&path);
    for (version, floor) in [(OBJECTS + 50, OBJECTS + 50), (u64::MAX, OBJECTS + 7), (1, OBJECTS + 7)] {
        let mut bad = bytes.clone();
        let at = find(&bytes, &name(5));
        bad[at] ^= 0x20;
        bad[at - 16..at - 8].copy_from_slice(&version.to_ne_bytes());
        fs::write(&path, &bad).unwrap();
        let (store, recovered) = MappedStore::open(&small(&path)).unwrap();
        assert_eq!((recovered.objects, recovered.torn), (OBJECTS - 1, 1));
        assert_eq!(whole(&store), [vec![], (0..STARS - 1).collect()]);
        assert!((0..STARS - 1).all(|star| store.noted(StarId(star)).unwrap().version_floor == Version(floor)));
        assert_eq!(store.noted(StarId(STARS - 1)), None);
    }
}

#[test]
fn a_damaged_word_of_the_index_costs_one_object_at_most_and_none_in_silence() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = directory.path().join("store");
    // Few buckets, so that many have continuations.
    let options = Options { entries_max: Some(OBJECTS + 20), ..options(&path, 1 << 20) };
    let mut store = MappedStore::create(&options).unwrap();
    for i in 0..OBJECTS {
        assert!(set(&mut store, &Key::new(name(i)), i + 1, &i.to_ne_bytes()));
    }
    drop(store);
    let bytes = fs::read(&path).unwrap();
    let buckets = (OBJECTS as usize + 20) / 4;
    // The extent, and each word of each bucket and continuation.
    let (mut lost, mut words) = (0, vec![39]);
    words.extend(512..512 + (buckets + buckets / 4) * 8);
    for (round, word) in words.into_iter().enumerate() {
        let mut bad = bytes.clone();
        let random = common::mix(round as u64);
        if round % 3 == 0 {
            bad[word * 8..][..8].copy_from_slice(&(random >> (random & 63) | 1).to_ne_bytes());
        } else {
            bad[word * 8 + random as usize % 8] ^= 1 << (random >> 8 & 7);
        }
        fs::write(&path, &bad).unwrap();
        let verified = StoreFile::open(&path).unwrap().verify();
        let (store, recovered) = MappedStore::open(&options).unwrap();
        assert!(recovered.objects >= OBJECTS - 1, "word {word}: {recovered:?}");
        assert!(recovered.objects + recovered.torn >= OBJECTS, "word {word}: {recovered:?}");
        assert_eq!(verified.objects, recovered.objects, "word {word}: {verified:?}");
        assert_eq!(store.usage().objects, recovered.objects);
        lost += OBJECTS - recovered.objects;
    }
    assert!(lost > 100, "{lost} slots were hit");
}

#[test]
fn a_damaged_word_of_a_note_is_mended_and_more_costs_that_note() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = directory.path().join("store");
    let bytes = sound(&path);
    let wanted: Vec<Option<Note>> = {
        let store = MappedStore::open(&small(&path)).unwrap().0;
        (0..STARS).map(|star| store.noted(StarId(star))).collect()
    };
    // A note begins with the word that says which slot counts; the first slot begins eight words on, with what never changes.
    let note = [0_u64, 1, 3, 3].map(u64::to_ne_bytes).concat();
    let notes_at = bytes.windows(note.len()).position(|window| window == note).unwrap() - 64;
    assert_eq!(notes_at % 4096, 0);
    for (word, change) in [(0, 4), (8, 1 << 40), (9, 0xff), (9, u64::MAX), (11, 1 << 63), (13, 3), (14, 0xff00)] {
        let mut bad = bytes.clone();
        let damaged = bad[notes_at + word * 8..].iter_mut().zip(u64::to_ne_bytes(change));
        damaged.for_each(|(byte, change)| *byte ^= change);
        fs::write(&path, &bad).unwrap();
        let (store, recovered) = MappedStore::open(&small(&path)).unwrap();
        assert_eq!(recovered.unreadable_notes, [], "word {word}");
        assert_eq!((0..STARS).map(|star| store.noted(StarId(star))).collect::<Vec<_>>(), wanted, "word {word}");
    }
    let mut bad = bytes.clone();
    bad[notes_at + 64..notes_at + 96].fill(0xa5);
    fs::write(&path, &bad).unwrap();
    let (store, recovered) = MappedStore::open(&small(&path)).unwrap();
    assert_eq!((recovered.objects, recovered.unreadable_notes), (OBJECTS, vec![StarId(0)]));
    assert!(store.is_whole_but_for_damage(StarId(0)), "its objects count where there are no others");
    assert!(store.noted(StarId(0)).is_some_and(|note| !note.is_exact()));
    assert_eq!((1..STARS).map(|star| store.noted(StarId(star))).collect::<Vec<_>>(), wanted[1..]);
}
