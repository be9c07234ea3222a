//! Tests that objects stay pinned when descriptors are closed or run out, pin records run out, or another thread reads during a fork.

use super::*;

/// Takes an object of the parent in a child, where nothing else uses or drops that copy.
fn inherit(object: *const Ref) -> Ref {
    // SAFETY: see above.
    unsafe { object.read() }
}

/// Returns this process's descriptors of a file.
fn descriptors_of(path: &Path) -> Vec<RawFd> {
    let identity = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino())).ok();
    let links = fs::read_dir("/proc/self/fd").unwrap().map(|entry| entry.unwrap().path());
    let links = links.filter(|link| identity(link) == identity(path));
    links.map(|link| link.file_name().unwrap().to_str().unwrap().parse().unwrap()).collect()
}

/// Closes descriptors, and gives their numbers to another file.
fn reuse(descriptors: &[RawFd], other: &File) {
    for descriptor in descriptors {
        // SAFETY: this is what a program does that closes all its descriptors, and then opens files.
        assert_eq!(unsafe { libc::dup2(other.as_raw_fd(), *descriptor) }, *descriptor);
    }
}

/// Runs `work` while the process cannot open any file.
fn without_descriptors<T>(work: impl FnOnce() -> T) -> T {
    let limit = getrlimit(Resource::Nofile);
    let highest = UnixStream::pair().map(|(_, second)| second.as_raw_fd()).unwrap();
    // Enough for the sockets of one `Child`.
    setrlimit(Resource::Nofile, Rlimit { current: Some(highest as u64 + 1), ..limit }).unwrap();
    let result = work();
    setrlimit(Resource::Nofile, limit).unwrap();
    result
}

fn new_fixture() -> (Fixture, PathBuf, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    (Fixture::new(&path), path, directory)
}

/// Forks a child whose steps are to close its descriptors of the store, to check the object, and to drop it.
fn fork_daemon(object: *const Ref, path: &Path) -> Child {
    let limit = getrlimit(Resource::Nofile);
    Child::fork(vec![
        Box::new(move || {
            setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
            reuse(&descriptors_of(path), &File::open("/dev/null").unwrap());
            true
        }),
        Box::new(move || is_intact(&std::mem::ManuallyDrop::new(inherit(object)))),
        Box::new(move || {
            drop(inherit(object));
            let_go();
            true
        }),
    ])
}

/// Checks that a child of `fork_daemon` alone keeps the object, until it drops it.
fn assert_child_keeps(fixture: &mut Fixture, child: &mut Child) {
    assert!(child.step());
    fixture.churn();
    assert_eq!(fixture.pinned(), 1);
    assert!(child.step(), "the object is intact");
    assert!(child.step());
    wait_until("the pin ends", || fixture.pinned() == 0);
}

#[test]
fn a_child_that_closes_its_descriptors_keeps_its_objects() {
    let (mut fixture, path, _directory) = new_fixture();
    let held = fixture.hold();
    let mut child = fork_daemon(&raw const held, &path);
    drop(held);
    assert_child_keeps(&mut fixture, &mut child);
}

#[test]
fn a_parent_without_a_free_descriptor_lends_its_pins() {
    let (mut fixture, path, _directory) = new_fixture();
    let held = fixture.hold();
    let [mut first, mut second] = [(); 2].map(|()| without_descriptors(|| fork_daemon(&raw const held, &path)));
    assert!(first.step() && first.step() && first.step());
    drop(held);
    // A child that is forked after the drop does not prolong the loan.
    let _later = without_descriptors(|| Child::fork(Vec::new()));
    assert_child_keeps(&mut fixture, &mut second);
}

#[test]
fn a_parent_without_a_free_record_lends_its_pins() {
    let (mut fixture, path, _directory) = new_fixture();
    let held = fixture.hold();
    // Each of these takes a record.
    let others: Vec<_> = iter::repeat_with(|| Child::fork(Vec::new())).take(260).collect();
    let mut last = fork_daemon(&raw const held, &path);
    drop((others, held));
    assert_child_keeps(&mut fixture, &mut last);
}

#[test]
fn a_returned_loan_leaves_the_parents_own_pin() {
    let (mut fixture, _, _directory) = new_fixture();
    let held = fixture.hold();
    drop(without_descriptors(|| Child::fork(Vec::new())));
    let_go();
    fixture.churn();
    assert!(is_intact(&held));
    drop(held);
    assert_eq!(fixture.pinned(), 0);
}

#[test]
fn a_daemon_outlives_its_ancestors_and_then_frees_their_pins() {
    for lends in [false, true] {
        let (mut fixture, path, _directory) = new_fixture();
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        theirs.set_read_timeout(Some(time_limit())).unwrap();
        let (key, path, mut theirs) = (fixture.key.clone(), &path, &theirs);
        let mut parent = Child::fork(vec![Box::new(move || {
            let held = Reader::open(path).unwrap().get_ref(&key).unwrap().unwrap();
            let limit = getrlimit(Resource::Nofile);
            if lends {
                setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
            }
            // SAFETY: the process has one thread. Its child exits at once, and its grandchild after two bytes from the test.
            unsafe {
                if libc::fork() != 0 {
                    std::mem::forget(held);
                    return true;
                }
                if libc::fork() == 0 {
                    let _ = theirs.read(&mut [0]);
                    let answer = u8::from(is_intact(&held));
                    drop(held);
                    let_go();
                    let _ = theirs.write(&[answer]).and_then(|_| theirs.read(&mut [0]));
                }
                libc::_exit(0)
            }
        })]);
        assert!(parent.step());
        drop(parent);
        fixture.churn();
        let mut answer = [0];
        ours.write_all(&[0]).and_then(|()| ours.read_exact(&mut answer)).unwrap();
        wait_until("the pins end while the daemon runs", || fixture.pinned() == 0);
        ours.write_all(&[0]).unwrap();
        assert_eq!(answer, [1], "lends: {lends}");
    }
}

