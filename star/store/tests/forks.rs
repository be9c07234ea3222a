//! Tests that pinned objects (those that a reader is using in shared memory) stay valid in parent and child after a fork, and that each
//! process releases its own pins. Also tests that writes to a copy-on-write mapping do not change the store.
#![allow(unsafe_code, reason = "fork has no safe wrapper")]

mod common;
#[path = "forks/limits.rs"]
mod limits;

use std::{
    fs::{self, File},
    io::{Read, Write},
    iter,
    os::{
        fd::{AsRawFd, RawFd},
        unix::{fs::MetadataExt, net::UnixStream},
    },
    path::{Path, PathBuf},
    process::Command,
    ptr,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use common::{allow, chunk_keys, delete, options, pattern, set, set_chunks, set_head, value};
use rustix::process::{Pid, Resource, Rlimit, Signal, WaitOptions, getrlimit, kill_process, setrlimit, waitpid};
use star_core::Key;
use star_objstore::{Draft, MappedStore, Reader, Ref, let_go};
use star_test_support::{time_limit, wait_until};

const BYTES: usize = 40_000;

/// A process that was forked from this one, and does one step for each byte that it is sent.
struct Child {
    pid: Pid,
    steps: UnixStream,
}

impl Child {
    fn fork(mut steps: Vec<Box<dyn FnOnce() -> bool + '_>>) -> Self {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        // SAFETY: the child is the only thread of its process; it runs the steps, and ends without any destructor.
        match unsafe { libc::fork() } {
            0 => {
                for step in steps.drain(..) {
                    theirs.read_exact(&mut [0]).unwrap();
                    let has_passed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(step)).unwrap_or(false);
                    theirs.write_all(&[u8::from(has_passed)]).unwrap();
                }
                loop {
                    std::thread::park();
                }
            }
            pid => {
                std::mem::forget(steps);
                Self { pid: Pid::from_raw(pid).expect("a fork"), steps: ours }
            }
        }
    }

    /// Runs the child's next step, and returns whether its checks passed.
    fn step(&mut self) -> bool {
        let mut answer = [0];
        self.steps.write_all(&[0]).unwrap();
        self.steps.read_exact(&mut answer).unwrap();
        answer == [1]
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        kill_process(self.pid, Signal::KILL).unwrap();
        waitpid(Some(self.pid), WaitOptions::empty()).unwrap();
    }
}

/// One test at a time: a child also inherits the pins of other tests.
static SERIAL: Mutex<()> = Mutex::new(());

struct Fixture {
    store: MappedStore,
    reader: Reader,
    key: Key,
    written: u64,
    _serial: MutexGuard<'static, ()>,
}

impl Fixture {
    fn new(path: &Path) -> Self {
        let serial = SERIAL.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let mut store = MappedStore::create(&options(path, 4 << 20)).unwrap();
        allow(&mut store);
        let reader = Reader::open(path).unwrap();
        let key = Key::new("key");
        let mut this = Self { store, reader, key, written: 0, _serial: serial };
        this.write();
        this
    }

    fn write(&mut self) {
        self.written += 1;
        assert!(set(&mut self.store, &self.key, self.written, &bytes(self.written)));
    }

    /// Overwrites the key with more bytes in total than the store's capacity, so that unpinned blocks are reused.
    fn churn(&mut self) {
        (0..200).for_each(|_| self.write());
    }

    fn hold(&self) -> Ref {
        self.reader.get_ref(&self.key).unwrap().unwrap()
    }

    fn pinned(&mut self) -> usize {
        self.store.release_pinned();
        self.store.pinned().objects as usize
    }
}

fn bytes(version: u64) -> Vec<u8> {
    let part = value("key", version);
    let mut all = part.repeat(BYTES.div_ceil(part.len().max(1)));
    all.truncate(BYTES);
    all
}

fn is_intact(object: &Ref) -> bool {
    **object == *bytes(object.version().0)
}

