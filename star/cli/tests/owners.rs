//! A server of one user, read by another: the right answer over TCP, and the reason why it is not read in place.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown},
    path::Path,
    process::{Command, Stdio},
};

use star_test_support::{Cluster, Place, Process, Run, star, wait_until};

const USER: u32 = 1001;

/// Has a program run as the user.
fn as_user(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--reuid", "1001", "--regid", "1001", "--clear-groups"]).arg(program);
    command
}

#[test]
fn root_reads_over_tcp_from_a_server_that_runs_as_another_user() {
    let place = Place::new(1);
    chown(place.path(), Some(USER), Some(USER)).expect("this test needs root");
    // The other user may have no access to the build directory.
    let program = &place.path().join("star");
    fs::copy(env!("CARGO_BIN_EXE_star"), program).expect("a copy of the program");
    let probe = as_user(program).arg("--version").output().expect("this test needs setpriv");
    assert!(probe.status.success(), "cannot run the program as user {USER}: {probe:?}");
    let log = place.open_log("a");
    let mut command = as_user(program);
    command.args(["serve", "--name", "a"]).current_dir(place.path()).env("HOME", place.path());
    let _running = Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log));
    wait_until("the server takes a write", || {
        star(place.path(), &["set", "key", "value"]).status().is_ok_and(|status| status.success())
    });

    assert_eq!(place.run(&["get", "key"]).expect(0).stdout.trim(), "value");
    let refusal = place.run(&["get", "key", "--transport", "shm"]);
    assert_ne!(refusal.code, Some(0), "{refusal:#?}");
    assert!(refusal.stderr.contains("belongs to user 1001"), "{refusal:#?}");
    assert!(fs::metadata(place.path().join("stores/test/a")).is_ok(), "there is a store to read from");
}

#[test]
fn a_user_without_access_to_the_store_is_told_how_to_get_it() {
    let place = Place::new(1);
    let _servers = Cluster::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755)).expect("the directory");
    let program = &place.path().join("star");
    fs::copy(env!("CARGO_BIN_EXE_star"), program).expect("a copy of the program");
    let get = |transport: &str| {
        let mut command = as_user(program);
        command.args(["get", "key", "--config", "/dev/null", "--connect", place.addrs[0].as_str()]);
        command.args(["--transport", transport]).current_dir(place.path()).env("HOME", place.path());
        Run::of(&command.output().expect("this test needs setpriv"))
    };

    assert_eq!(get("auto").expect(0).stdout.trim(), "value");
    let refusal = get("shm").expect(1).stderr;
    assert!(refusal.contains("Permission denied") && refusal.contains("set store.group"), "{refusal}");
    assert!(!refusal.contains("store.directory"), "{refusal}");
}
