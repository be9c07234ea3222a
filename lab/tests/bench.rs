//! `star bench` and `star check`: what is measured is recorded, and what is recorded is judged.

use serde_json::Value;
use star_test_support::{Cluster, Place, Run};

const SHORT: [&str; 8] = ["--seconds", "0.5", "--clients", "6", "--keys", "40", "--read-share", "0.6"];

fn bench(place: &Place, more: &[&str]) -> Run {
    let mut args = vec!["bench"];
    args.extend(SHORT);
    args.extend(more);
    place.run(&args)
}

#[test]
fn a_load_on_a_cluster_of_its_own_is_linearizable() {
    let place = Place::new(3);
    let report = bench(&place, &["--servers", "3", "--history", "h.jsonl", "--json"]).expect(0).json();
    assert_eq!((&report["system"], &report["servers"], &report["errors"]), (&"star".into(), &3.into(), &0.into()));
    for part in ["read", "write"] {
        for field in ["ops", "ops_per_s", "p50_us", "p99_us", "p999_us", "mean_ns"] {
            assert!(report[part][field].as_f64().expect("a number") > 0.0, "{part}.{field}: {report}");
        }
        let points = report[part]["percentiles"].as_array().expect("a list");
        let of =
            |field: &str| -> Vec<f64> { points.iter().map(|point| point[field].as_f64().expect("a number")).collect() };
        assert_eq!((of("percent").first(), of("percent").last()), (Some(&0.0), Some(&100.0)), "{report}");
        assert!(of("percent").is_sorted() && of("us").is_sorted() && of("us")[0] > 0.0, "{part}: {report}");
    }
    let check = place.run(&["check", "h.jsonl", "--json"]).expect(0).json();
    assert_eq!((&check["linearizable"], &check["keys"]), (&true.into(), &40.into()));
    let counted =
        report["read"]["ops"].as_u64().expect("a number") + report["write"]["ops"].as_u64().expect("a number");
    assert!(check["operations"].as_u64().expect("a number") >= counted, "every operation is in the history: {check}");
    assert!(!place.left_behind().iter().any(|path| !path.ends_with("h.jsonl")), "{:?}", place.left_behind());

    // The same history with one read of what no longer was there is none.
    let text = std::fs::read_to_string(place.path().join("h.jsonl")).expect("a file");
    let spoiled = with_a_stale_read(&text);
    std::fs::write(place.path().join("spoiled.jsonl"), spoiled).expect("a file");
    let check = place.run(&["check", "spoiled.jsonl"]).expect(1);
    assert!(check.stdout.contains("NOT linearizable"), "{check:#?}");
}

#[test]
fn a_load_of_many_writers_on_five_servers_is_linearizable() {
    let place = Place::new(5).without_journals();
    let _cluster = Cluster::serve(&place);
    let load = ["bench", "--seconds", "1", "--clients", "64", "--read-share", "0.2", "--history", "h.jsonl"];
    place.run(&load).expect(0);
    place.run(&["check", "h.jsonl"]).expect(0);
}

/// Adds a read of the very first version of a key, called after everything else.
fn with_a_stale_read(history: &str) -> String {
    let lines = history.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let end = lines.clone().filter_map(|line| line["ret"].as_u64()).max().expect("answers");
    let first = lines.clone().next().expect("a line");
    let overwritten =
        lines.filter(|line| line["op"] == "w" && line["ret"].is_u64() && line["key"] == first["key"]).count();
    assert!(overwritten > 1, "the load has overwritten {}", first["key"]);
    let mut read = first;
    read["op"] = "r".into();
    read["call"] = (end + 10).into();
    read["ret"] = (end + 20).into();
    format!("{history}{read}\n")
}

#[test]
fn a_load_with_tls_on_a_cluster_of_its_own_is_linearizable() {
    let place = Place::new(1);
    let report = bench(&place, &["--tls", "--transport", "tcp", "--history", "h.jsonl", "--json"]).expect(0).json();
    assert_eq!((&report["tls"], &report["errors"]), (&true.into(), &0.into()), "{report}");
    assert!(report["read"]["ops"].as_u64() > Some(0) && report["write"]["ops"].as_u64() > Some(0), "{report}");
    place.run(&["check", "h.jsonl"]).expect(0);
    assert_eq!(place.left_behind(), [place.path().join("h.jsonl")]);
    let refused = bench(&place, &["--tls", "--system", "craq"]).expect(2);
    assert!(refused.stderr.contains("--system star or redis"), "{refused:#?}");
}

