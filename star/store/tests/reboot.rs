//! A store on a disk that was opened last before the machine was rebooted: its objects are there, and its notes are uncertain.

use std::{fs, path::Path};

use star_core::{
    Incarnation, Key, StarId, Version,
    ids::{Epoch, Seq},
    note::Note,
    store::prelude::*,
};
use star_objstore::{MappedStore, Options};

use crate::common::{STARS, options, set};

const OBJECTS: u64 = 100;

/// The date of the life that opens the store after the reboot, in milliseconds since 1970.
const LATER: u64 = 1_700_000_000_000;

fn after_reboot(path: &Path) -> MappedStore {
    let mut bytes = fs::read(path).expect("the file");
    // Words 17 and 18 name the boot.
    bytes[17 * 8..19 * 8].fill(0xb0);
    fs::write(path, bytes).expect("the file");
    reopened(path)
}

fn reopened(path: &Path) -> MappedStore {
    let options = Options { incarnation: Incarnation(LATER), ..options(path, 1 << 20) };
    let (store, recovered) = MappedStore::open(&options).expect("it opens");
    assert_eq!((recovered.objects, recovered.torn), (OBJECTS, 0));
    store
}

fn filled(path: &Path) -> MappedStore {
    let mut store = MappedStore::create(&options(path, 1 << 20)).expect("a new store");
    for i in 0..OBJECTS {
        assert!(set(&mut store, &Key::new(format!("key-{i}")), i + 1, b"value"));
    }
    store
}

fn highest(store: &MappedStore, star: StarId) -> Version {
    let mut highest = Version(0);
    store.list(star, "", None, &mut |key| {
        highest = highest.max(store.get(&Key::new(key)).object.expect("an object").version);
        true
    });
    highest
}

#[test]
fn the_notes_stay_and_say_that_they_are_uncertain() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("store");
    let mut store = filled(&path);
    let note = |committed, whole| Note {
        cluster: 7,
        life: Incarnation(1),
        founded: Epoch(2),
        epoch: Epoch(3),
        ready: Seq(committed + 1),
        committed: Seq(committed),
        whole,
        ..Note::default()
    };
    // The first note is older than the objects, and the second is of the time when the store was being filled.
    let notes = [note(3, true), note(500, false)];
    (0..).zip(&notes).for_each(|(star, note)| store.note(StarId(star), note));
    drop(store);
    for is_first in [true, false] {
        let store = if is_first { after_reboot(&path) } else { reopened(&path) };
        for (star, before) in (0..).map(StarId).zip(&notes) {
            let found = store.noted(star).expect("a note");
            let version_floor = highest(&store, star);
            assert_eq!(found, Note { life: Incarnation(0), whole: false, version_floor, ..*before });
            assert!(!found.is_exact() && store.is_whole_but_for_damage(star));
        }
    }
}

#[test]
fn where_no_note_reached_the_disk_the_objects_count_all_the_same() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("store");
    drop(filled(&path));
    let store = after_reboot(&path);
    for star in (0..STARS).map(StarId) {
        let (note, highest) = (store.noted(star).expect("a note"), highest(&store, star));
        assert_eq!((note.founded, note.committed, note.version_floor), (Epoch(0), Seq(highest.0), highest));
        assert!(!note.is_exact() && store.is_whole_but_for_damage(star));
    }
}
