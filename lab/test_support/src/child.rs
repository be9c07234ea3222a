//! Runs a test of the current test program as a child process.

use std::process::Command;

/// Returns the arguments that make a test program run only the child-process entry point `name`, a path with its modules.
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
