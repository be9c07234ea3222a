//! Tests of real servers that have several times more keys than their stores hold.

mod compaction;
mod restart;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use serde_json::{Value, json};
use star::{BlockingClient, CasOutcome, Condition, ErrorCode, WriteOptions};
use star_test_support::{Cluster, Place, Run, Signal, Wire, pause, star, wait_until};

use crate::client::client_options;

const KEYS: usize = 12_000;

fn small_place(servers: u16) -> Place {
    let place = Place::new(servers).with_cluster("stars = 4");
    place.edit_config("[store]\n", "[store]\nentries_max = 3900\n");
    place
}

fn name(number: usize) -> String {
    format!("dir-{}/key-{number:05}", number / 1_000)
}

fn value(number: usize, round: usize) -> Bytes {
    format!("<{number} {round}>").repeat(8).into()
}

fn connect(addr: &str) -> BlockingClient {
    BlockingClient::connect(&[addr.to_owned()], client_options()).unwrap()
}

fn write(client: &BlockingClient, numbers: impl Iterator<Item = usize>, round: usize) {
    let objects: Vec<_> = numbers.map(|number| (name(number), value(number, round))).collect();
    for batch in objects.chunks(100) {
        let batch: Vec<_> = batch.iter().map(|(key, value)| (key.as_str(), value.clone())).collect();
        client.set_many(&batch).unwrap();
    }
}

fn list(client: &BlockingClient) -> Vec<String> {
    let mut keys: Vec<String> = Vec::new();
    loop {
        let page = client.list("dir-", keys.last().map(String::as_str), 1_000).unwrap();
        keys.extend(page.keys);
        if !page.more {
            return keys;
        }
    }
}

/// Reads and lists all keys through one server. `expected` returns the round of a key's last write.
fn check(addr: &str, expected: impl Fn(usize) -> Option<usize>) {
    let client = connect(addr);
    for numbers in (0..KEYS).collect::<Vec<_>>().chunks(200) {
        let keys: Vec<String> = numbers.iter().copied().map(name).collect();
        let found = client.get_many(&keys.iter().map(String::as_str).collect::<Vec<_>>()).unwrap();
        for (number, found) in numbers.iter().zip(found) {
            let found = found.map(|object| Bytes::copy_from_slice(&object.value));
            assert_eq!(found, expected(*number).map(|round| value(*number, round)), "{}", name(*number));
        }
    }
    let mut names: Vec<String> = (0..KEYS).filter(|number| expected(*number).is_some()).map(name).collect();
    names.sort();
    assert!(list(&client) == names);
}

fn index(addr: &str) -> Value {
    let status = Wire::ask_once(addr, &json!({"type": "STATUS"})).unwrap_or_default();
    status["server"]["storage"]["key_index"].clone()
}

fn filled(place: &Place) -> Cluster {
    let running = Cluster::serve(place);
    fill(place);
    running
}

fn fill(place: &Place) {
    write(&connect(&place.addrs[0]), 0..KEYS, 0);
    for addr in &place.addrs {
        wait_for_cold_keys(addr, KEYS * 2 / 3);
    }
}

/// Waits until more than `count` keys are only on disk. A server moves them there after it has acknowledged their writes.
#[track_caller]
fn wait_for_cold_keys(addr: &str, count: usize) {
    wait_until("most keys are only on disk", || index(addr)["cold_keys"].as_u64() > Some(count as u64));
}

/// Returns the only server, once its indexes have keys that its log has no more.
fn filled_with_short_log() -> (Place, Cluster) {
    let place = small_place(1);
    let running = Cluster::serve_with(&place, |_, command| _ = command.env("TEST_STAR_SEGMENT_BYTES", "262144"));
    fill(&place);
    wait_until("the first log file is freed", || !journal(&place, "a").join("log-1").exists());
    (place, running)
}

fn journal(place: &Place, server: &str) -> PathBuf {
    place.path().join(".star/journal/test").join(server)
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
}

