//! Tests that readers of the mapped file serve objects with trailers and chunks, by copy and in place, and the rules that keep mapped
//! chunks valid. See `DESIGN/in_place.md`.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
};

use star_core::{
    Clock, Key, Version,
    object::{ObjectInfo, Run},
    store::{Encoding, prelude::*},
};
use star_objstore::{Answer, Draft, MappedStore, Reader, Reason, Ref};
use tempfile::TempDir;

use crate::common::{allow, chunk_keys, delete, options, pattern, set, set_chunks, set_extended, set_head};

const CAPACITY: u64 = 8 << 20;
const CHUNK: usize = 64 << 10;
const BYTES: usize = 5 * CHUNK + 20_001;

struct Fixture {
    store: MappedStore,
    reader: Reader,
    key: Key,
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self::of(MappedStore::create(&options(&directory.path().join("store"), CAPACITY)).unwrap(), directory)
    }

    fn of(mut store: MappedStore, directory: TempDir) -> Self {
        allow(&mut store);
        Self { reader: Reader::open(store.path()).unwrap(), store, key: Key::new("key"), directory }
    }

    fn reopen(self, capacity_bytes: u64) -> Self {
        let options = options(self.store.path(), capacity_bytes);
        drop(self.store);
        let (store, recovered) = MappedStore::open(&options).unwrap();
        assert_eq!((recovered.torn, recovered.kept_size), (0, None));
        Self::of(store, self.directory)
    }

    fn write(&mut self, version: u64, bytes: usize) -> Run {
        let run = set_chunks(&mut self.store, &self.key, version.into(), &pattern(version, bytes), CHUNK);
        set_head(&mut self.store, &self.key, version, vec![run]);
        run
    }

    fn collect(&mut self, run: Run) {
        chunk_keys(&self.key, run).for_each(|chunk| delete(&mut self.store, &chunk));
    }

    /// Writes to all free space, and frees it again.
    fn overwrite_free_space(&mut self) {
        let key = |number| Key::new(format!("filler-{number}"));
        let count = (0..1000).take_while(|number| set(&mut self.store, &key(*number), 1, &vec![0xff; 16_500])).count();
        (0..count).for_each(|number| delete(&mut self.store, &key(number)));
    }

    fn hold(&self) -> Ref {
        self.reader.get_ref(&self.key).unwrap().unwrap()
    }

    fn copy(&self) -> Vec<u8> {
        let mut buffer = Vec::new();
        assert!(matches!(self.reader.get(&self.key, &mut buffer), Answer::Found { .. }));
        buffer
    }

    fn in_limbo(&mut self) -> u64 {
        self.store.release_pinned();
        self.store.pinned().objects
    }
}

fn is_intact(object: &Ref) -> bool {
    **object == *pattern(object.version().0, object.len())
}

#[test]
fn a_value_is_served_without_its_trailer_until_it_is_due() {
    let Fixture { store, reader, key, .. } = &mut Fixture::new();
    for (bytes, metadata_bytes) in [(0, 0), (101, 0), (101, 5_000), (50_003, 700)] {
        let data = pattern(1, bytes);
        let mut buffer = Vec::new();
        let mut info = ObjectInfo::plain(Version(7), bytes as u64, Encoding::Json);
        info.attributes.metadata.insert("name".into(), "v".repeat(metadata_bytes));
        info.expires_ms = Some(u64::MAX);
        set_extended(store, key, &data, info.clone(), Vec::new());
        let found = Answer::Found { version: Version(7), encoding: Encoding::Json };
        assert_eq!((reader.get(&*key, &mut buffer), &buffer), (found, &data));
        assert_eq!(reader.get_short(&*key, 16 << 10, &mut buffer) == found, bytes < 16 << 10);
        let held = reader.get_ref(&*key).unwrap().unwrap();
        assert_eq!((&*held, held.version(), held.encoding()), (&*data, Version(7), Encoding::Json));
        assert_eq!((reader.contains(&*key), &*Draft::new(held).unwrap()), (Ok(true), &*data));

        info.expires_ms = Some(1);
        set_extended(store, key, &data, info, Vec::new());
        assert_eq!((reader.get(&*key, &mut buffer), buffer.len()), (Answer::Ask(Reason::Dirty), 0));
        assert_eq!((reader.contains(&*key), reader.get_ref(&*key).err()), (Err(Reason::Dirty), Some(Reason::Dirty)));
    }
}

