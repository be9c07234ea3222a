//! Large files that are written in place, `star watch` and `star feed`.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    process::Stdio,
    time::Duration,
};

use serde_json::{Value, json};
use star::{BlockingClient, Options, Transport};
use star_test_support::{Cluster, Place, Process, Signal, run_with_input, star, wait_until};

use crate::client::{client_options, connect};

#[test]
fn changes_are_printed_and_large_files_stored_in_place() {
    let place = Place::new(3);
    let _servers = Cluster::serve(&place);
    let bytes: Vec<u8> = (0..3_000_000_u32).map(|i| i.wrapping_mul(2_654_435_761).to_le_bytes()[3]).collect();
    std::fs::write(place.path().join("large.bin"), &bytes).expect("a file");

    let args = ["watch", "a/", "--count", "3", "--json"];
    let mut watcher =
        star(place.path(), &args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the program runs");
    let mut notes = BufReader::new(watcher.stderr.take().expect("a pipe")).lines();
    assert_eq!(notes.next().expect("a line").expect("text"), "watching");

    place.run(&["set", "b/other", "not told"]).expect(0);
    assert_eq!(place.run(&["set", "a/large", "@large.bin"]).expect(0).stdout, "version 1\n");
    place.run(&["set", "a/large", "@large.bin", "--if-absent"]).expect(4);
    assert_eq!(place.run(&["set", "a/large", "small"]).expect(0).stdout, "version 2\n");
    place.run(&["del", "a/large"]).expect(0);
    let output = watcher.wait_with_output().expect("it ends after three changes");
    assert_eq!(output.status.code(), Some(0));
    let told: Vec<Value> = String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(|line| serde_json::from_str(line).expect("a line of JSON"))
        .map(|mut event: Value| {
            let fields = event.as_object_mut().expect("an object");
            assert!(fields.remove("cursor").is_some_and(|cursor| cursor.is_string()));
            assert!(fields.remove("time_ms").is_some_and(|time| time.as_u64() > Some(0)));
            event
        })
        .collect();
    let wanted = json!([
        {"key": "a/large", "version": 1, "size": 3_000_000},
        {"key": "a/large", "version": 2, "size": 5},
        {"key": "a/large", "version": 3, "deleted": true},
    ]);
    assert_eq!(json!(told), wanted);

    let shell = run_with_input(place.path(), &["shell"], b"set a/again @large.bin\n");
    assert_eq!(shell.expect(0).stdout, "version 1\n");
    for addr in &place.addrs {
        let args = ["get", "a/again", "--output", "out.bin", "--connect", addr, "--transport", "tcp"];
        place.run(&args).expect(0);
        assert!(std::fs::read(place.path().join("out.bin")).expect("the file") == bytes, "at {addr}");
    }
}

#[test]
fn changes_of_all_servers_are_printed_also_while_one_is_drained() {
    let place = Place::new(3).with_cluster("replicas = 1\nstars = 8");
    let _servers = Cluster::serve(&place);
    let mut watcher = Process::spawn(star(place.path(), &["watch", "k/", "--json"]));
    let mut notes = BufReader::new(watcher.stderr.take().expect("its notes"));
    notes.read_line(&mut String::new()).expect("it watches");
    let options = Options { transport: Transport::Tcp, ..client_options() };
    let client = BlockingClient::connect(&place.addrs, options).expect("the cluster answers");
    let write = |numbers: std::ops::Range<usize>| {
        for number in numbers {
            client.set(&format!("k/{number}"), "v").expect("a write");
        }
    };
    let lines = BufReader::new(watcher.stdout.take().expect("its output")).lines();
    let keys = std::thread::scope(|threads| {
        threads.spawn(|| {
            write(0..200);
            let drain = star(place.path(), &["server", "drain", "b"]).spawn().expect("the program runs");
            write(200..600);
            assert!(drain.wait_with_output().expect("it ends").status.success());
            write(600..800);
        });
        lines.take(800).map(|line| key_of(&line.expect("a line"))).collect::<BTreeSet<_>>()
    });
    watcher.kill();
    assert_eq!(keys, (0..800).map(|number| format!("k/{number}")).collect());
}

#[track_caller]
fn key_of(line: &str) -> String {
    let event: Value = serde_json::from_str(line).expect("a line of JSON");
    event["key"].as_str().unwrap_or_else(|| panic!("no change: {line}")).to_owned()
}

/// Runs a command that prints `count` changes, and returns their keys.
#[track_caller]
fn read_keys(place: &Place, args: &[&str], count: usize) -> Vec<String> {
    place
        .run(&[args, &["--json", "--count", &count.to_string()]].concat())
        .expect(0)
        .stdout
        .lines()
        .map(key_of)
        .collect()
}

fn start_all(servers: &mut Cluster, place: &Place) {
    for name in &place.names {
        servers.start(name, &[]);
    }
    servers.wait_until_up();
}

#[test]
fn a_rolling_restart_and_a_paused_server_cause_no_gap() {
    let place = Place::new(3);
    let mut servers = Cluster::serve(&place);
    let client = connect(&place);
    let mut subscription = client.subscribe("k").expect("a subscription");
    let mut write_and_receive = || {
        let versions: Vec<_> = (0..5).map(|_| client.set("k", "v").expect("a write")).collect();
        for version in versions {
            let event = client.next(&mut subscription, star_test_support::time_limit()).expect("an answer");
            assert!(matches!(&event, Some(star::Event::Changed(change)) if change.version == version), "{event:?}");
        }
    };
    for name in &place.names {
        servers.stop(name, Signal::TERM);
        write_and_receive();
        servers.start(name, &[]);
        wait_until("the server is a member again", || place.run(&["status", "--check"]).code == Some(0));
        write_and_receive();
    }
    // The subscription has left the others more recently, and this is the first server of its machine.
    servers.signal("a", Signal::STOP);
    write_and_receive();
    servers.signal("a", Signal::CONT);
}

#[test]
fn a_cursor_a_feed_and_a_mirror_survive_a_restart_of_all_servers() {
    let place = Place::new(3);
    let mut servers = Cluster::serve(&place);
    let readers: [&[&str]; 2] = [&["watch", "k/", "--cursor-file", "position"], &["feed", "read", "f"]];
    place.run(&["feed", "create", "f", "k/"]).expect(0);
    read_keys(&place, readers[0], 0);
    let client = connect(&place);
    let written: Vec<_> = (10..40).map(|number| format!("k/{number}")).collect();
    for key in &written {
        client.set(key, "v").expect("a write");
    }
    let mut seen = readers.map(|args| read_keys(&place, args, 10));
    let mut mirror = None;
    wait_until("the mirror is loaded", || {
        let options = Options { give_up_after: Duration::from_secs(1), ..Options::default() };
        mirror = BlockingClient::connect(&place.addrs, options).and_then(|client| client.mirror("k/")).ok();
        mirror.is_some()
    });
    let mirror = mirror.expect("a mirror");

    for (signal, count) in [(Signal::TERM, 10), (Signal::KILL, 10)] {
        servers.stop_all(signal);
        wait_until("the mirror reports the outage", || mirror.last_error().is_some());
        assert_eq!(mirror.keys(), written);
        start_all(&mut servers, &place);
        for (args, seen) in readers.iter().zip(&mut seen) {
            seen.extend(read_keys(&place, args, count));
        }
        wait_until("the mirror recovers", || mirror.last_error().is_none());
    }
    for mut seen in seen {
        seen.sort();
        assert_eq!(seen, written);
    }
    assert_eq!(place.run(&["feed", "list", "--json"]).expect(0).json()["feeds"][0]["pending"], 0);
    client.set("k/new", "v").expect("a write");
    wait_until("the mirror has the new key", || mirror.get("k/new").is_some());
}

#[test]
fn bad_cursors_and_unknown_feeds_are_explained() {
    let place = Place::new(1);
    let _servers = Cluster::serve(&place);
    read_keys(&place, &["watch", "--cursor-file", "position"], 0);
    let path = place.path().join("position");
    let start = std::fs::read_to_string(&path).expect("the file");
    place.run(&["set", "k", "one"]).expect(0);
    place.run(&["set", "k", "two"]).expect(0);
    let next = |after: &str| place.run(&["watch", "--after", after, "--count", "1", "--json"]).expect(0).json();
    assert_eq!(next(next(&start)["cursor"].as_str().expect("a cursor"))["version"], 2);

    let truncated = &start[..start.len() - 3];
    assert!(place.run(&["watch", "--after", truncated]).expect(2).stderr.contains("not a cursor"));
    std::fs::write(&path, truncated).expect("a file");
    assert!(place.run(&["watch", "--cursor-file", "position"]).expect(1).stderr.contains("not a cursor"));
    assert_eq!(std::fs::read_to_string(&path).expect("the file"), truncated);
    assert!(place.run(&["watch", "--cursor-file", "none/position"]).expect(1).stderr.contains("cannot store"));
    assert!(place.run(&["feed", "read", "f"]).expect(1).stderr.contains("does not exist"));
    place.run(&["feed", "delete", "f"]).expect(3);
}

#[test]
fn changes_that_a_closed_pipe_refuses_stay_in_the_feed() {
    let place = Place::new(1);
    let _servers = Cluster::serve(&place);
    place.run(&["feed", "create", "f", ""]).expect(0);
    place.run(&["set", "k", "v"]).expect(0);
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    assert!(star(place.path(), &["feed", "read", "f"]).stdout(writer).status().expect("it runs").success());
    let table = place.run(&["feed", "list"]).expect(0).stdout;
    let row: Vec<_> = table.lines().last().expect("a row").split_whitespace().take(4).collect();
    assert_eq!(row, ["f", "\"\"", "-", "1"]);
    assert_eq!(read_keys(&place, &["feed", "read", "f"], 1), ["k"]);
}
