//! A server of one Unix user, and a client of another: who is admitted without a key, and who reads shared memory.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use star_test_support::{Cluster, Place, Process, Run, star, wait_until};

const USER: u32 = 1001;

/// Has a program run as the user.
fn as_user(program: &Path) -> Command {
    with_ids(program, ["--reuid=1001", "--regid=1001", "--clear-groups"])
}

fn with_ids(program: &Path, ids: [&str; 3]) -> Command {
    let mut command = Command::new("setpriv");
    command.args(ids).arg(program);
    command
}

/// Copies the program to where other users can run it.
fn shared_program(place: &Place) -> PathBuf {
    fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755)).expect("the directory");
    let program = place.path().join("star");
    fs::copy(env!("CARGO_BIN_EXE_star"), &program).expect("a copy of the program");
    program
}

fn run_client(place: &Place, mut command: Command, args: &[&str]) -> Run {
    command.args(args).args(["--config", "/dev/null", "--connect", place.addrs[0].as_str()]);
    Run::of(&command.current_dir(place.path()).env("HOME", place.path()).output().expect("this test needs setpriv"))
}

/// Returns whether another user's read or write is served by a server with this planted bug.
fn serves_a_stranger(bug: &str) -> bool {
    let place = Place::new(1);
    let _servers = Cluster::serve_with(&place, |_, command| {
        command.env("STAR_PLANTED_BUG", bug);
    });
    place.run(&["set", "key", "private"]).expect(0);
    let program = shared_program(&place);
    let runs =
        [&["get", "key"][..], &["set", "key", "changed"]].map(|args| run_client(&place, as_user(&program), args));
    let is_refused = |run: &Run| run.code == Some(1) && run.stderr.contains("belongs to the Unix user 1001");
    !runs.iter().all(is_refused) || place.run(&["get", "key"]).expect(0).stdout != "private"
}

#[test]
fn a_client_without_a_key_is_refused_as_another_user() {
    assert!(!serves_a_stranger(""));
    assert!(serves_a_stranger("any-local-user-is-trusted"));
}

#[test]
fn the_group_of_a_shared_store_is_admitted_as_another_user() {
    for (access, is_admitted) in [("none", false), ("read", true)] {
        let place = Place::new(1);
        let _servers = Cluster::serve_with(&place, |_, command| {
            command.env("STAR_STORE__GROUP", access);
        });
        let program = shared_program(&place);
        // No other test has processes of these users.
        let member = with_ids(&program, ["--reuid=4711", "--regid=4711", "--groups=0"]);
        let other = with_ids(&program, ["--reuid=4712", "--regid=4712", "--groups=4711"]);
        assert_eq!(
            run_client(&place, member, &["set", "key", "value"]).code,
            Some(i32::from(!is_admitted)),
            "{access}"
        );
        assert!(run_client(&place, other, &["set", "key", "value"]).expect(1).stderr.contains("Unix user 4712"));
    }
}

#[test]
fn a_server_sends_nothing_to_a_port_that_is_taken_as_another_user() {
    let place = Place::new(3);
    let mut servers = Cluster::serve(&place);
    servers.kill("c");
    let port = place.addrs[2].rsplit(':').next().expect("a port");
    let script = format!(
        "import os, socket\nos.setuid(1001)\nport = socket.create_server(('127.0.0.1', {port}))\n\
         print(*(len(port.accept()[0].recv(99)) for _ in range(5)))"
    );
    let received = Run::of(&Command::new("python3").args(["-c", &script]).output().expect("this test needs Python"));
    assert_eq!(received.expect(0).stdout.trim(), "0 0 0 0 0");
}

#[test]
fn a_client_without_a_key_trusts_no_stranger_s_port_as_another_user() {
    let place = Place::new(1).with_cluster("open = true");
    chown(place.path(), Some(USER), Some(USER)).expect("this test needs root");
    let program = shared_program(&place);
    let mut server = as_user(&program);
    server.args(["serve", "--name", "a"]).current_dir(place.path()).env("HOME", place.path());
    let _running = Process::spawn(server.stdin(Stdio::null()).stdout(Stdio::null()).stderr(place.open_log("a")));
    wait_until("the server takes a write", || place.run(&["set", "key", "first"]).code == Some(0));
    let set = |groups: &str, variables: &[(&str, &str)]| {
        let mut client = with_ids(&program, ["--reuid=4713", "--regid=4713", groups]);
        client.envs(variables.iter().copied());
        run_client(&place, client, &["set", "key", "private"])
    };

    let refusal = set("--clear-groups", &[]).expect(1).stderr;
    assert!(refusal.contains("belongs to the Unix user 1001") && refusal.contains("STAR_CLUSTER__OPEN"), "{refusal}");
    assert_eq!(place.run(&["get", "key"]).expect(0).stdout, "first");
    set("--groups=1001", &[]).expect(0);
    set("--clear-groups", &[("STAR_CLUSTER__OPEN", "true")]).expect(0);
    set("--clear-groups", &[("STAR_PLANTED_BUG", "any-local-server-is-trusted")]).expect(0);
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
fn a_client_without_access_to_the_store_is_told_how_to_get_it_as_another_user() {
    let place = Place::new(1).with_cluster("open = true");
    let _servers = Cluster::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    let program = shared_program(&place);
    let get = |transport: &str| run_client(&place, as_user(&program), &["get", "key", "--transport", transport]);

    assert_eq!(get("auto").expect(0).stdout.trim(), "value");
    let refusal = get("shm").expect(1).stderr;
    assert!(refusal.contains("Permission denied") && refusal.contains("set store.group"), "{refusal}");
    assert!(!refusal.contains("store.directory"), "{refusal}");
}