#[test]
fn an_object_that_is_held_is_not_served_again_once_it_is_due() {
    let Fixture { store, reader, key, .. } = &mut Fixture::new();
    let (held, deadline) = loop {
        let mut info = ObjectInfo::plain(Version(1), 5_000, Encoding::Raw);
        let deadline = *info.expires_ms.insert(Clock.unix_ms() + 20);
        set_extended(store, key, &pattern(1, 5_000), info, Vec::new());
        if let Ok(Some(held)) = reader.get_ref(&*key) {
            break (held, deadline);
        }
    };
    while Clock.unix_ms() < deadline {
        thread::yield_now();
    }
    assert_eq!(reader.get_ref(&*key).err(), Some(Reason::Dirty));
    assert!(is_intact(&held));
}

#[test]
fn chunks_form_one_buffer() {
    let mut fixture = Fixture::new();
    for (version, bytes) in (1..).zip([1, CHUNK, CHUNK + 1, 2 * CHUNK + 16_383, 2 * CHUNK + 16_384, BYTES]) {
        fixture.write(version, bytes);
        let held = fixture.hold();
        let mut draft = Draft::new(fixture.hold()).unwrap();
        assert_eq!((held.len(), held.version(), held.encoding()), (bytes, Version(version), Encoding::Raw));
        assert!(*draft == *held && fixture.copy() == *held && held.place().is_err());
        draft.fill(0);
        assert!(is_intact(&held));
    }
    assert_eq!(fixture.reader.list("").unwrap().keys, [fixture.key.clone()]);
    assert!(matches!(fixture.reader.get_short(&fixture.key, usize::MAX, &mut Vec::new()), Answer::Ask(_)));
}

#[test]
fn a_repeated_read_reuses_the_mapping_and_holds_no_space() {
    let mut fixture = Fixture::new();
    let run = fixture.write(1, BYTES);
    let address = fixture.hold().as_ptr();
    // It would get the same addresses if they were free.
    let other = Key::new("other");
    let other_run = set_chunks(&mut fixture.store, &other, 9, &pattern(9, BYTES), CHUNK);
    set_head(&mut fixture.store, &other, 9, vec![other_run]);
    let held = fixture.reader.get_ref(&other).unwrap().unwrap();
    assert_eq!(fixture.hold().as_ptr(), address);

    drop(held);
    chunk_keys(&other, other_run).for_each(|chunk| delete(&mut fixture.store, &chunk));
    assert_eq!(fixture.hold().as_ptr(), address, "after other chunks were freed");
    assert!(is_intact(&fixture.hold()));

    fixture.write(2, BYTES);
    fixture.collect(run);
    assert_eq!((fixture.in_limbo(), fixture.hold().version()), (0, Version(2)));
    assert!(is_intact(&fixture.hold()));
}

#[test]
fn a_cached_mapping_is_not_used_after_its_chunks_have_moved() {
    let mut fixture = Fixture::new();
    fixture.write(1, BYTES);
    assert!(is_intact(&fixture.hold()));
    // As after a repair, the same chunks are written to other places.
    set_chunks(&mut fixture.store, &fixture.key, 1, &pattern(1, BYTES), CHUNK);
    fixture.overwrite_free_space();
    assert!(is_intact(&fixture.hold()));
}

#[test]
fn the_cached_mappings_of_a_reader_are_bounded() {
    let mut fixture = Fixture::new();
    let path = fixture.store.path().to_str().unwrap().to_owned();
    let mappings = || std::fs::read_to_string("/proc/self/maps").unwrap().matches(&path).count();
    let before = mappings();
    for version in 1..=320 {
        let run = fixture.write(version, CHUNK);
        assert!(is_intact(&fixture.hold()));
        fixture.collect(run);
    }
    assert!(mappings() <= before + 32, "{} mappings, and {before} before", mappings());
}

