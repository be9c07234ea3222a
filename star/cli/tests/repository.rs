//! Tests of backup repositories through the commands: increments, a replaced cluster, damage, and prunes.
//!
//! Each command that opens a repository spends half a second on its passphrase, so the tests run few.

mod errors;
mod interruptions;

use std::{collections::BTreeMap, fs, path::PathBuf, process::Command};

use bytes::Bytes;
use serde_json::{Value, json};
use star_test_support::{Cluster, Place, Run, star};
use xxhash_rust::xxh3::xxh3_64;

use crate::client::connect;

const PASSPHRASE: &str = "correct horse";
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Returns a command for the repository `repo` in `place`. No S3 server or key of the test's own environment reaches it.
fn command(place: &Place, args: &[&str]) -> Command {
    let mut command = star(place.path(), args);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
        command.env_remove(name);
    }
    command.env("AWS_EC2_METADATA_DISABLED", "true").env("no_proxy", "*");
    command.env("AWS_CONFIG_FILE", "/dev/null").env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null");
    command.env("STAR_REPO", "repo").env("STAR_REPO_PASSPHRASE", PASSPHRASE);
    command
}

fn output(command: &mut Command) -> Run {
    Run::of(&command.output().expect("star is built"))
}

fn run(place: &Place, args: &[&str]) -> Run {
    output(&mut command(place, args))
}

/// Returns bytes that do not compress.
fn random_bytes(seed: u64, length: u64) -> Bytes {
    let word = |index: u64| xxh3_64(&((seed << 32) | index).to_le_bytes()).to_le_bytes();
    let words: Vec<[u8; 8]> = (0..length / 8).map(word).collect();
    Bytes::copy_from_slice(words.as_flattened())
}

/// Returns the sizes of the files below a directory of `place`.
fn files(place: &Place, directory: &str) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    let mut directories = vec![place.path().join(directory)];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                Ok(metadata) => _ = found.insert(entry.path(), metadata.len()),
                // A running backup has renamed it.
                Err(_) => {}
            }
        }
    }
    found
}

#[track_caller]
fn number(line: &Value, field: &str) -> u64 {
    line[field].as_u64().unwrap_or_else(|| panic!("no {field} in {line}"))
}

#[test]
fn a_run_reads_and_sends_only_changes_and_a_prune_frees_the_rest() {
    let place = Place::new(1).with("[limits]\nvalue_bytes_max = \"1 MiB\"");
    let _server = Cluster::serve(&place);
    let client = connect(&place);
    let keys: Vec<String> = (0..200).map(|number| format!("small/{number:03}")).collect();
    let objects: Vec<_> = keys.iter().zip(0..).map(|(key, seed)| (key.as_str(), random_bytes(seed, KIB))).collect();
    client.set_many(&objects).expect("written");
    client.set("large/kept", random_bytes(1000, 2 * MIB)).expect("written");
    client.set("large/deleted", random_bytes(1001, 2 * MIB)).expect("written");
    run(&place, &["repo", "init"]).expect(0);
    let first = run(&place, &["backup", "--json"]).expect(0).json();
    assert_eq!([number(&first, "objects"), number(&first, "object_bytes")], [202, 4 * MIB + 200 * KIB]);
    assert!(number(&first, "sent_bytes") > 4 * MIB, "{first}");

    client.set("small/007", random_bytes(2000, KIB)).expect("written");
    client.delete_prefix("large/deleted").expect("deleted");
    let second = run(&place, &["backup", "--json"]).expect(0).json();
    assert_eq!(number(&second, "objects"), 201);
    assert_eq!(number(&second, "read_bytes"), KIB);
    assert!(number(&second, "sent_bytes") < 48 * KIB, "{second}");

    let size = || files(&place, "repo/packs").values().sum::<u64>();
    let before = size();
    let pruned = run(&place, &["repo", "prune", "--keep-last", "1", "--json"]).expect(0).json();
    assert_eq!([&pruned["removed"], &pruned["kept"]], [&json!([first["run"]]), &json!([second["run"]])]);
    assert!(before - size() >= 2 * MIB && number(&pruned, "freed_bytes") == before - size(), "{pruned}");
    let listed = run(&place, &["repo", "list", "--json"]).expect(0).json();
    assert!(listed["run"] == second["run"] && listed["state"] == "complete" && listed["objects"] == 201, "{listed}");

    client.delete_prefix("").expect("deleted");
    assert_eq!(run(&place, &["restore", "--json"]).expect(0).json()["restored"], 201);
    for (key, seed, length) in [("small/006", 6, KIB), ("small/007", 2000, KIB), ("large/kept", 1000, 2 * MIB)] {
        let is_equal = client.get(key).expect("read").expect(key).value[..] == random_bytes(seed, length)[..];
        assert!(is_equal, "{key}");
    }
}

