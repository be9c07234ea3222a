//! Tests of backups, restores and `star store` with objects that have chunks, attributes or expiry times.

use std::{collections::BTreeMap, fs, io::Read, path::Path, process::Command, time::Duration};

use serde_json::{Value, json};
use star::{BlockingClient, Condition, Encoding, Expiry, ObjectInfo, Version, WriteOptions};
use star_core::Clock;
use star_test_support::{Cluster, Place, Process, Signal, run_with_input, star, wait_until};

use crate::{
    client::connect,
    locate::{Location, all_values},
};

const JOURNAL: &str = ".star/journal/test/a";

fn with_limit(limit: &str) -> Place {
    Place::new(1).with(&format!("[limits]\nvalue_bytes_max = \"{limit}\""))
}

/// Builds a text in which every line is unique, so that it can be found in any file.
fn text(name: &str, lines: usize) -> String {
    (0..lines).map(|line| format!("<{name} {line:09}>\n")).collect::<Vec<_>>().concat()
}

fn described() -> WriteOptions {
    WriteOptions::default().content_type("text/plain").metadata("owner", "me").ttl(Duration::from_hours(24))
}

fn put(client: &BlockingClient, key: &str, value: impl Into<String>, options: WriteOptions) {
    client.put(key, value.into(), options, Condition::Always).expect("written");
}

/// Returns each object's description without its version, and a hash of its bytes.
fn objects(client: &BlockingClient) -> BTreeMap<String, (ObjectInfo, u64)> {
    let describe = |key: String| {
        let mut info = client.stat(&key).expect("an answer").expect("an object");
        info.version = Version(0);
        let hash = xxhash_rust::xxh3::xxh3_64(&client.get(&key).expect("an answer").expect("an object").value);
        (key, (info, hash))
    };
    client.list("", None, 1000).expect("keys").keys.into_iter().map(describe).collect()
}

fn counts(report: &str) -> Value {
    let last: Value = serde_json::from_str(report.lines().last().expect("a line")).expect("JSON");
    json!([last["restored"], last["unchanged"], last["others"], last["expired"]])
}

/// Overwrites a text in all files that have it, and returns whether one did.
fn damage(files: impl IntoIterator<Item = impl AsRef<Path>>, text: &str) -> bool {
    let mut is_found = false;
    for path in files {
        let mut bytes = fs::read(&path).expect("a file");
        while let Some(at) = memchr::memmem::find(&bytes, text.as_bytes()) {
            bytes[at] = b'!';
            fs::write(&path, &bytes).expect("written");
            is_found = true;
        }
    }
    is_found
}

#[test]
fn a_restore_reproduces_large_objects_and_descriptions() {
    let from = with_limit("256 KiB");
    let to = with_limit("1 MiB");
    let _servers = (Cluster::serve(&from), Cluster::serve(&to));
    let old = connect(&from);
    let new = connect(&to);
    let large = text("large", 300_000);
    let mut as_json = described();
    as_json.encoding = Encoding::Json;
    put(&old, "large", large.clone(), described());
    put(&old, "medium", text("medium", 30_000), WriteOptions::default());
    put(&old, "json", "[1]", as_json);
    put(&old, "empty", "", described());
    old.set("plain", "value").expect("written");
    let wanted = objects(&old);
    assert_eq!(from.run(&["backup", "all.bak", "--json"]).expect(0).json()["objects"], 5);
    let file = from.path().join("all.bak");
    let restore = |flags: &[&str], code| {
        counts(&to.run(&[&["restore", "--json", file.to_str().expect("UTF-8")], flags].concat()).expect(code).stdout)
    };
    assert_eq!(restore(&[], 0), json!([5, 0, 0, 0]));
    assert_eq!(objects(&new), wanted);
    assert!(new.stat("large").expect("an answer").expect("an object").version.0 > 1 << 32);
    assert_eq!(restore(&[], 0), json!([0, 5, 0, 0]));

    // Only the last byte differs; only the attributes differ; a large object has replaced a small one.
    let mut same_deadline = described();
    same_deadline.expiry = Expiry::AtMs(wanted["large"].0.expires_ms.expect("a deadline"));
    put(&new, "large", large.trim_end().to_owned() + "!", same_deadline);
    new.set("empty", "").expect("written");
    new.set("plain", large).expect("written");
    let changed = objects(&new);
    assert_eq!(restore(&[], 1), json!([0, 2, 3, 0]));
    assert_eq!(restore(&["--damaged", "--overwrite"], 0), json!([0, 0, 0, 0]));
    assert_eq!(objects(&new), changed);
    assert_eq!(restore(&["--overwrite"], 0), json!([3, 2, 0, 0]));
    assert_eq!(objects(&new), wanted);
}