#[test]
fn a_replaced_object_counts_as_pinned_before_its_chunks_are_collected() {
    let mut fixture = Fixture::new();
    let run = fixture.write(1, BYTES);
    let held = fixture.hold();
    fixture.write(2, CHUNK);
    let bytes = fixture.store.pinned().bytes;
    assert!((BYTES..BYTES + 1000).contains(&(bytes as usize)), "{bytes}");
    fixture.collect(run);
    assert_eq!(fixture.store.pinned().bytes, bytes);
    drop(held);
    assert_eq!((fixture.in_limbo(), fixture.store.pinned().bytes), (0, 0));
}

#[test]
fn an_object_above_4_gib_is_one_buffer() {
    const RUN: usize = 4 << 20;
    let mut fixture = Fixture::new();
    let value = pattern(1, RUN);
    let run = set_chunks(&mut fixture.store, &fixture.key, 1, &value, RUN / 2);
    set_head(&mut fixture.store, &fixture.key, 1, vec![run; 1100]);
    let held = fixture.hold();
    let draft = Draft::new(fixture.hold()).unwrap();
    for bytes in [&*held, &*draft] {
        assert_eq!(bytes.len(), 1100 * RUN);
        assert!([0, 512, 1024, 1099].iter().all(|run| bytes[run * RUN..][..RUN] == *value));
    }
}

#[test]
fn runs_that_are_not_whole_pages_can_only_be_copied() {
    let mut fixture = Fixture::new();
    let value = pattern(1, BYTES);
    for (id, first) in [(1, CHUNK + 20_001), (3, 4096)] {
        let parts = [(id, &value[..first]), (id + 1, &value[first..])];
        let runs = parts.map(|(id, part)| set_chunks(&mut fixture.store, &fixture.key, id, part, CHUNK));
        set_head(&mut fixture.store, &fixture.key, 1, runs.to_vec());
        assert_eq!(fixture.reader.get_ref(&fixture.key).err(), Some(Reason::NoPin));
        assert!(fixture.copy() == value);
    }
}

#[test]
fn an_object_that_lacks_a_chunk_is_left_to_the_server() {
    let mut fixture = Fixture::new();
    let run = fixture.write(1, BYTES);
    delete(&mut fixture.store, &chunk_keys(&fixture.key, run).nth(2).unwrap());
    assert_eq!(fixture.reader.get_ref(&fixture.key).err(), Some(Reason::Dirty));
    assert_eq!(fixture.reader.get(&fixture.key, &mut Vec::new()), Answer::Ask(Reason::Dirty));
}

#[test]
fn references_to_a_large_object_share_one_pin() {
    let mut fixture = Fixture::new();
    assert!(set(&mut fixture.store, &fixture.key, 1, &pattern(1, 4096)));
    let mut held: Vec<Ref> = (0..20_000).map(|_| fixture.hold()).collect();
    held.extend((0..20_000).map(|_| fixture.hold().again().unwrap()));
    fixture.write(2, BYTES);
    held.extend((0..20_000).map(|_| fixture.hold()));
    assert_eq!(held[40_000].as_ptr(), held[59_999].as_ptr(), "and one mapping");
    let last = [held.swap_remove(50_000), held.swap_remove(100)];
    drop(held);
    delete(&mut fixture.store, &fixture.key);
    fixture.overwrite_free_space();
    assert!(last.iter().all(is_intact));
    drop(last);
    assert_eq!(fixture.in_limbo(), 0);
}

#[test]
fn collected_chunks_stay_while_their_head_is_pinned_also_after_restarts() {
    for restarts in 0..3 {
        let mut fixture = Fixture::new();
        let run = fixture.write(1, BYTES);
        let held = fixture.hold();
        fixture.write(2, BYTES);
        fixture.collect(run);
        for _ in 0..restarts {
            fixture = fixture.reopen(CAPACITY);
        }
        fixture.overwrite_free_space();
        assert!(is_intact(&held) && is_intact(&fixture.hold()));
        assert_eq!(fixture.in_limbo(), 7, "the head and six chunks");
        drop(held);
        assert_eq!(fixture.in_limbo(), 0);
    }
}