#[test]
fn parent_and_child_pin_independently() {
    let directory = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(&directory.path().join("store"));
    let kept = fixture.hold();
    let dropped = fixture.hold();
    fixture.write();
    let second = fixture.hold();
    let mut child = {
        let kept = &raw const kept;
        let dropped = &raw const dropped;
        let second = &raw const second;
        // SAFETY: in the child these are copies that nobody else uses or drops.
        let take = |object: *const Ref| unsafe { object.read() };
        Child::fork(vec![
            Box::new(move || {
                drop(take(kept));
                true
            }),
            Box::new(move || {
                let dropped = take(dropped);
                let second = take(second);
                let are_intact = is_intact(&dropped) && is_intact(&second);
                drop((dropped, second));
                let_go();
                are_intact
            }),
        ])
    };
    assert!(child.step());
    fixture.churn();
    assert!(is_intact(&kept) && is_intact(&second), "the parent still pins what the child dropped");
    drop((kept, dropped, second));
    fixture.churn();
    assert_eq!(fixture.pinned(), 2, "the child holds both objects");
    assert!(child.step(), "the child still pins what the parent dropped");
    assert_eq!(fixture.pinned(), 0, "the child is running, and pins nothing");
}

#[test]
fn a_child_keeps_an_inherited_object_in_chunks() {
    let directory = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(&directory.path().join("store"));
    let key = fixture.key.clone();
    let value = pattern(1, 200_000);
    let run = set_chunks(&mut fixture.store, &key, 1, &value, 64 << 10);
    set_head(&mut fixture.store, &key, 1, vec![run]);
    let held = fixture.hold();
    let object = &raw const held;
    let mut child = Child::fork(vec![Box::new(move || {
        // SAFETY: in the child this is a copy that nobody else uses or drops.
        let object = unsafe { object.read() };
        let draft = Draft::new(object.again().unwrap()).unwrap();
        let are_intact = *object == *value && *draft == *value;
        drop((object, draft));
        let_go();
        are_intact
    })]);
    drop(held);
    fixture.write();
    chunk_keys(&key, run).for_each(|chunk| delete(&mut fixture.store, &chunk));
    fixture.churn();
    assert_eq!(fixture.pinned(), 4, "the head and three mapped chunks");
    assert!(child.step());
    assert_eq!(fixture.pinned(), 0);
}

#[test]
fn killing_a_child_releases_its_pins() {
    let directory = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(&directory.path().join("store"));
    let held = fixture.hold();
    let first = Child::fork(Vec::new());
    let second = Child::fork(Vec::new());
    drop(held);
    fixture.write();
    assert_eq!(fixture.pinned(), 1);
    drop(first);
    assert_eq!(fixture.pinned(), 1, "the other child is still running");
    drop(second);
    assert_eq!(fixture.pinned(), 0);
}

#[test]
fn a_grandchild_inherits_inherited_pins() {
    let directory = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(&directory.path().join("store"));
    let held = fixture.hold();
    let object = &raw const held;
    let mut child = Child::fork(vec![Box::new(move || {
        // SAFETY: in each process this is a copy that nobody else uses or drops.
        let take = || unsafe { object.read() };
        let mut grandchild = Child::fork(vec![Box::new(move || is_intact(&take()))]);
        drop(take());
        let_go();
        grandchild.step()
    })]);
    drop(held);
    fixture.churn();
    assert!(child.step());
}

#[test]
fn a_reader_of_the_parent_pins_nothing_in_the_child() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let mut fixture = Fixture::new(&path);
    drop(fixture.hold());
    let reader = &raw const fixture.reader;
    let key = fixture.key.clone();
    let mut child = Child::fork(vec![Box::new(move || {
        // SAFETY: the parent's reader stays where it is.
        let refused = unsafe { &*reader }.get_ref(&key).is_err();
        let own = Reader::open(&path).unwrap().get_ref(&key).unwrap().unwrap();
        let is_own = is_intact(&own);
        std::mem::forget(own);
        refused && is_own
    })]);
    assert!(child.step());
    fixture.write();
    assert_eq!(fixture.pinned(), 1);
    drop(child);
    assert_eq!(fixture.pinned(), 0);
}

#[test]
fn writes_to_a_draft_do_not_change_the_store() {
    let directory = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(&directory.path().join("store"));
    let object = fixture.hold();
    let mut draft = Draft::new(fixture.hold()).unwrap();
    let place = object.place().unwrap();
    let mut read = vec![0; BYTES];
    std::os::unix::fs::FileExt::read_exact_at(&place.file, &mut read, place.offset).unwrap();
    assert_eq!((read, &*draft), (bytes(1), &*bytes(1)));
    draft[BYTES - 1] ^= 1;
    assert!(is_intact(&object) && draft[..BYTES - 1] == bytes(1)[..BYTES - 1]);
    drop(object);
    fixture.churn();
    assert_eq!(draft[..BYTES - 1], bytes(1)[..BYTES - 1], "its other pages are still the store's");
    assert_eq!(fixture.pinned(), 1);
    drop(draft);
    assert_eq!(fixture.pinned(), 0);
}