#[test]
fn a_value_without_chunks_is_read_in_pieces_and_only_changed_ones_are_sent() {
    let place = Place::new(1).without_journals();
    let _server = Cluster::serve(&place);
    let client = connect(&place);
    run(&place, &["repo", "init"]).expect(0);
    let mut value = random_bytes(1, 9 * MIB).to_vec();
    for sent_mib in [9, 1] {
        *value.last_mut().expect("bytes") ^= 1;
        client.set("plain", value.clone()).expect("written");
        let line = run(&place, &["backup", "--json"]).expect(0).json();
        assert_eq!([number(&line, "read_bytes"), number(&line, "sent_bytes") / MIB], [9 * MIB, sent_mib]);
    }
    client.delete_prefix("").expect("deleted");
    run(&place, &["restore"]).expect(0);
    assert!(client.get("plain").expect("read").expect("restored").value[..] == value[..]);
}

#[test]
fn equal_keys_and_versions_of_another_cluster_are_read_again() {
    let old = Place::new(1).without_journals();
    let new = Place::new(1).without_journals();
    let _servers = [Cluster::serve(&old), Cluster::serve(&new)];
    assert_eq!(connect(&old).set("key", "old").expect("written"), connect(&new).set("key", "new").expect("written"));
    run(&old, &["repo", "init"]).expect(0);
    run(&old, &["backup"]).expect(0);
    let conflicts_after_backup = |bug: &str| {
        assert_eq!(new.shell(&format!("rm -rf repo && cp -a '{}/repo' repo", old.path().display())), "");
        output(command(&new, &["backup"]).env("STAR_PLANTED_BUG", bug)).expect(0);
        let restored = run(&new, &["restore", "--run", "2", "--dry-run", "--json"]);
        let totals: Value = serde_json::from_str(restored.stdout.lines().last().expect("a line")).expect("JSON");
        number(&totals, "others")
    };
    if cfg!(debug_assertions) {
        assert_eq!(conflicts_after_backup("backup-trusts-versions"), 1, "the check below would find this bug");
    }
    assert_eq!(conflicts_after_backup(""), 0);
    // The later run could be that of a half-restored cluster.
    let unclear = run(&new, &["restore"]).expect(1);
    assert!(unclear.stderr.contains("another cluster than run 1-"), "{unclear:#?}");
    let listed = run(&new, &["repo", "list"]).expect(0);
    assert!(listed.stdout.contains("cluster") && listed.stderr.contains("--remove"), "{listed:#?}");
}

