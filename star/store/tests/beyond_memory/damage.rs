//! Tests of values whose copy on disk is corrupt, missing or inaccessible: reads, restarts, compaction and the scrubber detect that, only
//! their own keys fail, and they can be repaired.

use std::{
    fs,
    os::unix::fs::{FileExt, symlink},
    path::PathBuf,
};

use star_core::{
    Key, StarId, Version,
    store::{JournalUsage, Object, StoredEncoding, Summary, ValueFault, prelude::*},
};
use star_journal::Journal;

use crate::{
    beyond_memory::server::{Server, Settings, Stopped, VALUE_BYTES, value},
    common::STARS,
};

const OBJECTS: usize = 800;

/// A server with twice as many objects as fit its memory, all of them in snapshots.
pub(super) fn filled() -> Server {
    filled_with(Settings::default())
}

fn filled_with(settings: Settings) -> Server {
    let mut server = Stopped::new(settings).start();
    server.fill(OBJECTS, 1);
    snapshot_all(&mut server);
    server
}

pub(super) fn snapshot_all(server: &mut Server) {
    (0..STARS).for_each(|star| server.store.request_snapshot(StarId(star)));
    server.idle_until("snapshots", |server| (0..STARS).all(|star| server.store.has_requested_snapshot(StarId(star))));
}

pub(super) fn usage(server: &Server) -> JournalUsage {
    server.store.journal_usage().expect("a journal")
}

/// The value files that have the first version of a key, each with the value's offset.
fn copies(server: &Server, key: &str) -> Vec<(PathBuf, usize)> {
    let start = format!("{key}<{key} 1>");
    let find = |path: PathBuf| {
        let at = String::from_utf8_lossy(&fs::read(&path).ok()?).find(&start)?;
        Some((path, at + key.len()))
    };
    server.state.files("values-").into_iter().filter_map(find).collect()
}

/// Changes one byte in the only disk copy of a key's value, and returns its file.
pub(super) fn corrupt(server: &Server, key: &str) -> PathBuf {
    let [(path, at)] = copies(server, key).try_into().expect("one copy");
    fs::OpenOptions::new().write(true).open(&path).unwrap().write_all_at(b"!", at as u64 + 100).unwrap();
    path
}

pub(super) fn repair(server: &mut Server, key: &Key) -> bool {
    server.store.repair_value(key, Version(1), &value(key.as_str(), 1, VALUE_BYTES))
}

/// Waits until a key's star has a new snapshot, without requesting one.
fn await_snapshot(server: &mut Server, key: &Key, before: &[u8]) {
    server.idle_until("a new snapshot", |server| snapshot_of(server, key) != before);
}

fn snapshot_of(server: &Server, key: &Key) -> Vec<u8> {
    fs::read(server.state.journal_path().join(format!("star-{}", key.star(STARS).0))).expect("a snapshot")
}

#[test]
fn a_damaged_value_is_marked_and_its_repair_survives_a_restart() {
    let mut server = filled();
    let key = Key::new("key-3");
    corrupt(&server, "key-3");
    assert_eq!(server.try_read("key-3"), Err(ValueFault::Damaged));
    assert!(server.read("key-4"), "its neighbour is read from the same file");
    assert_eq!(server.store.damaged_keys(None, 9), std::slice::from_ref(&key));
    assert_eq!(server.store.damaged_keys(Some(&key), 9), []);
    assert_eq!(
        (server.store.header_of(&key).map(|header| header.encoding), usage(&server).damaged_values),
        (Some(StoredEncoding::Raw), 1)
    );
    snapshot_all(&mut server);

    let before = snapshot_of(&server, &key);
    assert!(!server.store.repair_value(&key, Version(2), &value("key-3", 1, VALUE_BYTES)));
    assert!(!server.store.repair_value(&key, Version(1), &value("key-3", 2, VALUE_BYTES)));
    assert!(repair(&mut server, &key));
    assert!(server.store.take_fetched().contains(&key));
    assert_eq!((usage(&server).damaged_values, usage(&server).repairs), (0, 1));
    assert_eq!(usage(&server).damaged_files, 1, "a restart would lose the repair");
    server.idle_until("the repair is durable", |server| usage(server).damaged_files == 0);
    assert_ne!(snapshot_of(&server, &key), before);
    server.stop().start().read_all();
}

#[test]
fn a_write_or_a_delete_ends_the_mark() {
    let mut server = filled();
    for key in ["key-3", "key-4"] {
        corrupt(&server, key);
        assert_eq!(server.try_read(key), Err(ValueFault::Damaged));
    }
    server.set("key-3", 2);
    server.delete("key-4");
    assert_eq!(server.store.damaged_keys(None, 9), []);
    server.read_all();
}

