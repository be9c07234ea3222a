//! The program of `make run`. `lab/tests/demo.rs` tests the demo itself.

use std::{fs, process::Command};

use star_test_support::Run;

#[test]
fn the_demo_starts_the_servers_of_the_program_beside_it() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("object"), "v").expect("a file");
    let output = Command::new(env!("CARGO_BIN_EXE_star-demo"))
        .args([".", "--servers", "2", "--seconds", "0.2", "--memory-only"])
        .current_dir(directory.path())
        .env("TEST_STAR_SYSTEM_CONFIG", "")
        .output()
        .expect("it runs");
    let run = Run::of(&output).expect(0);
    assert!(run.stdout.contains("all proofs hold"), "{run:#?}");
}