#[test]
fn damage_costs_only_its_objects_and_the_next_run_replaces_them() {
    let place = Place::new(1).without_journals();
    let _server = Cluster::serve(&place);
    let client = connect(&place);
    run(&place, &["repo", "init"]).expect(0);
    client.set("logs/today", random_bytes(1, 300 * KIB)).expect("written");
    run(&place, &["backup"]).expect(0);
    let (pack, _) = files(&place, "repo/packs").into_iter().max_by_key(|(_, size)| *size).expect("a pack");
    client.set("photos/cat", random_bytes(2, 300 * KIB)).expect("written");
    run(&place, &["backup"]).expect(0);
    let intact = fs::read(&pack).expect("the pack");
    fs::remove_file(&pack).expect("the pack");
    fs::write(&pack, vec![0; intact.len()]).expect("a file");

    // A restore that read the other pack would record its damage.
    client.delete_prefix("photos/").expect("deleted");
    assert_eq!(run(&place, &["restore", "--bucket", "photos", "--json"]).expect(0).json()["restored"], 1);
    assert!(files(&place, "repo/damage").is_empty());

    let verified = run(&place, &["repo", "verify", "--json"]).expect(1).json();
    assert_eq!(verified["status"], "INCOMPLETE");
    assert_eq!(verified["runs"][1]["unreadable_keys"], json!(["logs/today"]), "{verified}");
    let restored = run(&place, &["restore", "--json"]).expect(1);
    assert_eq!(
        [&restored.json()["unchanged"], &restored.json()["unreadable_keys"]],
        [&json!(1), &json!(["logs/today"])]
    );
    assert!(restored.stderr.contains("may lack objects"), "{restored:#?}");
    assert_eq!(run(&place, &["repo", "prune", "--json"]).expect(1).json()["status"], "DAMAGED");

    let repaired = run(&place, &["backup", "--json"]).expect(0).json();
    assert_eq!(number(&repaired, "read_bytes"), 600 * KIB, "the damaged object and the restored one");
    assert!(number(&repaired, "sent_bytes") < 400 * KIB, "{repaired}");
    assert_eq!(run(&place, &["repo", "verify", "--run", "3", "--json"]).expect(0).json()["status"], "OK");

    assert_eq!(place.shell("rm repo/runs/3-*.end.1"), "");
    for code in [1, 0] {
        run(&place, &["repo", "verify", "--run", "3", "--quick"]).expect(code);
    }
    assert_eq!(place.shell("rm repo/runs/3-*.end.*"), "");
    assert!(run(&place, &["restore", "--dry-run"]).expect(1).stderr.contains("both records of the latest run, 3-"));
    // Without its marker, the run looks as if it had not finished.
    assert_eq!(place.shell("rm repo/finished/*"), "");
    assert!(run(&place, &["restore", "--dry-run"]).expect(1).stderr.contains("the later run 3-"));
    assert_eq!(run(&place, &["repo", "verify", "--json"]).expect(1).json()["unfinished"], json!([repaired["run"]]));
    let packs = files(&place, "repo/packs");
    for (loss, message) in
        [("rm repo/runs/*.end.*", "has data, but no finished run"), ("mv repo/runs .", "both records of run 1-")]
    {
        assert_eq!(place.shell(loss), "");
        assert!(run(&place, &["repo", "prune"]).expect(1).stderr.contains(message));
    }
    assert_eq!(files(&place, "repo/packs"), packs);
    assert_eq!(place.shell("mv runs repo && rm repo/keys/*"), "");
    assert!(run(&place, &["repo", "list"]).expect(1).stderr.contains("keys/ of"));
}

#[test]
fn a_run_without_records_fails_a_verification_and_keeps_its_values_until_it_is_given_up() {
    let place = Place::new(1).without_journals();
    let _server = Cluster::serve(&place);
    let client = connect(&place);
    run(&place, &["repo", "init"]).expect(0);
    client.set("deleted", "old").expect("written");
    run(&place, &["backup"]).expect(0);
    client.delete_prefix("deleted").expect("deleted");
    client.set("kept", "new").expect("written");
    assert_eq!(place.shell("mv repo/runs lost"), "");
    run(&place, &["backup"]).expect(0);

    let packs = files(&place, "repo/packs");
    let verified = run(&place, &["repo", "verify", "--quick", "--json"]).expect(1).json();
    assert_eq!([&verified["runs"][0]["status"], &verified["runs"][1]["status"]], ["INCOMPLETE", "OK"]);
    assert!(run(&place, &["repo", "prune"]).expect(1).stderr.contains("both records of run 1-"));
    assert_eq!(files(&place, "repo/packs"), packs);

    assert_eq!(place.shell("cp lost/* repo/runs"), "");
    run(&place, &["restore", "--run", "1"]).expect(0);
    assert_eq!(&client.get("deleted").expect("read").expect("restored").value[..], b"old");

    assert_eq!(place.shell("rm repo/runs/1-*.end.*"), "");
    assert!(run(&place, &["repo", "prune"]).expect(1).stderr.contains("both records of run 1-"));
    run(&place, &["repo", "prune", "--remove", "1"]).expect(0);
    run(&place, &["repo", "verify"]).expect(0);
    assert_eq!(place.shell("ls repo/finished | sed 's/-[0-9a-f]*//'").trim(), "1.pruned\n2");
}