/// Overwrites some bytes in the largest table that a stopped server uses, at a fraction of its length. Returns that table.
fn damage_table(place: &Place, server: &str, sixteenths: u64) -> PathBuf {
    damage_table_of(place, server, "index-", sixteenths)
}

/// Like [`damage_table`], among the indexes whose names begin with `prefix`.
fn damage_table_of(place: &Place, server: &str, prefix: &str, sixteenths: u64) -> PathBuf {
    let journal = journal(place, server);
    let mut indexes = files_in(&journal);
    indexes.retain(|index| index.file_name().unwrap().to_str().unwrap().starts_with(prefix));
    let mut tables: Vec<_> = indexes.iter().flat_map(|index| files_in(&index.join("tables"))).collect();
    tables.sort_by_key(|table| table.metadata().unwrap().len());
    for table in tables.into_iter().rev() {
        let offset = table.metadata().unwrap().len() * sixteenths / 16;
        fs::File::options().write(true).open(&table).unwrap().write_all_at(b"damaged", offset).unwrap();
        let report = place.run(&["store", "verify", journal.to_str().unwrap()]).stdout;
        if report.contains(&format!("/tables/{}\n", table.file_name().unwrap().display())) {
            return table;
        }
        // A stop during a compaction or a checkpoint leaves tables that the manifest does not have.
        eprintln!("{} is not in use", table.display());
    }
    panic!("`star store verify` has reported no damaged table of {server}")
}

#[test]
fn cold_keys_are_read_listed_and_replaced_and_survive_a_kill_of_all_servers() {
    let place = small_place(3);
    let mut running = filled(&place);
    let client = connect(&place.addrs[1]);
    write(&client, (0..KEYS).step_by(5), 1);
    for number in (1..KEYS).step_by(50) {
        let key = name(number);
        assert!(!matches!(client.compare_and_set(&key, Condition::IfAbsent, "x").unwrap(), CasOutcome::Written(_)));
        assert!(client.delete(&key, Condition::Always).unwrap().is_some());
    }
    let expected = |number: usize| (number % 50 != 1).then_some(usize::from(number.is_multiple_of(5)));
    place.addrs.iter().for_each(|addr| check(addr, expected));
    for addr in &place.addrs {
        // Blocking reads are the exception. A missing wait would cause one for most keys.
        assert!(index(addr)["blocking_reads"].as_u64().unwrap() < KEYS as u64 / 10, "{}", index(addr));
    }
    assert!(place.run(&["status", "--details"]).expect(0).stdout.contains("keys are only on disk"));
    running.kill_at_once(&place.names);
    place.names.iter().for_each(|name| running.start(name, &[]));
    running.wait_until_up();
    place.addrs.iter().for_each(|addr| check(addr, expected));
}

#[test]
fn a_server_that_was_stopped_or_has_lost_its_disk_catches_up() {
    let place = small_place(3);
    let mut running = filled(&place);
    running.stop("b", Signal::TERM);
    running.stop("c", Signal::TERM);
    fs::remove_dir_all(journal(&place, "c")).unwrap();
    running.start("b", &[]);
    running.start("c", &[]);
    running.wait_until_up();
    running.stop("b", Signal::TERM);
    let client = connect(&place.addrs[0]);
    write(&client, (0..KEYS).step_by(2), 1);
    (1..KEYS).step_by(50).for_each(|number| _ = client.delete(&name(number), Condition::Always).unwrap());
    running.start("b", &[]);
    running.wait_until_up();
    let expected = |number: usize| (number % 50 != 1).then_some(usize::from(number.is_multiple_of(2)));
    place.addrs.iter().for_each(|addr| check(addr, expected));
    running.stop_all(Signal::TERM);
    for server in ["b", "c"] {
        let run = place.run(&["--json", "store", "verify", journal(&place, server).to_str().unwrap()]).expect(0);
        assert_eq!(run.json()["objects"], KEYS - KEYS / 50);
    }
}

