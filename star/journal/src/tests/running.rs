//! Tests that a running journal detects damaged and deleted files and repairs them, and of suspending and requesting snapshots.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rustix::io::Errno;
use star_core::{
    Key, StarId, Version,
    store::{Object, StoredEncoding, ValueFault},
};

use super::{
    DIRECTORY, TIMEOUT,
    damage::{batch, start, write},
    open, options, path,
    server::{Machine, Server},
    sim_fs::{Crash, SimFs},
    summary, wait_until,
};
use crate::{
    Cursor, Event, IoPool, Job, Journal, JournalOptions, Piece, Stored, ValueRead, fs::FileSystem, has_files,
    put_aside, scrubber::check_files,
};

fn scrubbing(options: JournalOptions) -> JournalOptions {
    JournalOptions { scrub_interval: Duration::from_millis(1), scrub_bytes_per_second: 1 << 30, ..options }
}

/// Leaves both snapshots, a sealed `log-1` and a current `log-2`.
fn fill(server: &mut Server<'_>) {
    (0..2).for_each(|star| server.snapshot(StarId(star)).unwrap());
    server.write(5).unwrap();
}

#[test]
fn damaged_and_removed_files_are_replaced_through_snapshots() {
    let cases: [&dyn Fn(&SimFs); 10] = [
        &|fs| fs.flip(&path("log-1"), batch(1) + 50),
        &|fs| fs.flip(&path("log-1"), 4096 + 9),
        &|fs| fs.flip(&path("log-2"), batch(0) + 9),
        &|fs| fs.make_unreadable(&path("log-1"), 3),
        &|fs| fs.flip(&path("star-1"), 50),
        &|fs| fs.flip(&path("star-0"), 9_000),
        &|fs| fs.remove(&path("log-1")).unwrap(),
        &|fs| fs.remove(&path("log-2")).unwrap(),
        &|fs| fs.edit(&path("log-2"), |file| file.truncate(100)),
        &|fs| fs.remove(&path("star-0")).unwrap(),
    ];
    for (case, spoil) in cases.into_iter().enumerate() {
        let fs = SimFs::new();
        let mut machine = Machine::new(fs.clone());
        let mut server =
            machine.start_with(scrubbing(JournalOptions { slack_bytes: 1 << 20, ..options() }), None).unwrap();
        fill(&mut server);
        let passes = server.engine.usage().scrub_passes;
        wait_until(|| server.engine.usage().scrub_passes > passes + 1);
        assert_eq!(server.engine.usage().damaged_files, 0);
        spoil(&fs);
        check_files(&server.engine.shared);
        wait_until(|| server.engine.usage().damaged_files == 1);
        assert!(!server.take_wanted_snapshots().unwrap().is_empty());
        let usage = server.engine.usage();
        assert_eq!((usage.damaged_files, usage.repairs), (0, 1), "case {case}");
        server.stop();
        machine.promise.check(&fs.crash(Crash::Nothing)).unwrap();
    }
}

#[test]
fn the_scrubber_blames_no_file_while_the_disk_refuses_to_open_files() {
    for (refused, is_unreadable) in [("log-1", false), ("lock", true)] {
        let fs = SimFs::new();
        let engine =
            Journal::open_on(Arc::new(fs.clone()), scrubbing(options())).unwrap().start(1, Vec::new(), |_| {}).unwrap();
        write(&engine, "a");
        fs.state().refused = Some((refused, Errno::IO));
        if is_unreadable {
            fs.make_unreadable(&path("log-1"), 2);
        }
        // Only the scrubber makes calls now, and a pass takes fewer than ten.
        let calls = fs.state().calls;
        wait_until(|| fs.state().calls > calls + 50);
        assert_eq!(engine.usage().damaged_files, 0);
    }
}

#[test]
fn a_suspended_star_keeps_its_files_and_holds_up_nothing_else() {
    let fs = SimFs::new();
    let mut machine = Machine::new(fs.clone());
    let mut server = machine.start(None).unwrap();
    fill(&mut server);
    server.stop();
    let mut server = machine.start(None).unwrap();
    server.engine.suspend_snapshots(StarId(0));
    let mut held = fs.files(DIRECTORY);
    held.retain(|name, _| ["log-1", "star-0"].contains(&name.as_str()) || name.starts_with("values-"));
    for _ in 0..3 {
        server.write(12).unwrap();
        assert!(server.take_wanted_snapshots().unwrap().iter().all(|star| *star == 1));
        assert_eq!(server.engine.shared.sealed_backlog(), 0, "nothing slows writes");
    }
    assert!(held.iter().all(|(name, bytes)| fs.read(&path(name)).as_ref() == Some(bytes)));

    // Neither a snapshot that began before the request counts, nor one that fails.
    server.engine.begin_snapshot(StarId(0), Vec::new(), 1);
    server.engine.add_to_snapshot(Piece::Abandoned);
    server.engine.request_snapshot(StarId(0));
    fs.state().refused = Some(("star-0.new", Errno::ACCESS));
    server.snapshot(StarId(0)).unwrap();
    assert!(!server.engine.has_requested_snapshot(StarId(0)));
    fs.state().refused = None;
    wait_until(|| server.engine.wants_snapshot(0, &BTreeSet::new()) == Some(StarId(0)));
    server.snapshot(StarId(0)).unwrap();
    assert!(server.engine.has_requested_snapshot(StarId(0)));
    assert!(held.iter().all(|(name, bytes)| fs.read(&path(name)).as_ref() != Some(bytes)));
}

