//! Large files that are written in place, and `star watch`.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering},
};

use serde_json::{Value, json};
use star::{BlockingClient, Options, Transport};
use star_test_support::{Cluster, Place, Process, pause, run_with_input, star};

use crate::client::client_options;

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
        .collect();
    let wanted = json!([
        {"key": "a/large", "version": 1, "size": 3_000_000},
        {"key": "a/large", "version": 2, "size": 5},
        {"key": "a/large", "version": 2, "deleted": true},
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
    let (is_heard, lines) =
        (AtomicBool::new(false), BufReader::new(watcher.stdout.take().expect("its output")).lines());
    let (mut told, mut twice, mut gap, mut is_gap, mut lasts) = (BTreeSet::new(), Vec::new(), 0, false, 0);
    std::thread::scope(|threads| {
        threads.spawn(|| {
            write(0..200);
            let drain = star(place.path(), &["server", "drain", "b"]).spawn().expect("the program runs");
            write(200..600);
            assert!(drain.wait_with_output().expect("it ends").status.success());
            write(600..800);
            while !is_heard.load(Ordering::Relaxed) {
                client.set("k/last", "v").expect("a write");
                pause();
            }
        });
        for line in lines {
            let event: Value = serde_json::from_str(&line.expect("a line")).expect("JSON");
            match event["key"].as_str().map(|key| key.trim_start_matches("k/").parse::<usize>()) {
                Some(Ok(number)) => {
                    twice.extend((!told.insert(number)).then_some(number));
                    // What was written until a gap was told of may be a part of it: a little more than what comes next.
                    gap = if std::mem::take(&mut is_gap) { number + 100 } else { gap };
                }
                // Changes of other stars come from other servers, and may still be on their way.
                Some(Err(_)) => {
                    lasts += 1;
                    if lasts == 50 || (gap..800).all(|number| told.contains(&number)) {
                        break;
                    }
                }
                None => is_gap = true,
            }
        }
        is_heard.store(true, Ordering::Relaxed);
    });
    watcher.kill();
    let silent: Vec<_> = (gap..800).filter(|number| !told.contains(number) && !is_gap).collect();
    assert!(silent.is_empty(), "missed in silence after the last gap at {gap}: {silent:?}");
    let calm = (0..200).all(|number| told.contains(&number) && !twice.contains(&number));
    assert!(calm, "each change is told once while nothing moves");
}