#[test]
fn descriptors_that_the_program_has_reused_are_left_alone() {
    let (mut fixture, path, _directory) = new_fixture();
    let key = fixture.key.clone();
    let chunked = Key::new("chunked");
    let run = set_chunks(&mut fixture.store, &chunked, 1, &pattern(1, 200_000), 64 << 10);
    set_head(&mut fixture.store, &chunked, 1, vec![run]);
    let before = descriptors_of(&path);
    let reader = Reader::open(&path).unwrap();
    let held = reader.get_ref(&key).unwrap().unwrap();
    let own: Vec<_> = descriptors_of(&path).into_iter().filter(|one| !before.contains(one)).collect();
    let other = tempfile::tempfile().unwrap();
    other.set_len(8 << 20).unwrap();
    assert_eq!(own.len(), 2);
    reuse(&own, &other);

    assert!(reader.get_ref(&chunked).is_err(), "no chunk of the other file is mapped");
    assert!(held.place().is_err() && Draft::new(held.again().unwrap()).is_err());
    drop(reader);
    fixture.churn();
    assert!(is_intact(&held));
    let mut child = fork_daemon(&raw const held, &path);
    drop(held);
    assert_child_keeps(&mut fixture, &mut child);
    let_go();
    for descriptor in own {
        // SAFETY: `reuse` has opened it.
        assert_eq!(unsafe { libc::close(descriptor) }, 0, "the reader has not closed the program's file");
    }
}

#[test]
fn an_object_that_another_thread_reads_during_a_fork_is_safe() {
    /// Set by the fork, after the store's handler has listed the pins. The other thread clears it when it has tried a read.
    static IS_FORKING: AtomicBool = AtomicBool::new(false);
    static IS_ARMED: AtomicBool = AtomicBool::new(false);
    extern "C" fn pause() {
        IS_FORKING.store(IS_ARMED.swap(false, SeqCst), SeqCst);
        while IS_FORKING.load(SeqCst) {
            thread::yield_now();
        }
    }
    if std::env::var_os("STAR_TEST_ALONE").is_none() {
        // Handlers run in the reverse order of their registration, so no other test may have opened a reader.
        return assert!(run_alone("another_thread_reads", "").contains("1 passed"));
    }
    // SAFETY: the function lives as long as the program.
    assert_eq!(unsafe { libc::pthread_atfork(Some(pause), None, None) }, 0);
    let (mut fixture, _, _directory) = new_fixture();
    drop(fixture.hold());
    let (reader, key, found) = (&fixture.reader, &fixture.key, Mutex::new(None));
    let mut child = thread::scope(|scope| {
        scope.spawn(|| {
            while !IS_FORKING.load(SeqCst) {
                thread::yield_now();
            }
            *found.lock().unwrap() = reader.try_get_ref(key);
            IS_FORKING.store(false, SeqCst);
        });
        IS_ARMED.store(true, SeqCst);
        Child::fork(vec![Box::new(|| found.lock().unwrap().as_ref().is_none_or(|object| **object == *bytes(1)))])
    });
    drop(found);
    fixture.churn();
    assert!(child.step());
}

#[test]
fn a_clone_shares_the_pin_of_its_original() {
    let (mut fixture, _, _directory) = new_fixture();
    let original = fixture.hold();
    let clones: Vec<_> = iter::repeat_with(|| original.again().unwrap()).take(2000).collect();
    assert!(clones.iter().all(|clone| ptr::eq(clone.as_ptr(), original.as_ptr())));
    let last = clones[0].again().unwrap();
    drop((original, clones));
    fixture.churn();
    assert!(is_intact(&last));
    drop(last);
    assert_eq!(fixture.pinned(), 0);
}

/// Runs one test in a new process, with a planted bug unless that is empty. Returns its report.
fn run_alone(test: &str, bug: &str) -> String {
    let _serial = SERIAL.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.arg(test).env("STAR_TEST_ALONE", "1").env("STAR_PLANTED_BUG", bug).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn the_planted_bugs_are_found() {
    for (bug, test) in [
        ("fork-lends-no-pins", "without_a_free_descriptor"),
        ("fork-misses-new-pins", "another_thread_reads"),
        ("descriptor-unchecked", "the_program_has_reused"),
    ] {
        // An optimized build has no planted bugs.
        let expected = if cfg!(debug_assertions) { "0 passed; 1 failed" } else { "1 passed; 0 failed" };
        let report = run_alone(test, bug);
        assert!(report.contains(expected), "{bug}: {report}");
    }
}
