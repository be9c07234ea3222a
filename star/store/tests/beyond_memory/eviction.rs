//! Tests that a store evicts values to disk when they exceed its memory, and loads them back when they are read, also after a restart.
//!
//! They also check that pinned values stay in memory, and that garbage on disk stays bounded. While values are evicted, the store's file
//! must not count as a complete copy of the data.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use star_core::{
    Incarnation, Key, StarId, Version,
    ids::Epoch,
    note::Note,
    store::{Encoding, prelude::*},
};
use star_objstore::{Answer, Evicted, MappedStore, Reader, Reason};

use crate::{
    beyond_memory::server::{CAPACITY_BYTES, Server, Settings, Stopped, VALUE_BYTES, value},
    common,
};

#[test]
fn five_times_the_memory_is_written_read_and_survives_a_restart() {
    let mut server = Server::new();
    for round in 1..=2_u64 {
        for number in 0..2_000 {
            server.set(&format!("key-{number}"), round * 10);
            server.end_turn();
            if number % 7 == 0 {
                assert!(!server.read(&format!("key-{number}")), "what was just written is in memory");
            }
        }
    }
    assert!(server.store.usage().used_bytes <= CAPACITY_BYTES);
    assert!(server.read_all() > 1_000, "most of it is on disk only");
    for number in (0..2_000).step_by(3) {
        server.delete(&format!("key-{number}"));
        server.end_turn();
    }
    server.read_all();
    let mut server = server.stop().start();
    server.read_all();
    server.read_all();
}

#[test]
fn readers_ask_the_server_for_an_evicted_value_until_it_is_loaded_again() {
    let mut server = Server::new();
    let reader = Reader::open(server.store.path()).unwrap();
    let mut buffer = Vec::new();
    let hot = "hot";
    server.set(hot, 1);
    let mut asked = 0;
    for number in 0..3_000 {
        server.set(&format!("key-{number}"), 1);
        server.end_turn();
        // A reader of the mapped file keeps reading one key.
        match reader.get(&Key::new(hot), &mut buffer) {
            Answer::Found { .. } => assert_eq!(buffer, value(hot, 1, VALUE_BYTES)),
            Answer::Ask(Reason::Dirty) => {
                asked += 1;
                assert!(!server.read(hot), "it stays in memory while it is read");
            }
            other => panic!("{other:?}"),
        }
    }
    assert!((1..100).contains(&asked), "{asked}");
    assert_eq!(reader.get(&Key::new("key-1"), &mut buffer), Answer::Ask(Reason::Dirty));
    assert!(server.read("key-1"));
    server.end_turn();
    assert_eq!(
        reader.get(&Key::new("key-1"), &mut buffer),
        Answer::Found { version: Version(1), encoding: Encoding::Raw }
    );
    assert_eq!(buffer, value("key-1", 1, VALUE_BYTES));
    let listing = reader.list("").unwrap();
    assert_eq!(listing.keys.len() + listing.dirty.len(), 3_001);
}

#[test]
fn garbage_on_disk_stays_bounded_while_all_keys_are_overwritten() {
    let mut server = Server::new();
    let live = 4_000 * VALUE_BYTES as u64;
    for round in 1..=8_u64 {
        server.fill(4_000, round);
        let bytes = server.disk_bytes();
        assert!(
            bytes < live * 3 / 2 + (256 << 20),
            "{live} bytes are needed, and {bytes} are there after {round} rounds"
        );
    }
    server.read_all();
}

#[test]
fn hidden_values_clear_the_whole_flag_only_for_programs_that_open_the_file() {
    let mut server = Server::new();
    let note = Note { life: Incarnation(1), founded: Epoch(1), epoch: Epoch(1), whole: true, ..Note::default() };
    server.store.note(StarId(0), &note);
    server.fill(600, 1);
    server.store.note(StarId(1), &note);
    server.store.note(StarId(2), &Note { whole: false, ..note });
    let flags = |store: &MappedStore| [0, 1, 2].map(|star| store.noted(StarId(star)).unwrap().whole);
    assert_eq!(flags(&server.store), [true, true, false]);

    let copy = server.state.directory.path().join("copy");
    fs::copy(server.store.path(), &copy).unwrap();
    let (opened, _) = MappedStore::open(&common::options(&copy, CAPACITY_BYTES)).unwrap();
    assert_eq!(flags(&opened), [false; 3]);
}