/// A chunk may take the place of a freed one with the same key, and begin behind that one's header or end just before it.
#[test]
fn a_restart_does_not_take_a_freed_chunk_for_a_mapped_one() {
    const BYTES: usize = 5 * 4096 - 1000;
    let mut fixture = Fixture::new();
    let key = fixture.key.clone();
    let value = pattern(1, BYTES);
    let run = Run::new(1.into(), BYTES as u64, CHUNK as u32);
    for (filler_kib, is_freed_lower) in (17..=28).flat_map(|kib| [(kib, false), (kib, true)]) {
        // Large blocks come from the top of the area, so the filler shifts the next chunk down. It writes only its own header.
        let place_filler =
            |store: &mut MappedStore| store.place(&Key::new("filler"), Encoding::Raw, (filler_kib << 10) - 64).unwrap();
        let filler = is_freed_lower.then(|| place_filler(&mut fixture.store));
        set_chunks(&mut fixture.store, &key, 1, &value, CHUNK);
        fixture.collect(run);
        filler.into_iter().for_each(|filler| fixture.store.discard(filler));
        let filler = (!is_freed_lower).then(|| place_filler(&mut fixture.store));
        fixture.write(1, BYTES);
        filler.into_iter().for_each(|filler| fixture.store.discard(filler));
        let held = fixture.hold();
        delete(&mut fixture.store, &key);
        fixture.collect(run);
        fixture = fixture.reopen(CAPACITY);
        fixture.overwrite_free_space();
        assert!(is_intact(&held), "{filler_kib} {is_freed_lower}");
        drop(held);
        assert_eq!(fixture.in_limbo(), 0);
    }
}

#[test]
fn defragmentation_keeps_chunks_aligned_and_leaves_mapped_ones() {
    let mut fixture = Fixture::new();
    let mut objects = Vec::new();
    let mut gaps = Vec::new();
    for number in 0..28 {
        fixture.key = Key::new(format!("object-{number}"));
        fixture.write(number + 1, 2 * CHUNK);
        objects.push(fixture.key.clone());
        gaps.push(Key::new(format!("gap-{number}")));
        assert!(set(&mut fixture.store, &gaps[number as usize], 1, &vec![1; 150_000]));
    }
    gaps.iter().for_each(|gap| delete(&mut fixture.store, gap));
    let pin = |key: &Key| fixture.reader.get_ref(key).unwrap().unwrap();
    let mut held: Vec<Ref> = objects.iter().map(pin).collect();
    let large = vec![2; 1 << 20];
    assert!(!set(&mut fixture.store, &Key::new("large"), 1, &large));
    assert_eq!(fixture.store.moved_bytes(), 0);
    held.truncate(3);
    assert!(set(&mut fixture.store, &Key::new("large"), 1, &large) && fixture.store.moved_bytes() > 0);
    held.extend(objects.iter().map(pin));
    assert!(held.iter().all(is_intact));
}

#[test]
fn a_resize_keeps_chunks_aligned() {
    let mut fixture = Fixture::new();
    fixture.write(1, BYTES);
    for capacity_bytes in [3 * CAPACITY, 1 << 20] {
        let held = fixture.hold();
        fixture = fixture.reopen(capacity_bytes);
        fixture.overwrite_free_space();
        assert!(is_intact(&held) && is_intact(&fixture.hold()));
    }
}

#[test]
fn readers_never_see_a_mixture_while_chunks_are_collected_at_once() {
    let mut fixture = Fixture::new();
    let mut run = fixture.write(1, BYTES);
    let reader = Reader::open(fixture.store.path()).unwrap();
    let key = fixture.key.clone();
    let is_over = AtomicBool::new(false);
    let reads = AtomicU64::new(0);
    thread::scope(|scope| {
        let reading = scope.spawn(|| {
            let mut copy = Vec::new();
            while !is_over.load(Relaxed) {
                if let Answer::Found { version, .. } = reader.get(&key, &mut copy) {
                    assert!(copy == pattern(version.0, BYTES));
                }
                if let Ok(Some(held)) = reader.get_ref(&key) {
                    thread::yield_now();
                    assert!(is_intact(&held));
                    reads.fetch_add(1, Relaxed);
                }
            }
        });
        let mut version = 1;
        while (version < 300 || reads.load(Relaxed) < 100) && !reading.is_finished() {
            version += 1;
            let old = std::mem::replace(&mut run, fixture.write(version, BYTES));
            fixture.collect(old);
        }
        is_over.store(true, Relaxed);
    });
}