#[test]
fn a_running_cluster_with_tls_takes_a_load_only_with_the_right_to_write_its_keys() {
    let place = Place::new(1);
    place.run(&["keys", "init"]).expect(0);
    let _servers = Cluster::serve(&place);
    place.run(&["keys", "add", "load", "--write", "key-"]).expect(0);
    place.run(&["keys", "add", "other", "--write", "other/"]).expect(0);
    // The key folder, and a key with values that span several TLS records.
    for more in [&[][..], &["--key-file", "load.key", "--value-size", "100000"]] {
        let report = bench(&place, &[&["--transport", "tcp", "--json"], more].concat()).expect(0).json();
        assert_eq!((&report["tls"], &report["servers"], &report["errors"]), (&true.into(), &1.into(), &0.into()));
    }
    let forbidden = bench(&place, &["--key-file", "other.key"]).expect(1);
    assert!(forbidden.stderr.contains("may write under \"key-\""), "{forbidden:#?}");
    let without_key = bench(&place, &["--set", "cluster.keys_directory=/dev/null"]).expect(1);
    assert!(without_key.stderr.contains("--key-file"), "{without_key:#?}");
}

#[test]
fn loads_on_craq_and_raft_are_linearizable_too() {
    let place = Place::new(1);
    for system in ["craq", "raft"] {
        let report = bench(&place, &["--system", system, "--servers", "3", "--history", "h.jsonl", "--json"]).expect(0);
        let report = report.json();
        assert_eq!((&report["system"], &report["servers"]), (&system.into(), &3.into()), "{report}");
        for part in ["read", "write"] {
            assert!(report[part]["ops"].as_u64() > Some(0), "{part}: {report}");
        }
        let check = place.run(&["check", "h.jsonl", "--json"]).expect(0).json();
        assert_eq!((&check["linearizable"], &check["keys"]), (&true.into(), &40.into()));
    }
    let mapped = bench(&place, &["--system", "craq", "--transport", "shm", "--json"]).expect(0).json();
    assert!(mapped["mapped_reads"].as_u64() > Some(0), "{mapped}");
    let left = place.left_behind();
    assert!(left.iter().all(|path| path.ends_with("h.jsonl")), "{left:?}");
    let refused = bench(&place, &["--system", "redis", "--history", "h.jsonl"]).expect(2);
    assert!(refused.stderr.contains("--system star, craq or raft"), "{refused:#?}");
}

#[test]
fn a_load_on_the_running_cluster_takes_what_is_there() {
    let place = Place::new(3);
    let _servers = Cluster::serve(&place);
    place.run(&["set", "key-00000000", "from before"]).expect(0);
    for transport in ["tcp", "shm", "auto"] {
        let history = format!("{transport}.jsonl");
        let report = bench(&place, &["--transport", transport, "--history", &history, "--json"]).expect(0).json();
        assert_eq!((&report["servers"], &report["errors"]), (&3.into(), &0.into()));
        let mapped = report["mapped_reads"].as_u64().expect("a number");
        assert_eq!(mapped > 0, transport != "tcp", "{transport}: {report}");
        place.run(&["check", &history]).expect(0);
    }
    let people = bench(&place, &["--distribution", "zipf", "--pipeline", "4"]).expect(0).stdout;
    assert!(people.contains("p99.9") && people.contains("write"), "{people}");
    assert_eq!(place.run(&["get", "key-00000001"]).expect(0).stdout.len(), 100, "the cluster was not a new one");
}

#[test]
fn an_open_loop_asks_for_as_many_as_it_is_told() {
    let place = Place::new(3);
    let _servers = Cluster::serve(&place);
    let number = |value: &Value| value.as_u64().expect("a number");
    for transport in ["tcp", "shm"] {
        let args = ["--rate", "300", "--transport", transport, "--history", "h.jsonl", "--json"];
        // A stalled machine completes too few operations in half a second: measure again.
        let mut reports = (0..60).map(|_| {
            let report = bench(&place, &args).expect(0).json();
            place.run(&["check", "h.jsonl"]).expect(0);
            report
        });
        let report = reports.find(|report| number(&report["open_loop"]["not_done"]) < 60).expect("a run that keeps up");
        let (open_loop, read) = (&report["open_loop"], number(&report["read"]["ops"]));
        let done = read + number(&report["write"]["ops"]);
        assert_eq!((&open_loop["wanted_per_s"], &report["errors"]), (&300.0.into(), &0.into()), "{report}");
        assert!(number(&open_loop["wanted"]).abs_diff(150) <= 6, "half a second, give or take one a client: {report}");
        assert_eq!(done + number(&open_loop["not_done"]), number(&open_loop["wanted"]), "{report}");
        // Far less than the servers can, and than a closed loop would ask of them.
        assert!(done > 75, "{report}");
        let late = ["late_p50_us", "late_p99_us"].map(|field| open_loop[field].as_f64().expect("a number"));
        assert!(late[0] > 0.0 && late.is_sorted(), "{report}");
        let mapped = number(&report["mapped_reads"]);
        assert_eq!((mapped > 0, mapped <= read), (transport == "shm", true), "{report}");
    }
    let people = bench(&place, &["--rate", "300"]).expect(0).stdout;
    assert!(
        people.contains("300 operations a second were scheduled") && people.contains("scheduling delay"),
        "{people}"
    );
    let closed = bench(&place, &["--json"]).expect(0).json();
    assert!(closed["open_loop"].is_null(), "{closed}");
}