#[test]
fn writes_through_a_large_server_wait_for_the_checkpoints_of_a_small_one() {
    let place = small_place(2);
    let _running = Cluster::serve_with(&place, |name, command| {
        command.args((name == "a").then_some("--set=store.entries_max=1000000"));
    });
    write(&connect(&place.addrs[0]), 0..KEYS, 0);
    assert_eq!(index(&place.addrs[0])["cold_keys"], 0);
    wait_for_cold_keys(&place.addrs[1], KEYS / 2);
    check(&place.addrs[1], |_| Some(0));
}

#[test]
fn cold_objects_expire_and_keep_their_chunks() {
    let place = small_place(1).with("[limits]\nvalue_bytes_max = \"64 KiB\"");
    let mut running = Cluster::serve(&place);
    let client = connect(&place.addrs[0]);
    let put = |key: &str, value: Vec<u8>, options| {
        client.wait(client.client().unwrap().put(key, value, options, Condition::Always)).unwrap().unwrap();
    };
    let large: Vec<u8> = (0..9_000_000_u32).map(|byte| (byte % 251) as u8).collect();
    put("large", large.clone(), WriteOptions::default());
    for number in 0..300 {
        put(&format!("short-{number}"), vec![1], WriteOptions::default().ttl(Duration::from_secs(6)));
    }
    write(&client, 0..KEYS, 0);
    running.restart("a");
    wait_until("the objects have expired without a read", || {
        pause();
        let status = Wire::ask_once(&place.addrs[0], &json!({"type": "STATUS"})).unwrap_or_default();
        status["server"]["store"]["objects"] == KEYS + 1
    });
    assert!(*connect(&place.addrs[0]).get("large").unwrap().unwrap().value == *large);
}

#[test]
fn a_damaged_index_is_copied_again_from_the_other_servers() {
    let place = small_place(3);
    let mut running = filled(&place);
    running.stop("b", Signal::TERM);
    let table = damage_table(&place, "b", 4);
    let verify = || place.run(&["store", "verify", journal(&place, "b").to_str().unwrap()]);
    assert!(verify().expect(1).stdout.contains("a part of the key index"));
    running.start("b", &[]);
    running.wait_until_up();
    // A client may choose other servers. These lists make this one read all of its index.
    for directory in 0..KEYS / 1_000 {
        let list = json!({"type": "LIST", "prefix": format!("dir-{directory}/"), "limit": 1_000});
        let page = Wire::ask_once(&place.addrs[1], &list).unwrap();
        assert!(page["keys"].as_array().map_or(page["code"] == "NOT_SERVING", |keys| keys.len() == 1_000), "{page}");
    }
    check(&place.addrs[1], |_| Some(0));
    wait_until("the damaged table is replaced", || !table.exists());
    wait_until("the index is repaired", || index(&place.addrs[1])["damaged_stars"] == json!([]));
    running.wait_until_up();
    check(&place.addrs[1], |_| Some(0));
    running.stop_all(Signal::TERM);
    verify().expect(0);
}

#[test]
fn two_servers_with_damage_in_different_stars_repair_each_other() {
    let place = small_place(2);
    let mut running = filled(&place);
    running.stop_all(Signal::TERM);
    let tables =
        [("a", "index-0-"), ("b", "index-1-")].map(|(server, index)| damage_table_of(&place, server, index, 4));
    running.start("a", &[]);
    running.start("b", &[]);
    for (addr, table) in place.addrs.iter().zip(&tables) {
        wait_until("the damaged table is replaced", || {
            for directory in 0..KEYS / 1_000 {
                let list = json!({"type": "LIST", "prefix": format!("dir-{directory}/"), "limit": 1_000});
                Wire::ask_once(addr, &list);
            }
            !table.exists()
        });
    }
    running.wait_until_up();
    place.addrs.iter().for_each(|addr| check(addr, |_| Some(0)));
}