#[test]
fn the_journal_is_intact_once_the_values_of_a_missing_file_are_replaced() {
    let replacements: [fn(&mut Server, &str); 2] = [|server, key| server.set(key, 2), |server, key| server.delete(key)];
    for replace in replacements {
        let stopped = filled().stop();
        fs::remove_file(&stopped.files("values-")[0]).unwrap();
        let mut server = stopped.start();
        snapshot_all(&mut server);
        server.idle_until("no snapshot is due", |server| usage(server).damaged_files == 0);
        let damaged = server.store.damaged_keys(None, usize::MAX);
        let (last, others) = damaged.split_last().expect("damaged values");
        others.iter().for_each(|key| replace(&mut server, key.as_str()));
        snapshot_all(&mut server);
        replace(&mut server, last.as_str());
        server
            .idle_until("no damage is left", |server| usage(server).damaged_values + usage(server).damaged_files == 0);
        let stopped = server.stop();
        let (_, damage) = Journal::open_to_read(&stopped.journal_path(), &[]).unwrap();
        assert!(damage.is_empty(), "{damage:?}");
    }
}

#[test]
fn values_of_missing_and_short_files_are_marked_at_the_start() {
    let stopped = filled().stop();
    let files = stopped.files("values-");
    let lost_bytes = [&files[0], files.last().unwrap()].map(|path| fs::metadata(path).unwrap().len());
    fs::OpenOptions::new().write(true).open(&files[0]).unwrap().set_len(lost_bytes[0] / 2).unwrap();
    fs::remove_file(files.last().unwrap()).unwrap();
    let mut server = stopped.start();
    let damaged = server.store.damaged_keys(None, usize::MAX);
    let expected = (lost_bytes[0] / 2 + lost_bytes[1]) as usize / VALUE_BYTES;
    assert!(damaged.len().abs_diff(expected) <= 1, "{} of {expected}", damaged.len());
    snapshot_all(&mut server);
    assert!(damaged.iter().all(|key| repair(&mut server, key)));
    assert!(!files.last().unwrap().exists(), "the number of a missing file is not used again");
    snapshot_all(&mut server);
    server.stop().start().read_all();
}

#[test]
fn a_file_that_cannot_be_opened_is_no_damage_and_survives_compaction() {
    let mut server = filled().stop().start();
    let [(path, _)] = copies(&server, "key-3").try_into().unwrap();
    let aside = server.state.directory.path().join("aside");
    // Permissions would not stop root.
    fs::rename(&path, &aside).unwrap();
    symlink(&path, &path).unwrap();
    let Err(ValueFault::Inaccessible(cause)) = server.try_read("key-3") else { panic!("no fault") };
    assert!(cause.contains(path.to_str().unwrap()), "{cause}");
    delete_most(&mut server);
    assert_eq!(usage(&server).damaged_values, 0);
    fs::remove_file(&path).expect("compaction has left it");
    fs::rename(&aside, &path).unwrap();
    server.idle_until("the file is tried again", |server| server.try_read("key-3").is_ok());
    server.stop().start().read_all();
}

/// Deletes nine of ten objects, and waits until compaction has returned most of their space.
fn delete_most(server: &mut Server) {
    let before = usage(server).value_bytes;
    (0..OBJECTS).filter(|number| number % 10 != 3).for_each(|number| server.delete(&format!("key-{number}")));
    server.idle_until("compaction", |server| usage(server).value_bytes < before / 2);
}

#[test]
fn compaction_finds_damage_and_keeps_its_file() {
    let mut server = filled();
    let key = Key::new("key-3");
    let path = corrupt(&server, "key-3");
    // Its file is the emptiest, so compaction selects it. Which keys share that file depends on when snapshots ran.
    let contents = String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned();
    let kept = (13..OBJECTS).step_by(10).map(|number| format!("key-{number}"));
    kept.filter(|other| contents.contains(&format!("{other}<"))).for_each(|other| server.delete(&other));
    delete_most(&mut server);
    // Files without live values may be removed before the round has read this key.
    server.idle_until("compaction reads the value", |server| server.store.value_fault(&key).is_some());
    assert_eq!(server.store.value_fault(&key), Some(ValueFault::Damaged));
    assert_eq!(copies(&server, "key-3").len(), 1, "damage is not copied");
    assert!(path.exists());
    assert!(repair(&mut server, &key));
    server.idle_until("its file is removed", |_| !path.exists());
    server.stop().start().read_all();
}

#[test]
fn the_scrubber_marks_evicted_values_and_repairs_those_in_memory() {
    let mut server = filled_with(Settings { scrub_rate: 1 << 30, ..Settings::default() });
    let evicted = Key::new("key-3");
    let resident = Key::new("key-799");
    let before = snapshot_of(&server, &resident);
    corrupt(&server, "key-3");
    corrupt(&server, "key-799");
    let passes = usage(&server).scrub_passes;
    server.idle_until("a whole pass", |server| usage(server).scrub_passes >= passes + 2);
    assert_eq!(server.store.damaged_keys(None, 9), std::slice::from_ref(&evicted));
    assert_eq!(usage(&server).repairs, 1);
    await_snapshot(&mut server, &resident, &before);
    assert!(server.stop().start().read("key-799"), "it comes from its new place on disk");
}