#[test]
fn an_object_that_has_expired_since_the_backup_is_not_restored() {
    let place = Place::new(1);
    let _server = Cluster::serve(&place);
    let client = connect(&place);
    let mut ttl = Duration::from_millis(250);
    wait_until("a backup is faster than the expiry", || {
        ttl *= 2;
        put(&client, "session", "old", WriteOptions::default().ttl(ttl));
        place.run(&["backup", "all.bak", "--json"]).expect(0).json()["objects"] == 1
    });
    let latest = Clock.unix_ms() + ttl.as_millis() as u64;
    client.set("session", "new").expect("written");
    wait_until("the object has expired", || Clock.unix_ms() > latest);
    let restored = place.run(&["restore", "all.bak", "--overwrite"]).expect(0);
    assert_eq!(restored.stdout, "0 objects restored, 0 unchanged, 1 expired\n");
    assert_eq!(client.get("session").expect("an answer").expect("an object").value, "new");
}

#[test]
fn a_backup_starts_an_object_again_whose_chunks_were_deleted() {
    let place = with_limit("256 KiB").without_journals();
    // In a nearly full store, the chunks of a replaced object are deleted at once.
    let _server = Cluster::serve_with(&place, |_, command| {
        command.arg("--set=store.capacity_bytes=16777216");
    });
    let client = connect(&place);
    put(&client, "a", text("a", 930_000), WriteOptions::default());
    put(&client, "b", "old", described());
    let mut backup = Process::spawn(star(place.path(), &["backup", "-", "--timeout=60s"]));
    let mut pipe = backup.stdout.take().expect("a pipe");
    let mut bytes = vec![0; 100];
    pipe.read_exact(&mut bytes).expect("the start of the backup");
    backup.signal(Signal::STOP);
    put(&client, "a", "new", described());
    // Its description was listed already.
    put(&client, "b", "new", WriteOptions::default().content_type("text/new"));
    wait_until("the old chunks are deleted", || client.capacity().expect("an answer").used_bytes < 1 << 20);
    backup.signal(Signal::CONT);
    pipe.read_to_end(&mut bytes).expect("the rest");
    assert!(backup.wait().expect("it ends").success());

    let wanted = objects(&client);
    client.delete_prefix("").expect("deleted");
    let restored = run_with_input(place.path(), &["restore", "-", "--json"], &bytes).expect(0);
    assert_eq!((counts(&restored.stdout), objects(&client)), (json!([2, 0, 0, 0]), wanted));
}

#[test]
fn a_mapped_store_shows_objects_and_names_one_with_a_damaged_chunk() {
    let place = with_limit("64 KiB").without_journals();
    let mut server = Cluster::serve_with(&place, |_, command| {
        command.arg("--set=store.capacity_bytes=4194304");
    });
    let client = connect(&place);
    let large = text("large", 10_000);
    put(&client, "large", large.clone(), described());
    put(&client, "small", "value", described());
    let info = client.stat("large").expect("an answer").expect("an object");
    let file = "stores/test/a";
    assert_eq!(place.run(&["store", "stat", file, "--json"]).expect(0).json()["objects"], 2);
    assert!(place.run(&["store", "verify", file]).expect(0).stdout.contains("2 objects intact"));
    assert_eq!(place.run(&["store", "dump", file]).expect(0).stdout.lines().count(), 2);
    let dumped = place.run(&["store", "dump", file, "--json", "--prefix=large"]).expect(0).json();
    let wanted = json!({
        "status": "OK", "key": "large", "value": large, "version": info.version, "modified_ms": info.modified_ms,
        "expires_ms": info.expires_ms, "content_type": "text/plain", "metadata": {"owner": "me"},
    });
    assert!(dumped == wanted);

    server.kill("a");
    assert!(damage([place.path().join(file)], "<large 000005000>"));
    let verified = place.run(&["store", "verify", file]).expect(1).stdout;
    assert!(verified.contains("1 object intact, 1 error\n  \"large\": a part of the object"), "{verified}");
    let dumped = place.run(&["store", "dump", file]).expect(1);
    assert!(dumped.stdout.ends_with("\t5\tsmall\n") && dumped.stdout.lines().count() == 1, "{dumped:#?}");
    assert!(dumped.stderr.contains("missing: large"), "{dumped:#?}");
}