#[test]
fn a_former_member_repairs_the_only_member_although_another_server_is_joining() {
    let place = small_place(3);
    place.edit_config("stars = 4", "stars = 2\nreplicas = 2");
    let mut running = Cluster::serve(&place);
    let view = || place.run(&["--json", "status"]).json()["stars"][0].clone();
    write(&connect(&place.addrs[0]), 0..KEYS, 0);
    let [damaged, former]: [String; 2] = serde_json::from_value(view()["members"].clone()).unwrap();
    let new = place.names.iter().find(|name| ![&damaged, &former].contains(name)).unwrap();
    running.kill_at_once(&place.names);
    let table = damage_table_of(&place, &damaged, "index-0-", 4);
    running.start(&damaged, &[]);
    running.start(new, &[]);
    wait_until("the copy has reached the damage", || {
        place.addrs.iter().any(|addr| index(addr)["damaged_stars"] == json!([0])) && view()["learners"] == json!([new])
    });
    running.start(&former, &[]);
    wait_until("the damaged table is removed", || !table.exists());
    check(&place.addrs[0], |_| Some(0));
}

#[test]
fn the_only_server_answers_damaged_for_unreadable_keys_and_serves_the_others() {
    let place = small_place(1);
    let mut running = filled(&place);
    running.stop("a", Signal::TERM);
    let table = damage_table(&place, "a", 4);
    running.start("a", &[]);
    running.wait_until_up();
    let client = connect(&place.addrs[0]);
    let mut damaged = Vec::new();
    for number in 0..KEYS {
        match client.get(&name(number)) {
            Ok(found) => assert_eq!(*found.expect("the object").value, *value(number, 0)),
            Err(error) => {
                assert!(error.has_code(ErrorCode::Damaged) && error.is_index_damage(), "{error}");
                damaged.push(name(number));
            }
        }
    }
    assert!((1..200).contains(&damaged.len()), "{} keys", damaged.len());
    assert!(client.compare_and_set(&damaged[0], Condition::IfAbsent, "x").is_err());
    let advice = "--lose-objects";
    let read = place.run(&["get", &damaged[0]]).stderr;
    assert!(read.contains("`star status`") && !read.contains("--damaged"), "{read}");
    let status = place.run(&["status"]).stdout;
    assert!(status.lines().next().unwrap().contains(advice), "{status}");
    assert!(!status.to_lowercase().contains("keep all servers running"), "{status}");
    running.stop("a", Signal::TERM);
    let verify = place.run(&["store", "verify", journal(&place, "a").to_str().unwrap()]).expect(1);
    assert!(verify.stderr.contains(advice), "{}", verify.stderr);
    let named = format!("/tables/{}\n", table.file_name().unwrap().display());
    assert!(verify.stdout.contains(&named), "{}", verify.stdout);
    let report = verify.stdout.replace('"', "").replace("the first key", "").replace("the last key", "~");
    let gaps: Vec<_> = report.lines().filter_map(|line| line.split_once("between ")?.1.split_once(" and ")).collect();
    let is_reported = |key: &String| gaps.iter().any(|(start, end)| (*start..=*end).contains(&key.as_str()));
    assert!(damaged.iter().all(is_reported), "{report}");
    let unreported = (0..KEYS).map(name).filter(|key| !is_reported(key)).count();
    assert!(unreported > KEYS / 2, "{report}");
}

