//! Tests that a store of automatic size returns its free memory, and that readers stay safe.
#![allow(clippy::disallowed_methods, reason = "waits for another thread and process")]

use std::{
    io::{BufRead, BufReader, Read},
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use star_core::{Key, Time, store::prelude::*};
use star_objstore::{Answer, MappedStore, Reader};

use crate::common::{allow, delete, options, pattern, set};

const MIB: u64 = 1 << 20;

/// A store with a clock that the test advances.
struct Server {
    store: MappedStore,
    now: Time,
}

fn key(number: u64) -> Key {
    Key::new(format!("key-{number}"))
}

fn value(number: u64) -> Vec<u8> {
    vec![number as u8 + 1; MIB as usize]
}

impl Server {
    fn new(path: &Path) -> Self {
        let mut store = MappedStore::create(&options(path, 0)).unwrap();
        allow(&mut store);
        Self { store, now: Time::ZERO }
    }

    fn fill(&mut self, count: u64) {
        assert!((0..count).all(|number| set(&mut self.store, &key(number), 1, &value(number))));
    }

    fn delete(&mut self, numbers: impl Iterator<Item = u64>) {
        numbers.for_each(|number| delete(&mut self.store, &key(number)));
    }

    fn pass_second(&mut self) {
        self.now = self.now + Duration::from_secs(1);
        self.store.reserve_ahead(self.now);
        thread::sleep(Duration::from_millis(2));
    }

    fn shrink_to(&mut self, bytes: u64) {
        let began = Instant::now();
        while self.store.reserved_bytes() > bytes {
            assert!(began.elapsed() < Duration::from_mins(1), "{} bytes stay", self.store.reserved_bytes());
            self.pass_second();
        }
    }
}

#[test]
fn memory_returns_around_the_objects_that_stay_or_are_pinned_and_stays_free_after_a_restart() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = directory.path().join("store");
    let mut server = Server::new(&path);
    server.fill(200);
    let reader = Reader::open(&path).unwrap();
    let pinned = reader.get_ref(&key(120)).unwrap().unwrap();
    server.delete((0..200).filter(|number| number % 50 != 49));
    (0..9).for_each(|_| server.pass_second());
    assert!(server.store.reserved_bytes() > 200 * MIB, "readers get their grace period");
    server.shrink_to(28 * MIB);
    assert!(*pinned == *value(120));

    drop((pinned, server));
    let (store, recovered) = MappedStore::open(&options(&path, 0)).unwrap();
    let mut server = Server { store, now: Time::ZERO };
    assert!((recovered.objects, recovered.torn) == (4, 0) && server.store.reserved_bytes() < 32 * MIB);
    allow(&mut server.store);
    assert!(*reader.get_ref(&key(199)).unwrap().unwrap() == *value(199));
    server.fill(200);
    assert!(server.store.reserved_bytes() < 220 * MIB, "{}", server.store.reserved_bytes());
}

#[test]
fn steady_overwrites_keep_their_memory_and_a_reader_sees_only_whole_values() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = directory.path().join("store");
    let mut server = Server::new(&path);
    let values = [pattern(1, 24 << 20), pattern(2, 24 << 20)];
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let reader = Reader::open(&path).unwrap();
            let mut buffer = Vec::new();
            while !is_over.load(Relaxed) {
                if let Answer::Found { version, .. } = reader.get(&key(0), &mut buffer) {
                    assert!(buffer == values[version.0 as usize % 2]);
                }
            }
        });
        let mut sizes = Vec::new();
        for version in 1..=40 {
            assert!(set(&mut server.store, &key(0), version, &values[version as usize % 2]));
            server.pass_second();
            sizes.push(server.store.reserved_bytes());
        }
        server.delete(0..1);
        server.shrink_to(20 * MIB);
        is_over.store(true, Relaxed);
        assert!(sizes[3..].iter().all(|bytes| (48 * MIB..72 * MIB).contains(bytes)), "{sizes:?}");
    });
}

/// Child process: maps the store, and waits for the end of its input.
#[test]
#[ignore = "child process"]
fn idle_reader() {
    let _reader = Reader::open(Path::new(&std::env::var_os("STAR_TEST_STORE").expect("the parent sets it"))).unwrap();
    println!("mapped");
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

/// It may have stopped in the middle of a copy, and would die of SIGBUS in a hole of a full file system.
#[test]
fn no_memory_is_released_while_a_reader_is_stopped() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = directory.path().join("store");
    let mut server = Server::new(&path);
    server.fill(100);
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--nocapture", "--exact", "release::idle_reader"]).env("STAR_TEST_STORE", &path);
    let mut reader = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(reader.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().ends_with("mapped")));
    let pid = Pid::from_child(&reader);
    kill_process(pid, Signal::STOP).unwrap();
    waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();

    server.delete(0..100);
    (0..300).for_each(|_| server.pass_second());
    let while_stopped = server.store.reserved_bytes();
    kill_process(pid, Signal::CONT).unwrap();
    assert!(while_stopped > 100 * MIB);
    server.shrink_to(20 * MIB);
    assert!(reader.wait().unwrap().success());
}