#[test]
fn a_pinned_value_is_not_evicted_until_its_pin_ends() {
    let mut server = Server::new();
    let reader = Reader::open(server.store.path()).unwrap();
    let key = Key::new("pinned");
    server.set("pinned", 1);
    let held = reader.get_ref(&key).unwrap().unwrap();
    server.fill(1_200, 1);
    assert_eq!((held.encoding(), held.version()), (Encoding::Raw, Version(1)));
    assert_eq!(server.store.pinned().objects, 0, "it is still the key's object");
    assert_eq!(reader.get_ref(&key).unwrap().unwrap().as_ptr(), held.as_ptr(), "readers share one copy");
    drop(held);
    server.fill(1_200, 2);
    assert!(server.read("pinned"), "it was evicted");
}

#[test]
fn a_large_evicted_value_returns_to_a_full_store() {
    let mut server = Server::new();
    let reader = Reader::open(server.store.path()).unwrap();
    assert!(server.try_set("large", 1, 3 << 20));
    server.fill(1_200, 1);
    assert!(matches!(reader.evicted(&Key::new("large")), Some(Evicted::Value)));
    assert!(server.read("large"));
    assert!(*reader.get_ref(&Key::new("large")).unwrap().unwrap() == *value("large", 1, 3 << 20));
}

#[test]
fn evicted_chunks_return_aligned_and_stay_while_their_head_is_pinned() {
    let mut server = Server::new();
    let reader = Reader::open(server.store.path()).unwrap();
    let key = Key::new("large");
    let bytes = common::pattern(1, (6 << 20) + 50_000);
    let run = common::set_chunks(&mut server.store, &key, 1, &bytes, 256 << 10);
    common::set_head(&mut server.store, &key, 1, vec![run]);
    // The first round leaves some chunks in memory, and some as candidates. The second one evicts all.
    for writes in [200, 1_200] {
        server.fill(writes, 1);
        assert_eq!(reader.get_ref(&key).err(), Some(Reason::Dirty));
        let Some(Evicted::Chunks(evicted)) = reader.evicted(&key) else { panic!("nothing is evicted") };
        for chunk in &evicted.chunks {
            server.idle_until("a load", |server| server.store.missing_bytes(&chunk.key, true) == 0);
        }
        let held = reader.get_ref(&key).unwrap().unwrap();
        drop(evicted);
        server.fill(600, 1);
        assert!(*held == *bytes);
        assert_eq!(server.store.pinned().bytes, 0, "no chunk was evicted into limbo");
        assert!(*Reader::open(server.store.path()).unwrap().get_ref(&key).unwrap().unwrap() == *bytes);
    }
}

#[test]
fn eviction_leaves_the_head_of_a_block_that_a_reader_is_pinning() {
    const KEYS: u64 = 300;
    let mut server = Stopped::new(Settings { capacity_bytes: 1 << 20, ..Settings::default() }).start();
    let reader = Reader::open(server.store.path()).unwrap();
    let keys: Vec<Key> = (0..KEYS).map(|number| Key::new(format!("key-{number}").as_str())).collect();
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                let held: Vec<_> = keys.iter().filter_map(|key| reader.get_ref(key).ok().flatten()).take(40).collect();
                thread::yield_now();
                // `encoding` panics if the head has an eviction mark.
                assert!(held.iter().all(|object| object.encoding() == Encoding::Raw));
            }
        });
        for write in 1..=6_000 {
            server.try_set(&format!("key-{}", write % KEYS), write, 4_000);
            server.end_turn();
        }
        is_over.store(true, Relaxed);
    });
    assert!(server.read_all() > 0);
}