#[test]
fn a_restore_reads_an_index_that_its_server_cannot_open() {
    let (place, mut running) = filled_with_short_log();
    running.stop("a", Signal::TERM);
    let path = journal(&place, "a").display().to_string();
    let indexes = files_in(path.as_ref()).into_iter().filter(|index| index.join("tables").exists());
    for table in indexes.flat_map(|index| files_in(&index.join("tables"))) {
        let file = fs::File::options().write(true).open(table).unwrap();
        file.set_len(file.metadata().unwrap().len().saturating_sub(10)).unwrap();
    }
    let verify = place.run(&["store", "verify", &path]).expect(1);
    assert!(verify.stdout.contains("a server cannot open the key index: tables/"), "{}", verify.stdout);
    assert!(verify.stderr.contains("start it once with --lose-objects"), "{}", verify.stderr);
    place.run(&["store", "dump", &path]).expect(1);
    running.start("a", &[]);
    wait_until("the status names the command", || {
        place.run(&["status"]).stdout.lines().next().is_some_and(|line| line.contains("--lose-objects`"))
    });
    running.stop("a", Signal::TERM);

    let target = Place::new(1);
    let _running = Cluster::serve(&target);
    run_in_slices(&target, &["restore", &path, "--prefix", "dir-0/"]).expect(0);
    check(&target.addrs[0], |number| (number < 1_000).then_some(0));
    run_in_slices(&target, &["restore", &path]).expect(0);
    check(&target.addrs[0], |_| Some(0));
}

#[test]
fn the_only_server_and_a_salvage_lose_nothing_with_the_manifests() {
    let (place, mut running) = filled_with_short_log();
    running.kill_at_once(&place.names);
    let path = journal(&place, "a").display().to_string();
    let files = files_in(path.as_ref()).into_iter().flat_map(|index| files_in(&index));
    for manifest in files.filter(|file| file.file_name().unwrap().to_str().unwrap().starts_with('v')) {
        fs::write(manifest, "damaged").unwrap();
    }
    let verify = place.run(&["store", "verify", &path]).expect(1);
    assert!(verify.stdout.contains("nothing is lost"), "{}", verify.stdout);
    assert_eq!(place.run(&["--json", "store", "salvage", &path, "all.bak"]).expect(0).json()["objects"], KEYS);

    running.start("a", &[]);
    running.wait_until_up();
    check(&place.addrs[0], |_| Some(0));
    wait_until("the status counts the repairs", || place.run(&["status"]).stdout.contains("repairs since it started"));
    running.stop("a", Signal::TERM);
    place.run(&["store", "verify", &path]).expect(0);

    let index = files_in(path.as_ref()).into_iter().find(|index| index.join("current").exists()).unwrap();
    ["current", "manifest-copy"].iter().for_each(|name| fs::remove_file(index.join(name)).unwrap());
    let verify = place.run(&["store", "verify", &path]).expect(1);
    assert!(verify.stderr.contains("start it once with --lose-objects"), "{}", verify.stderr);
    let salvage = place.run(&["store", "salvage", &path, "rest.bak"]).expect(1);
    assert!(salvage.stderr.contains(&format!("{} is damaged", index.display())), "{}", salvage.stderr);
}

/// Runs a command whose slices of keys are small.
fn run_in_slices(place: &Place, args: &[&str]) -> Run {
    Run::of(&star(place.path(), args).env("TEST_STAR_SLICE_BYTES", "1000000").output().unwrap())
}

