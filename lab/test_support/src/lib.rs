//! Helpers that the tests of several crates share: run a future, find free TCP ports, and run a test as a child process.

use std::{
    net::TcpListener,
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

/// The lowest port that tests use. All of them are below the kernel's ephemeral range, so no outgoing connection takes one.
const FIRST_PORT: u16 = 12_000;
/// The number of ports that tests use.
const PORTS: u32 = 7_900;

/// Runs a future to completion on a new single-threaded runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}

/// Returns a free loopback port that no other test of this process has received.
pub fn free_port() -> u16 {
    free_port_range(1)
}

/// Returns `count` different free loopback ports.
pub fn free_ports(count: usize) -> Vec<u16> {
    std::iter::repeat_with(free_port).take(count).collect()
}

/// Returns the first of `count` consecutive free loopback ports.
pub fn free_port_range(count: u16) -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Test programs that run at the same time start at different ports.
    let start = std::process::id() % 150 * 50;
    for _ in 0..PORTS {
        let first = FIRST_PORT + ((start + NEXT.fetch_add(count.into(), Ordering::Relaxed)) % PORTS) as u16;
        if (first..first + count).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok()) {
            return first;
        }
    }
    panic!("there are no {count} consecutive free ports from {FIRST_PORT} on");
}

/// Returns the arguments that make a test program run only the child-process entry point `name`.
///
/// An entry point is a test with `#[ignore = "child process"]`, so that it does not count as a passed test.
pub fn child_args(name: &str) -> [&str; 5] {
    ["--exact", name, "--ignored", "--nocapture", "--test-threads=1"]
}

/// Returns a command that runs the child-process entry point `name` of the current test program.
pub fn child_process(name: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("the path of the test program"));
    command.args(child_args(name));
    command
}

/// Runs the child-process entry point `name` with a tmpfs of its own, whose path is in `STAR_TEST_SMALL`. Panics unless it passes.
pub fn run_on_tmpfs(name: &str, mebibytes: u32) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let script = format!(r#"mount -t tmpfs -o size={mebibytes}m none "$STAR_TEST_SMALL" && exec "$0" "$@""#);
    let output = Command::new("unshare")
        .args(["--user", "--map-root-user", "--mount", "sh", "-c", &script])
        .arg(std::env::current_exe().expect("the path of the test program"))
        .args(child_args(name))
        .env("STAR_TEST_SMALL", directory.path())
        .output()
        .expect("this test needs unshare");
    let has_passed = output.status.success() && String::from_utf8_lossy(&output.stdout).contains(" 1 passed");
    assert!(has_passed, "the child failed, or user namespaces are unavailable: {output:?}");
}
