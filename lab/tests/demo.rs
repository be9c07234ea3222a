//! `star demo` on a small directory: all proofs hold, and nothing is left behind.

use std::{fs, path::PathBuf};

use star_test_support::{Place, Process, Signal, run, star, star_program, wait_until};

fn fill(place: &Place) {
    fs::create_dir_all(place.path().join("tree/inner")).expect("a directory");
    for number in 0..12_usize {
        let bytes: Vec<u8> = (0..number * 1000).map(|place| (place * 31 + number) as u8).collect();
        fs::write(place.path().join(format!("tree/inner/file-{number}")), bytes).expect("a file");
    }
    fs::write(place.path().join("tree/read me.txt"), "blanks in the name").expect("a file");
}

fn remove_tree(place: &Place) {
    fs::remove_dir_all(place.path().join("tree")).expect("a directory");
}

#[test]
fn every_object_is_proved_at_every_server() {
    let place = Place::new(1).with_default_lease();
    fill(&place);
    let demo =
        |seconds| place.run(&["demo", "tree", "--servers", "3", "--seconds", seconds, "--json"]).expect(0).json();
    let has_load =
        |report: &serde_json::Value| ["read", "write"].iter().all(|part| report[part]["ops"].as_u64() > Some(100));
    // A busy machine needs more time for that many operations. Exit code 0 means that a run's proofs hold.
    let report = ["1", "10", "60"].into_iter().map(demo).find(has_load).expect("over 100 reads and writes");
    assert_eq!((&report["passed"], &report["objects"], &report["servers"]), (&true.into(), &13.into(), &3.into()));
    let checks = report["checks"].as_array().expect("checks");
    assert!(checks.len() == 7 && checks.iter().all(|check| check["passed"] == true), "{report}");
    assert_eq!(report["changed_on_disk"], serde_json::json!([]));
    // Each of the four byte-for-byte proofs asks every server for every object, and mostly its mapped store too.
    let proofs: Vec<_> = checks.iter().filter(|check| check["mapped"].as_u64() > Some(0)).collect();
    assert_eq!(proofs.len(), 4, "{report}");
    for proof in proofs {
        let (compared, mapped) = (proof["compared"].as_u64(), proof["mapped"].as_u64());
        assert_eq!(compared.zip(mapped).map(|(compared, mapped)| compared - mapped), Some(13 * 3), "{proof}");
    }
    let by_server = report["reads_by_server"].as_object().expect("servers");
    assert!(by_server.len() == 3 && by_server.values().all(|reads| reads.as_u64() > Some(0)), "{report}");
    remove_tree(&place);
    assert_eq!(place.left_behind(), Vec::<PathBuf>::new());
}

#[test]
fn people_get_a_table() {
    let place = Place::new(1).with_default_lease();
    fill(&place);
    let run = place
        .run(&["demo", "tree", "--servers", "2", "--seconds", "0.2", "--limit", "30KiB", "--memory-only"])
        .expect(0);
    for wanted in ["all proofs hold", "dirty reads", "mapped reads", "p99", "skipped"] {
        assert!(run.stdout.contains(wanted), "{wanted} is missing: {run:#?}");
    }
    assert!(run.stderr.contains("✓ stored"), "{run:#?}");
}

#[test]
fn ctrl_c_ends_it_and_leaves_nothing() {
    let place = Place::new(1).with_default_lease();
    fill(&place);
    let log = place.path().join("demo.err");
    let err = fs::File::create(&log).expect("a file");
    let mut command = star(place.path(), &["demo", "tree", "--servers", "3", "--seconds", "60"]);
    let mut running = Process::spawn(command.stderr(err));
    let id = running.id();
    wait_until("the load runs", || fs::read_to_string(&log).is_ok_and(|text| text.contains("byte for byte")));
    assert_eq!(running.stop(Signal::INT), Some(130));
    fs::remove_file(log).expect("a file");
    remove_tree(&place);
    assert_eq!(place.left_behind(), Vec::<PathBuf>::new());
    assert!(!std::env::temp_dir().join(format!("star-demo-{id}")).exists(), "the logs are gone");
}

/// Containers have 64 MiB of shared memory unless they are told otherwise, and some have none.
#[test]
fn a_cluster_starts_with_shared_memory_read_only_or_on_a_small_disk() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("object"), "v").expect("a file");
    for options in ["size=64m", "size=64m,ro"] {
        let script = format!("mount -t tmpfs -o {options} none /dev/shm && exec \"$0\" demo --servers 3 .");
        let output = std::process::Command::new("unshare")
            .args(["--map-root-user", "--mount", "sh", "-c", &script])
            .arg(star_program())
            .current_dir(directory.path())
            .output()
            .expect("this test needs unshare");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && text.contains("the stores are in"), "{options}: {output:?}");
    }
}

#[test]
fn wrong_arguments_and_a_wrong_configuration_are_named() {
    let place = Place::new(1);
    for (args, wanted) in [
        (&["demo", "--seconds", "-1"][..], "-1"),
        (&["--connect", place.addrs[0].as_str(), "demo"], "does not take --connect, because"),
    ] {
        let wrong = place.run(args).expect(2);
        assert!(wrong.stderr.contains(wanted) && wrong.stdout.is_empty(), "{args:?}: {wrong:#?}");
    }
    let text = "[cluster]\nname = \"x\"\n\n[limits]\nkey_bytes_maxx = 7\n";
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("config.toml"), text).expect("a file");
    let wrong = run(directory.path(), &["demo"]).expect(2);
    assert!(wrong.stderr.starts_with("error: config.toml:5: limits.key_bytes_maxx"), "{wrong:#?}");
    assert!(wrong.stderr.contains("key_bytes_max`") && wrong.stderr.contains("hint:"), "{wrong:#?}");
}
