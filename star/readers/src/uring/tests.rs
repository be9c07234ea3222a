//! Tests of how idle threads wait. `procs_blocked` in `/proc/stat` is the number of the machine's threads that count as iowait.

use std::{
    fs,
    io::Write,
    net::TcpListener,
    path::{Path, PathBuf},
    sync::mpsc,
    thread::{self, JoinHandle},
};

use star_core::Clock;

use super::*;

/// More threads than other programs keep waiting for a disk.
const THREADS: usize = 24;
/// Longer than the test may take, so that only an event ends a wait.
const FOREVER: Duration = Duration::from_hours(1);

#[allow(clippy::disallowed_methods, reason = "a test has nothing else to do while it waits")]
fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let deadline = Clock.now() + Duration::from_mins(1);
    while !is_so() {
        assert!(Clock.now() < deadline, "it took too long until {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

fn new_wakeup() -> Arc<OwnedFd> {
    Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).expect("an eventfd"))
}

/// Starts a thread that ends when it has received a byte. Returns its directory in `/proc`, and the socket for that byte.
fn start_receiver(as_old_kernel: bool) -> (JoinHandle<()>, PathBuf, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let client = TcpStream::connect(listener.local_addr().expect("an address")).expect("a connection");
    let (stream, _) = listener.accept().expect("a connection");
    let (started, task) = mpsc::channel();
    let thread = thread::spawn(move || {
        let mut ring = Uring::new(1, new_wakeup()).expect("a ring");
        if as_old_kernel {
            ring.idle_signal = Some(new_idle_signal().expect("an eventfd"));
        }
        ring.add(0, stream).expect("a free slot");
        // This wait times out, after which the thread counts as idle.
        ring.wait(Duration::ZERO, &mut |event| panic!("{event:?}")).expect("a wait");
        started.send(fs::canonicalize("/proc/thread-self").expect("/proc")).expect("the test waits");
        let mut has_byte = false;
        while !has_byte {
            ring.wait(FOREVER, &mut |event| has_byte |= matches!(event, Event::Came(0, b"x"))).expect("a wait");
        }
    });
    (thread, task.recv().expect("the thread starts"), client)
}

fn is_asleep(task: &Path) -> bool {
    fs::read_to_string(task.join("status")).expect("the thread runs").contains("State:\tS")
}

fn threads_in_iowait() -> usize {
    let stat = fs::read_to_string("/proc/stat").expect("/proc");
    stat.lines().find_map(|line| line.strip_prefix("procs_blocked ")?.parse().ok()).expect("procs_blocked")
}

#[test]
fn idle_threads_do_not_count_as_iowait_and_wake_for_data_under_io_uring() {
    for as_old_kernel in [false, true] {
        let mut receivers: Vec<_> = (0..THREADS).map(|_| start_receiver(as_old_kernel)).collect();
        wait_until("all threads sleep", || receivers.iter().all(|(_, task, _)| is_asleep(task)));
        wait_until("they do not count as iowait", || threads_in_iowait() < THREADS / 2);
        receivers.iter_mut().for_each(|(_, _, client)| client.write_all(b"x").expect("a connection"));
        wait_until("all have received their byte", || receivers.iter().all(|(thread, ..)| thread.is_finished()));
        receivers.into_iter().for_each(|(thread, ..)| thread.join().expect("it does not panic"));
    }
}