#[test]
fn the_scrubber_continues_its_pass_after_a_restart() {
    let mut stopped = filled().stop();
    let position = stopped.journal_path().join("scrub");
    // At this rate a pass takes 13 minutes.
    stopped.settings.scrub_rate = VALUE_BYTES as u64;
    let mut positions = Vec::new();
    while positions.len() < 3 {
        let mut server = stopped.start();
        let began = std::time::Instant::now();
        server.idle_until("a check", |_| began.elapsed().as_millis() > 400);
        stopped = server.stop();
        let key = fs::read_to_string(&position).ok().map(|text| (Key::new(text.as_str()).star(STARS), text));
        positions.extend(key);
    }
    assert!(positions.is_sorted() && positions[0] < positions[2], "{positions:?}");

    stopped.settings.scrub_rate = 1 << 30;
    fs::write(&position, [0xff; 100]).unwrap();
    let mut server = stopped.start();
    corrupt(&server, "key-3");
    server.idle_until("the damage is found despite a damaged position", |server| usage(server).scrub_passes >= 2);
    assert_eq!(usage(&server).damaged_values + usage(&server).repairs, 1);
}

#[test]
fn garbage_that_a_busy_server_tolerates_is_collected_when_it_is_idle() {
    let mut server = filled();
    (0..OBJECTS).step_by(5).for_each(|number| server.delete(&format!("key-{number}")));
    server.end_turn();
    snapshot_all(&mut server);
    let live_bytes = (OBJECTS * 4 / 5 * VALUE_BYTES) as u64;
    assert!(usage(&server).value_bytes > live_bytes * 12 / 10);
    let mut stopped = server.stop();
    stopped.settings.idle_after = std::time::Duration::from_millis(300);
    let mut server = stopped.start();
    server.idle_until("compaction", |server| usage(server).value_bytes < live_bytes * 112 / 100);
    server.read_all();
}

#[test]
fn values_in_memory_are_written_again_when_their_file_is_truncated() {
    let mut server = filled();
    let [(path, _)] = copies(&server, "key-799").try_into().unwrap();
    let before = snapshot_of(&server, &Key::new("key-799"));
    fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(0).unwrap();
    await_snapshot(&mut server, &Key::new("key-799"), &before);
    assert!(server.stop().start().read("key-799"));
}

#[test]
fn an_object_without_bytes_is_kept_until_its_repair() {
    let mut server = filled();
    let summary = |key: &str| {
        let object = Object { value: &value(key, 7, VALUE_BYTES), encoding: StoredEncoding::Raw, version: Version(7) };
        Summary { version: Version(7), value_bytes: VALUE_BYTES, digest: object.digest() }
    };
    let names = ["key-3", "key-799", "new"];
    for name in names {
        server.store.publish_damaged(&Key::new(name), StoredEncoding::Raw, summary(name), &[]).unwrap();
        server.state.known.insert(name.to_owned(), (7, VALUE_BYTES));
    }
    let sound = Key::new("key-5");
    server.store.publish_damaged(&sound, StoredEncoding::Raw, server.store.summary(&sound).unwrap(), &[]).unwrap();
    assert_eq!(server.store.usage().objects, OBJECTS as u64 + 1);
    snapshot_all(&mut server);
    let mut server = server.stop().start();
    assert_eq!(server.store.damaged_keys(None, 9), names.map(Key::new));
    for name in names {
        assert_eq!(server.store.summary(&Key::new(name)), Some(summary(name)));
        assert!(server.store.repair_value(&Key::new(name), Version(7), &value(name, 7, VALUE_BYTES)));
    }
    server.read_all();
}

#[test]
fn a_value_that_arrives_as_damaged_is_found_in_the_files_of_a_lost_snapshot() {
    let mut server = filled();
    let key = Key::new("key-3");
    let summary = server.store.summary(&key).unwrap();
    // A replay without the snapshot leaves the store like this: the bytes are in a file, and no object references them.
    server.store.suspend_snapshots(key.star(STARS));
    server.store.remove(&key, false);
    server.store.publish_damaged(&key, StoredEncoding::Raw, summary, &[]).unwrap();
    assert_eq!(server.store.value_fault(&key), Some(ValueFault::Damaged));
    assert!(server.store.is_searching_for(&key));
    server.idle_until("the search ends", |server| server.store.value_fault(&key).is_none());
    assert!(!server.store.is_searching_for(&key));
    snapshot_all(&mut server);
    server.stop().start().read_all();
}

#[test]
fn a_repair_does_not_end_the_suspension_of_its_star() {
    let mut server = filled_with(Settings { scrub_rate: 1 << 30, ..Settings::default() });
    let key = Key::new("key-3");
    let before = snapshot_of(&server, &key);
    server.store.suspend_snapshots(key.star(STARS));
    corrupt(&server, "key-3");
    assert_eq!(server.try_read("key-3"), Err(ValueFault::Damaged));
    assert!(repair(&mut server, &key));
    let passes = usage(&server).scrub_passes;
    server.idle_until("time passes", |server| usage(server).scrub_passes >= passes + 2);
    assert!(snapshot_of(&server, &key) == before);
    snapshot_all(&mut server);
    assert!(snapshot_of(&server, &key) != before);
}