#[test]
fn a_snapshot_that_began_before_a_request_does_not_meet_it() {
    let engine = start(&SimFs::new());
    engine.begin_snapshot(StarId(0), Vec::new(), 1);
    write(&engine, "a");
    engine.request_snapshot(StarId(0));
    engine.add_to_snapshot(Piece::End(BTreeSet::new(), None));
    wait_until(|| !engine.shared.is_taking_snapshot());
    assert!(engine.usage().snapshot_bytes > 0 && !engine.has_requested_snapshot(StarId(0)));
}

#[test]
fn a_damaged_log_file_is_removed_after_snapshots_and_never_reused() {
    let fs = SimFs::new();
    write(&start(&fs), "abB");
    fs.flip(&path("log-1"), batch(1));
    let engine = start(&fs);
    assert_eq!(engine.wants_snapshot(0, &BTreeSet::new()), Some(StarId(0)));
    engine.begin_snapshot(StarId(0), Vec::new(), 1);
    engine.checkpoint(1, b"C");
    write(&engine, "c");
    engine.add_to_snapshot(Piece::End(BTreeSet::new(), None));
    drop(engine);
    assert_eq!(fs.files(DIRECTORY).keys().collect::<Vec<_>>(), ["checkpoint", "lock", "log-2", "star-0"]);
    assert_eq!((summary(&open(&fs).unwrap()).as_str(), open(&fs).unwrap().damage()), ("_c", &[][..]));
}

/// Writes a value into a file of its own, and returns a request for it.
fn store(pool: &IoPool, file: u32) -> impl Fn() -> ValueRead + use<> {
    let object = Object { value: &[7; 2_000], encoding: StoredEncoding::Raw, version: Version(1) };
    let stored = Stored { spot: Cursor::after(file - 1).take(2_003), value_bytes: 2_000, digest: object.digest() };
    pool.submit(Job::Write(stored.spot, [b"key", object.value].concat()));
    assert!(pool.files().wait_for(stored.spot, TIMEOUT));
    move || ValueRead::new(Key::new("key"), Version(1), StoredEncoding::Raw, stored)
}

fn next(take: impl Fn() -> Vec<ValueRead>) -> ValueRead {
    let mut results = Vec::new();
    wait_until(|| {
        results = take();
        !results.is_empty()
    });
    results.remove(0)
}

#[test]
fn checks_and_reads_report_damaged_values_and_the_server_continues() {
    let fs = SimFs::new();
    let engine = start(&fs);
    let pool = engine.io_pool();
    let value = store(&pool, 1);
    pool.verify(value());
    assert_eq!(next(|| pool.take_verified()).value, Ok(Vec::new()));
    fs.flip(&path("values-1"), 1_000);
    pool.verify(value());
    assert_eq!(next(|| pool.take_verified()).value, Err(ValueFault::Damaged));
    pool.fetch(value());
    assert_eq!(next(|| pool.take_fetched()).value, Err(ValueFault::Damaged));
    write(&engine, "a");
}

#[test]
fn few_value_files_stay_open_and_those_are_saved_after_a_removal() {
    let fs = SimFs::new();
    let engine = start(&fs);
    let pool = engine.io_pool();
    let others = fs.state().open_files;
    let values: Vec<_> = (1..=40).map(|file| store(&pool, file)).collect();
    for value in &values {
        pool.fetch(value());
        assert_eq!(next(|| pool.take_fetched()).value, Ok(vec![7; 2_000]));
    }
    assert!(fs.state().open_files <= others + 13);
    let bytes = fs.read(&path("values-40"));
    ["values-1", "values-40"].into_iter().for_each(|name| fs.remove(&path(name)).unwrap());
    check_files(&engine.shared);
    assert_eq!((pool.files().take_lost(), fs.read(&path("values-40"))), (vec![1], bytes));
}

#[test]
fn on_real_files_a_removed_log_is_saved_and_a_removed_directory_ends_the_server() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("a");
    let events = Arc::new(Mutex::new(Vec::new()));
    let options = scrubbing(JournalOptions::new(directory.clone()));
    let start = || {
        let events = Arc::clone(&events);
        Journal::open(options.clone()).unwrap().start(1, Vec::new(), move |event| events.lock().push(event)).unwrap()
    };
    assert!(!has_files(&directory));
    let engine = start();
    write(&engine, "a");
    let passes = engine.usage().scrub_passes;
    wait_until(|| engine.usage().scrub_passes > passes + 1);
    assert_eq!(engine.usage().damaged_files, 0);
    std::fs::remove_file(directory.join("log-1")).unwrap();
    write(&engine, "bc");
    drop(engine);
    assert_eq!(summary(&Journal::open(options.clone()).unwrap()), "abc");
    assert!(has_files(&directory));

    let engine = start();
    let aside = put_aside(&directory).unwrap();
    wait_until(|| events.lock().iter().any(|event| matches!(event, Event::Failed(why) if why.contains("directory"))));
    engine.write(1, &mut b"d".to_vec(), 1);
    assert!(!engine.wait_for(1, TIMEOUT));
    drop(engine);
    assert_eq!(summary(&Journal::open_to_read(&aside, &[]).unwrap().0), "abc");
}
