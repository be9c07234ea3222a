//! Tests of `star store stat`, `verify` and `dump` on the journals (write-ahead logs and snapshots) of stopped servers.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use star_test_support::{Cluster, Place, Signal, wait_until};

/// Reads every file of a directory.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path());
    paths.map(|path| (path.clone(), fs::read(path).expect("a file"))).collect()
}

#[test]
fn a_journal_is_shown_checked_and_dumped_and_not_changed() {
    let place = Place::new(3);
    let mut servers = Cluster::serve(&place);
    place.run(&["set", "text", "a value"]).expect(0);
    place.run(&["set", "json", "[1.50]", "--json-value"]).expect(0);
    place.run(&["set", "text", "another"]).expect(0);
    place.run(&["set", "gone", "soon"]).expect(0);
    place.run(&["del", "gone"]).expect(0);

    let journal = place.path().join(".star/journal/test/a");
    let path = journal.to_str().expect("UTF-8");
    let refused = place.run(&["store", "dump", path]).expect(1);
    assert!(refused.stderr.contains("is in use by another process; stop that server first"), "{refused:#?}");
    let all = place.run(&["store", "stat"]).expect(0).stdout;
    assert!(all.contains("in use by a server") && all.contains("written by process"), "{all}");

    servers.stop_in_turn(Signal::TERM);
    let before = files(&journal);
    let all = place.run(&["store", "stat"]).expect(0).stdout;
    assert_eq!(all.matches("usable: a server can recover from it").count(), 3, "{all}");
    let stat = place.run(&["store", "stat", path, "--json"]).expect(0).json();
    assert_eq!((&stat["counts"], &stat["stars"], &stat["in_use"]), (&true.into(), &8.into(), &false.into()), "{stat}");
    assert!(stat["batches"].as_u64() > Some(4) && stat["incarnation"].is_u64(), "{stat}");
    let intact = place.run(&["store", "verify", path]).expect(0);
    assert!(intact.stdout.contains(": 2 objects and ") && intact.stdout.contains(" 0 errors"), "{intact:#?}");
    assert_eq!(place.run(&["store", "dump", path]).expect(0).stdout, "1\t6\tjson\n2\t7\ttext\n");
    let some = place.run(&["store", "dump", path, "--json", "--prefix", "js"]).expect(0).stdout;
    let line = "{\"status\":\"OK\",\"key\":\"json\",\"value\":[1.50],\"version\":1,\"modified_ms\":...}\n";
    assert!(star_test_support::is_match(line, &some), "{some}");
    assert!(files(&journal) == before, "reading changes nothing");

    fs::write(journal.join("incomplete"), "").expect("a file");
    let incomplete = place.run(&["store", "stat", path]).expect(0).stdout;
    assert!(incomplete.contains("not usable"), "{incomplete}");
    let refused = place.run(&["store", "dump", path]).expect(1);
    assert!(refused.stderr.contains("does not have all objects"), "{refused:#?}");
    fs::remove_file(journal.join("incomplete")).expect("the marker file exists");

    // The first batch begins after a block of 4096 bytes.
    let log = journal.join("log-1");
    let mut bytes = before[&log].clone();
    bytes[4100] ^= 1;
    fs::write(&log, bytes).expect("written");
    let damaged = place.run(&["store", "verify"]).expect(1);
    assert!(damaged.stdout.contains("log-1 is damaged: ") && damaged.stdout.contains(" 1 error\n"), "{damaged:#?}");
    assert!(damaged.stderr.contains("repairs the rest from other servers"), "{damaged:#?}");
    assert_eq!(damaged.stdout.matches(" 0 errors").count(), 2, "{damaged:#?}");
    assert!(place.run(&["store", "stat", path]).expect(0).stdout.contains("damaged: "));
    assert!(place.run(&["store", "dump", path]).expect(1).stderr.contains("star store salvage"));

    let no_journal = place.run(&["store", "stat", "."]).expect(1);
    assert!(no_journal.stderr.contains("a journal is a directory"), "{no_journal:#?}");
}

#[test]
fn stat_and_verify_include_the_journals_of_all_write_threads_but_no_archives() {
    let place = Place::new(1).with("[server]\nwriters = 2\n\n[limits]\nvalue_bytes_max = \"1 MiB\"");
    let mut servers = Cluster::serve(&place);
    wait_until("both write threads are up", || {
        place.run(&["status", "--json"]).stdout.matches(r#""state":"up""#).count() == 2
    });
    place.run(&["set", "key", "value"]).expect(0);
    servers.stop("a", Signal::TERM);
    for archive in ["a.damaged-1", "a.1.damaged-1"] {
        fs::create_dir(place.path().join(".star/journal/test").join(archive)).expect("a directory");
    }

    for verb in ["stat", "verify"] {
        let output = place.run(&["store", verb, "--json"]).expect(0).stdout;
        let reports = output.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"));
        let journals: Vec<String> =
            reports.filter_map(|report| Some(report["journal"].as_str()?.rsplit('/').next()?.to_owned())).collect();
        assert_eq!(journals, ["a", "a.1"], "{verb}: {output}");
    }
}