#[test]
fn rates_that_make_no_sense_are_wrong_usage() {
    let place = Place::new(1);
    for rate in ["0", "-5", "nan", "inf", "20000000", "fast", ""] {
        let refused = place.run(&["bench", "--rate", rate]).expect(2);
        assert!(refused.stderr.contains("--rate") && refused.stderr.contains("more than 0"), "{refused:#?}");
    }
    let refused = place.run(&["bench", "--rate", "1", "--seconds", "0.5"]).expect(2);
    assert!(refused.stderr.contains("schedules no operation within --seconds"), "{refused:#?}");
    assert!(place.left_behind().is_empty(), "{:?}", place.left_behind());
}

#[test]
fn histories_that_are_not_linearizable_are_rejected() {
    let place = Place::new(1);
    let write = r#"{"client":0,"op":"w","key":"k","value":"one","version":1,"call":0,"ret":10,"ok":true}"#;
    let again = r#"{"client":0,"op":"w","key":"k","value":"two","version":2,"call":20,"ret":30,"ok":true}"#;
    let good = r#"{"client":1,"op":"r","key":"k","value":"two","version":2,"call":25,"ret":35,"ok":true}"#;
    let stale = r#"{"client":2,"op":"r","key":"k","value":"one","version":1,"call":40,"ret":50,"ok":true}"#;
    let lost = r#"{"client":2,"op":"r","key":"k","call":40,"ret":50,"ok":true}"#;
    let judge = |lines: &[&str]| {
        std::fs::write(place.path().join("h.jsonl"), lines.join("\n")).expect("a file");
        place.run(&["check", "h.jsonl"])
    };
    let fine = judge(&[write, again, good]).expect(0);
    assert!(fine.stdout.contains("3 operations on 1 keys"), "{fine:#?}");
    for bad in [stale, lost] {
        let rejected = judge(&[write, again, good, bad]).expect(1);
        assert_eq!(rejected.stdout.matches("NOT linearizable (").count(), 2, "both checkers: {rejected:#?}");
        assert!(rejected.stdout.contains("client   2"), "the witness names who saw it: {rejected:#?}");
    }
    let broken = judge(&[write, "{\"client\":0}"]).expect(1);
    assert!(broken.stderr.contains("line 2"), "{broken:#?}");
    let refused = place.run(&["--connect", place.addrs[0].as_str(), "check", "h.jsonl"]).expect(2);
    assert!(refused.stderr.contains("does not take --connect, because"), "{refused:#?}");
    assert!(place.run(&["check", "nowhere.jsonl"]).expect(1).stderr.contains("nowhere.jsonl"));
}

#[test]
fn a_history_is_read_as_editors_save_it_and_an_empty_one_proves_nothing() {
    let place = Place::new(1);
    let line = r#"{"client":0,"op":"w","key":"k","value":"v","version":1,"call":0,"ret":10,"ok":true}"#;
    std::fs::write(place.path().join("marked.jsonl"), format!("\u{feff}{line}\r\n")).expect("a file");
    assert_eq!(place.run(&["check", "marked.jsonl", "--json"]).expect(0).json()["operations"], 1);
    for empty in ["", "\n", "\u{feff}"] {
        std::fs::write(place.path().join("empty.jsonl"), empty).expect("a file");
        let check = place.run(&["check", "empty.jsonl"]).expect(1);
        assert!(check.stderr.contains("nothing to check"), "{check:?}");
    }
}

#[test]
fn wrong_flags_and_a_cluster_that_is_not_there_are_named() {
    let place = Place::new(3);
    for (args, wanted) in [
        (&["--system", "paxos"][..], "possible values: star"),
        (&["--read-share", "2"], "between 0 and 1"),
        (&["--seconds", "0"], "more than 0"),
        (&["--history", "h", "--value-size", "8"], "at least 24 bytes"),
        (&["--set", "limits.key_bytes_maxx=7"], "key_bytes_maxx"),
    ] {
        let wrong = place.run(&[&["bench"], args].concat()).expect(2);
        assert!(wrong.stderr.contains(wanted), "{args:?} should mention {wanted}: {wrong:#?}");
        assert_eq!(wrong.stdout, "");
    }
    let none = place.run(&["bench", "--connect", &place.addrs[0]]).expect(1);
    assert!(none.stderr.contains("is not serving"), "{none:#?}");
}

#[test]
fn star_knows_what_its_laboratory_takes() {
    let place = Place::new(1);
    for args in [&["bench", "--help"][..], &["help", "bench"]] {
        let help = place.run(args).expect(0).stdout;
        assert!(help.contains("Usage: star bench") && help.contains("--read-share"), "{help}");
    }
    for shell in ["bash", "zsh", "fish"] {
        let script = place.run(&["completions", shell]).expect(0).stdout;
        assert!(script.contains("read-share") && script.contains("if-version"), "{shell}: {script}");
    }
}
