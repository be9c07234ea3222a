//! Single objects of any size on the command line: `set`, `get`, `stat`, `ls -l`, `del --prefix` and the shell.

use std::{fs, io::Write, process::Stdio};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::json;
use star_test_support::{Cluster, Place, Process, Signal, run_with_input, star, wait_until};

const MIB: usize = 1 << 20;

fn pattern(length: usize) -> Vec<u8> {
    (0..length as u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 24) as u8).collect()
}

fn cluster(value_bytes_max: &str) -> (Place, Cluster) {
    let place = Place::new(1).with(&format!("[limits]\nvalue_bytes_max = \"{value_bytes_max}\""));
    let servers = Cluster::serve(&place);
    (place, servers)
}

/// Starts a command, and writes `mebibytes` to its stdin, which stays open.
fn feed(place: &Place, args: &[&str], mebibytes: usize) -> Process {
    let mut running = Process::spawn(star(place.path(), args).stdin(Stdio::piped()));
    let stdin = running.stdin.as_mut().expect("a pipe");
    let piece = pattern(MIB);
    (0..mebibytes).for_each(|_| stdin.write_all(&piece).expect("the program reads"));
    running
}

#[test]
fn a_pipe_larger_than_the_store_is_streamed_with_bounded_memory() {
    let (place, _servers) = cluster("8 MiB");
    let mut running = feed(&place, &["set", "large", "-", "--transport", "tcp"], 100);
    let status = fs::read_to_string(format!("/proc/{}/status", running.id())).expect("the process runs");
    let kib = |field: &str| -> u64 {
        let value = status.lines().find_map(|line| line.strip_prefix(field)?.trim().strip_suffix(" kB")?.parse().ok());
        value.expect("a size")
    };
    // How much of the program's code is resident depends on the build and on the page cache.
    let peak_without_code = kib("VmHWM:") - kib("RssFile:");
    assert!(peak_without_code < 40 << 10, "{status}");
    place.run(&["get", "large"]).expect(3);
    assert!(running.wait().expect("it ends").success());

    let piece = pattern(MIB);
    let is_whole = |bytes: &[u8]| bytes.len() == 100 * MIB && bytes.chunks(MIB).all(|part| part == piece);
    assert!(is_whole(&star(place.path(), &["get", "large"]).output().expect("it runs").stdout));
    let part = place.run(&["get", "large", "--range", "35MiB-", "--json"]).expect(0).json();
    assert_eq!((&part["offset"], &part["size"]), (&json!(35 * MIB), &json!(100 * MIB)));
    let bytes = STANDARD.decode(part["value_b64"].as_str().expect("Base64")).expect("Base64");
    assert!(bytes.len() == 65 * MIB && bytes.chunks(MIB).all(|part| part == piece));

    let script = run_with_input(place.path(), &["shell"], b"get large\nstat large\n").expect(1);
    assert!(script.stderr.contains("-o FILE") && script.stdout.contains("100.0 MiB"), "{script:#?}");
    assert_eq!(place.shell("{ star get large; echo $? >code; } | head -c 1 | wc -c; cat code"), "1\n0\n");
}

#[test]
fn only_flags_and_sizes_above_the_limit_leave_the_plain_form() {
    let (place, _servers) = cluster("10 MiB");
    let bytes = pattern(10 * MIB + 1);
    let is_plain = |length: usize| {
        place.run(&["get", "k", "-o", "copy"]).expect(0);
        assert!(fs::read(place.path().join("copy")).expect("a file") == bytes[..length], "{length}");
        assert!(place.run(&["stat", "k", "--json"]).expect(0).json()["modified_ms"].is_u64(), "{length}");
        let store = star_objstore::Reader::open(place.stores().join("test/a")).expect("the server's store");
        let mut described = None;
        wait_until("the object is readable in place", || {
            described = store.describe(star_core::KeyRef::new("k")).ok().flatten();
            described.is_some()
        });
        described.is_some_and(|described| described.runs.is_empty())
    };
    for (length, plain) in [(0, true), (10 * MIB, true), (10 * MIB + 1, false)] {
        fs::write(place.path().join("file"), &bytes[..length]).expect("a file");
        place.run(&["set", "k", "@file"]).expect(0);
        assert_eq!(is_plain(length), plain, "a file of {length} bytes");
    }
    for (length, plain) in [(8 * MIB, true), (8 * MIB + 1, false)] {
        run_with_input(place.path(), &["set", "k"], &bytes[..length]).expect(0);
        assert_eq!(is_plain(length), plain, "a pipe of {length} bytes");
    }
    run_with_input(place.path(), &["shell"], b"set k @file\n").expect(0);
    assert!(!is_plain(10 * MIB + 1));
    for (range, expected) in
        [("0-2", 0..3), ("4194303+2", 4 * MIB - 1..4 * MIB + 1), ("-1", 10 * MIB..10 * MIB + 1), ("1G-", 0..0)]
    {
        let got = star(place.path(), &["get", "k", "--range", range]).output().expect("it runs");
        assert!(got.status.success() && got.stdout == bytes[expected], "{range}");
    }
    let warned = place.run(&["put", "k", "file"]).expect(0);
    assert!(warned.stderr.contains("@file"), "{warned:#?}");
    assert_eq!(place.run(&["get", "k", "--range", "1-2"]).expect(0).stdout, "il");
    assert_eq!(place.run(&["put", "k", "no-file"]).expect(0).stderr, "");
}