#[test]
fn journals_give_whole_objects_and_name_one_with_a_damaged_chunk() {
    let place = with_limit("64 KiB");
    let small_files = |_: &str, command: &mut Command| {
        command.env("TEST_STAR_SEGMENT_BYTES", "262144").arg("--set=store.capacity_bytes=1048576");
    };
    let mut server = Cluster::serve_with(&place, small_files);
    let client = connect(&place);
    put(&client, "large", text("large", 100_000), described());
    put(&client, "small", text("small", 100), described());
    wait_until("snapshots have replaced the first log files", || {
        (0..50).for_each(|_| put(&client, "filler", text("filler", 50), WriteOptions::default()));
        let logs = fs::read_dir(place.path().join(JOURNAL)).expect("a journal").flatten();
        let mut logs = logs.filter(|entry| entry.file_name().to_string_lossy().starts_with("log-"));
        !place.path().join(JOURNAL).join("log-1").exists()
            && logs.all(|log| {
                !String::from_utf8_lossy(&fs::read(log.path()).unwrap_or_default()).contains("<large 000005000>")
            })
    });
    put(&client, "recent", text("recent", 5_000), described());
    let wanted = objects(&client);
    place.run(&["backup", "all.bak"]).expect(0);
    let live = place.run(&["store", "verify", "stores/test/a", "--json"]).expect(0).json();
    assert_eq!(live["damage"], json!([]), "evicted chunks are not damaged");
    server.stop("a", Signal::TERM);

    assert_eq!(place.run(&["store", "verify", JOURNAL, "--json"]).expect(0).json()["objects"], 4);
    let dumped = place.run(&["store", "dump", JOURNAL]).expect(0).stdout;
    let sizes: Vec<_> = dumped.lines().map(|line| line.split_once('\t').expect("a version").1.to_owned()).collect();
    assert_eq!(sizes, wanted.iter().map(|(key, (info, _))| format!("{}\t{key}", info.size)).collect::<Vec<_>>());
    let other = with_limit("128 KiB");
    let _other_server = Cluster::serve(&other);
    let new = connect(&other);
    let restore = |name: &str, code| {
        new.delete_prefix("").expect("deleted");
        other.run(&["restore", place.path().join(name).to_str().expect("UTF-8")]).expect(code).stderr
    };
    restore(JOURNAL, 0);
    assert_eq!(objects(&new), wanted);
    place.run(&["store", "salvage", JOURNAL, "saved.bak"]).expect(0);
    restore("saved.bak", 0);
    assert_eq!(objects(&new), wanted);

    let values = all_values(&place.path().join(JOURNAL));
    let chunk = values.iter().find(|value| value.read_start(7) == b"<large ").expect("a chunk");
    values.iter().filter(|value| value.key == chunk.key).for_each(Location::damage);
    let mut rest = wanted.clone();
    rest.remove("large");
    assert_eq!(place.run(&["store", "verify", JOURNAL, "--json"]).expect(1).json()["damaged_values"], json!(["large"]));
    assert_eq!(place.run(&["store", "dump", JOURNAL]).expect(1).stdout, "");
    assert!(restore(JOURNAL, 1).contains("unreadable, not restored: large\n"));
    assert_eq!(objects(&new), rest);
    let salvaged = place.run(&["store", "salvage", JOURNAL, "saved.bak", "--json"]).expect(1).json();
    assert_eq!((&salvaged["objects"], &salvaged["unreadable_keys"]), (&json!(3), &json!(["large"])));
    assert!(restore("saved.bak.incomplete-1", 1).contains("not in the backup: \"large\""));
    assert_eq!(objects(&new), rest);

    let _server = Cluster::serve_with(&place, small_files);
    assert!(place.run(&["backup", "failed.bak"]).expect(1).stderr.starts_with("damaged: large\n"));
    assert_eq!(
        counts(&place.run(&["restore", "all.bak", "--damaged", "--json"]).expect(0).stdout),
        json!([1, 0, 0, 0])
    );
    assert_eq!(objects(&connect(&place)), wanted);
}