#[test]
fn tools_read_the_indexes_of_stopped_servers_and_merge_damaged_ones() {
    let place = small_place(2);
    let mut running = filled(&place);
    write(&connect(&place.addrs[0]), (0..KEYS).step_by(100), 1);
    let expected = |number: usize| Some(usize::from(number.is_multiple_of(100)));
    running.kill_at_once(&place.names);
    let journals = ["a", "b"].map(|server| journal(&place, server).display().to_string());
    let dump = run_in_slices(&place, &["--json", "store", "dump", &journals[0]]).expect(0).stdout;
    let dumped = dump.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let dumped: Vec<_> = dumped.map(|line| (line["key"].clone(), line["value"].clone())).collect();
    let text = |number| String::from_utf8(value(number, expected(number).unwrap()).into()).unwrap();
    let all: BTreeMap<_, _> = (0..KEYS).map(|number| (name(number), text(number))).collect();
    assert!(dumped == all.into_iter().map(|(key, value)| (key.into(), value.into())).collect::<Vec<_>>());

    damage_table(&place, "a", 1);
    let alone = run_in_slices(&place, &["--json", "store", "salvage", &journals[0], "alone.bak"]).expect(1).json();
    assert!(alone["stars"].as_array().unwrap().iter().any(|star| star["index_damaged"] == true), "{alone}");
    assert!((KEYS as u64 - 1_000..KEYS as u64).contains(&alone["objects"].as_u64().unwrap()), "{alone}");
    let both = run_in_slices(&place, &["--json", "store", "salvage", &journals[1], &journals[0], "both.bak"]);
    assert_eq!(both.expect(0).json()["objects"], KEYS);

    let target = Place::new(1);
    let _running = Cluster::serve(&target);
    run_in_slices(&target, &["restore", &journals[1], &journals[0]]).expect(0);
    check(&target.addrs[0], expected);
}

#[test]
fn a_restore_fills_the_gaps_of_an_index_from_a_damaged_one_that_a_former_member_has_kept() {
    let place = small_place(2);
    place.edit_config("stars = 4", "stars = 1");
    let mut running = filled(&place);
    let client = connect(&place.addrs[0]);
    // These values are in value files.
    let large = |number: usize| (format!("{}-large", name(number)), Bytes::from(value(number, 1).repeat(20)));
    let mut objects: Vec<_> = (0..KEYS).step_by(3).map(large).collect();
    for batch in objects.chunks(100) {
        client.set_many(&batch.iter().map(|(key, value)| (key.as_str(), value.clone())).collect::<Vec<_>>()).unwrap();
    }
    objects.extend((0..KEYS).map(|number| (name(number), value(number, 0))));
    running.kill_at_once(&place.names);
    damage_table(&place, "a", 4);
    let former_table = damage_table(&place, "b", 9);
    let [member, former] = ["a", "b"].map(|server| journal(&place, server));
    // Whether a server replaces its index before it joins again depends on timing, so the test moves it.
    let aside = place.path().join("index");
    fs::rename(former_table.ancestors().nth(2).unwrap(), &aside).unwrap();
    // So short a log still has all writes.
    fs::remove_file(former.join("log-1")).unwrap();

    let restore_and_count_missing = || {
        let target = Place::new(1);
        let _running = Cluster::serve(&target);
        run_in_slices(&target, &["restore", member.to_str().unwrap(), former.to_str().unwrap()]).expect(1);
        let restored = connect(&target.addrs[0]);
        let mut missing = 0_usize;
        for batch in objects.chunks(200) {
            let keys: Vec<&str> = batch.iter().map(|(key, _)| key.as_str()).collect();
            for ((key, value), found) in batch.iter().zip(restored.get_many(&keys).unwrap()) {
                match found {
                    Some(object) => assert_eq!(*object.value, **value, "{key}"),
                    None => missing += 1,
                }
            }
        }
        missing
    };
    assert!(restore_and_count_missing() > 0);
    fs::rename(aside, former.join("index-0-0")).unwrap();
    assert_eq!(restore_and_count_missing(), 0);
}

#[test]
fn a_client_that_attached_before_the_first_index_finds_cold_keys() {
    let place = small_place(2);
    let _running = Cluster::serve(&place);
    let client = connect(&place.addrs[0]);
    write(&client, 0..1, 0);
    assert!(client.contains(&name(0)).unwrap());
    assert_eq!(index(&place.addrs[0])["stars"], json!([]));
    assert!(place.run(&["index"]).expect(0).stdout.contains("a: all keys are in memory"));
    write(&client, 0..KEYS, 0);
    (0..KEYS).step_by(9).for_each(|number| assert!(client.contains(&name(number)).unwrap()));
    check(&place.addrs[1], |_| Some(0));
}