#[test]
fn an_unfinished_transfer_changes_nothing() {
    let (place, _servers) = cluster("1 MiB");
    place.run(&["set", "k", "old"]).expect(0);
    for signal in [Signal::INT, Signal::TERM] {
        // `wait` closes stdin right after the signal, as Ctrl-C does in a pipeline.
        assert_eq!(feed(&place, &["set", "k", "-"], 12).stop(signal), Some(130));
    }
    let conflict = place.shell("yes | star set k - --if-absent; echo $?");
    assert_eq!(conflict, "condition not met: \"k\" has version 1\n4\n", "an endless input is not read");
    place.run(&["set", "k", "@/proc/self/mem"]).expect(1);
    assert_eq!(place.run(&["get", "k"]).expect(0).stdout, "old");

    let mut late = feed(&place, &["set", "k", "-", "--if-version", "1"], 12);
    place.run(&["set", "k", "newer"]).expect(0);
    assert_eq!(late.wait().expect("it ends").code(), Some(4), "the condition is checked again at the end");

    run_with_input(place.path(), &["set", "large"], &pattern(3 * MIB)).expect(0);
    let script = "mkdir out; echo old >out/large; trap '' XFSZ; ulimit -f 100
        for command in 'get large -o out/large' 'cp star://large out'; do star $command >/dev/null 2>&1; echo $?; done
        ls -A out; cat out/large";
    assert_eq!(place.shell(script), "1\n1\nlarge\nold\n");
}

#[test]
fn attributes_are_stored_listed_and_escaped() {
    let (place, _servers) = cluster("1 MiB");
    let key = "a/\x1b[2J\nb";
    let flags = ["--content-type", "text/\x1b[1m", "--attribute", "n=v=\x07", "--ttl", "1h", "--json-value"];
    place.run(&[&["set", key, "[1]"][..], &flags].concat()).expect(0);
    let info = place.run(&["stat", key, "--json"]).expect(0).json();
    assert_eq!(
        (&info["size"], &info["encoding"], &info["metadata"]),
        (&json!(3), &json!("json"), &json!({"n": "v=\x07"}))
    );
    assert_eq!(info["expires_ms"].as_u64(), info["modified_ms"].as_u64().map(|time| time + 3_600_000));
    assert_eq!(place.run(&["get", key, "--json"]).expect(0).json()["value"], json!([1]));
    assert_eq!(place.run(&["get", key, "--json", "--range", "1-1"]).expect(0).json()["value"], "1");
    assert_eq!(place.run(&["get", key, "--version"]).expect(0).stdout, "1\n");
    for args in [&["stat", key][..], &["ls", "-l"], &["del", "--prefix", "a", "-n"], &["cp", "-rn", "star:", "out"]] {
        let text = place.run(args).expect(0).stdout;
        assert!(text.contains(r"a/\u{1b}[2J\nb") && !text.contains(['\x1b', '\x07']), "{text}");
    }
    place.run(&["stat", "missing"]).expect(3);
    place.run(&["set", "k", "v", "--attribute", &format!("n={}", "v".repeat(9000))]).expect(2);

    place.run(&["set", "b", "plain"]).expect(0);
    let listed = place.run(&["ls", "-l", "-d", "/", "--json"]).expect(0).json();
    let info = place.run(&["stat", "b", "--json"]).expect(0).json();
    let objects = json!([
        {"key": "b", "version": info["version"], "size": 5, "encoding": "raw", "modified_ms": info["modified_ms"]}
    ]);
    assert_eq!(listed, json!({"objects": objects, "prefixes": ["a/"], "more": false}));
    let first = place.run(&["ls", "-d", "/", "--limit", "1", "--json"]).expect(0).json();
    assert_eq!(first, json!({"keys": [], "prefixes": ["a/"], "more": true}));

    assert_eq!(place.run(&["del", "--prefix", "a/", "--json"]).expect(0).json()["deleted"], 1);
    place.run(&["set", "short", "v", "--ttl", "50ms"]).expect(0);
    wait_until("the object expires", || place.run(&["ls"]).stdout == "b\n");
    assert_eq!(place.run(&["del", "--prefix", "", "--all"]).expect(0).stdout, "deleted 1 object\n");
}
