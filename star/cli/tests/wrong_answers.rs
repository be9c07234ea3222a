//! Regression tests for three ways in which a client could receive wrong data: it reads the shared-memory store of another cluster with the
//! same name, `star ls` alters keys that it writes to a pipe, or `EAGAIN` from `io_uring` corrupts a response.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    process::{Command, Stdio},
};

use star_test_support::{Cluster, Place, Process, wait_until};

#[test]
fn the_store_of_another_cluster_with_the_same_name_is_not_read() {
    let near = Place::new(1);
    let far = Place::new(1);
    let _servers = (Cluster::serve(&near), Cluster::serve(&far));
    near.run(&["set", "key", "near"]).expect(0);
    far.run(&["set", "key", "far"]).expect(0);
    assert_eq!(far.run(&["get", "key", "--transport", "shm"]).expect(0).stdout, "far");
    // On another machine, the path that the far server names holds the local cluster's store.
    let store = |place: &Place| place.path().join("stores/test/a");
    fs::remove_file(store(&far)).expect("a store");
    fs::hard_link(store(&near), store(&far)).expect("a link");
    assert_eq!(far.run(&["get", "key"]).expect(0).stdout, "far");
    let refused = far.run(&["get", "key", "--transport", "shm"]).expect(1);
    assert!(refused.stderr.contains("belongs to another cluster"), "{refused:#?}");
}

#[test]
fn pipes_get_keys_unchanged_or_an_error() {
    let place = Place::new(1);
    let _servers = place.up(&[]);
    for key in ["a\x1f\x1b[1mb", "line\nbreak"] {
        place.run(&["set", key, "value"]).expect(0);
    }
    assert_eq!(place.run(&["ls", "a"]).expect(0).stdout, "a\x1f\x1b[1mb\n");
    assert_eq!(place.run(&["ls", "line"]).expect(1).stdout, "");
    assert_eq!(place.run(&["ls", "-z"]).expect(0).stdout, "a\x1f\x1b[1mb\0line\nbreak\0");
}

#[test]
fn responses_stay_intact_when_io_uring_returns_eagain_under_strace() {
    let probe = Command::new("strace").args(["-o", "/dev/null", "true"]).status();
    assert!(probe.is_ok_and(|status| status.success()), "this test needs strace, and permission to use ptrace");
    let place = Place::new(1).with("[server]\nreaders = 1");
    let mut command = Command::new("strace");
    command.args(["-D", "-f", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=io_uring_enter"]);
    command.args([
        "-e",
        "inject=io_uring_enter:error=EAGAIN:when=4+3",
        env!("CARGO_BIN_EXE_star"),
        "serve",
        "--name",
        "a",
    ]);
    let _server = Process::spawn(command.current_dir(place.path()).stderr(Stdio::null()));
    let value = "0123456789".repeat(800);
    wait_until("the server takes a write", || place.run(&["set", "k", &value]).code == Some(0));
    let mut server = TcpStream::connect(&place.addrs[0]).expect("a connection");
    server.set_read_timeout(Some(std::time::Duration::from_mins(1))).expect("a timeout");
    let get = |id: u64| [&[0xA7, 1, 1, 0, 3, 0, 0, 0, 0, 0, 0, 0][..], &id.to_le_bytes(), b"\x00\x01k"].concat();
    for turn in 0..60 {
        // Single reads move the connection to a reader thread. Ten answers need a buffer that is freed after the send.
        let count = if turn < 20 { 1 } else { 10 };
        server.write_all(&(1..=count).flat_map(|one| get(turn * 10 + one)).collect::<Vec<_>>()).expect("sent");
        for _ in 0..count {
            let mut head = [0; 20];
            server.read_exact(&mut head).expect("an answer");
            assert_eq!(head[..2], [0xA7, 2], "turn {turn}");
            let length = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("4 bytes")) as usize;
            let mut rest = vec![0; length(4) + length(8)];
            server.read_exact(&mut rest).expect("an answer");
            assert!(rest.ends_with(value.as_bytes()), "turn {turn}");
        }
    }
}
