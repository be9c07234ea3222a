//! Tests that real servers accept the writes that free space when memory, index entries, disk space or inodes have run out.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use bytes::Bytes;
use star::{CasOutcome, ClientError, Condition, ErrorCode, Options, StarClient, Version, WriteOptions};
use star_core::{
    Clock, Key, RequestId,
    message::{Request, RequestBody, ResponseBody},
    network::TcpClient,
};
use star_test_support::{Cluster, Place, Signal, block_on, run_on_tmpfs, time_limit, wait_until};

const MIB: usize = 1 << 20;

fn place(servers: u16) -> Place {
    Place::new(servers).with("[limits]\nvalue_bytes_max = \"8 MiB\"")
}

async fn connect(addrs: &[String]) -> StarClient {
    let options = Options { give_up_after: time_limit(), only_given: true, ..Options::default() };
    StarClient::connect(addrs, options).await.expect("a client")
}

/// A client repeats a blocked write until its timeout.
async fn connect_impatiently(addrs: &[String]) -> StarClient {
    let options = Options { give_up_after: Duration::from_secs(20), only_given: true, ..Options::default() };
    StarClient::connect(addrs, options).await.expect("a client")
}

fn from_reserve() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.uses_reserve = true;
    options
}

/// Returns false if a write was refused for lack of space.
#[track_caller]
fn is_accepted<T>(result: Result<T, ClientError>) -> bool {
    let Err(error) = result else { return true };
    assert!(error.has_code(ErrorCode::NoSpace), "{error}");
    false
}

/// Repeats a write until its outcome is known, and returns false if it was refused for lack of space.
///
/// A member with a full disk may delay an attempt beyond the client's timeout, and a restart breaks a connection.
async fn try_set(client: &StarClient, key: &str, value: Vec<u8>) -> bool {
    let (value, deadline) = (Bytes::from(value), Clock.now() + time_limit());
    loop {
        match client.set(key, value.clone()).await {
            Err(error) if error.has_code(ErrorCode::Unfinished) && Clock.now() < deadline => {}
            result => return is_accepted(result),
        }
    }
}

/// Writes ever smaller values under `fill/`, until even the smallest is refused.
async fn fill(client: &StarClient, sizes: &[usize]) {
    for bytes in sizes {
        let mut number = 0;
        while try_set(client, &format!("fill/{bytes}/{number}"), vec![1; *bytes]).await {
            number += 1;
        }
    }
}

/// Like [`fill`], and then waits until all stars refuse writes. Each leader learns of a full disk by itself, and views change meanwhile.
async fn fill_disk(client: &StarClient, sizes: &[usize]) {
    fill(client, sizes).await;
    let deadline = Clock.now() + time_limit();
    let mut refused_in_a_row = 0;
    while refused_in_a_row < 200 {
        assert!(Clock.now() < deadline, "writes are still accepted");
        let is_written = try_set(client, &format!("fill/star/{refused_in_a_row}"), b"value".into()).await;
        refused_in_a_row = if is_written { 0 } else { refused_in_a_row + 1 };
    }
}

/// Like [`fill`], and also uses the space that writes in flight have held. Unlike `set`, `put` waits for that.
async fn fill_memory(client: &StarClient, sizes: &[usize]) {
    fill(client, sizes).await;
    let mut number = 0;
    while is_accepted(
        client.put(&format!("fill/last/{number}"), vec![1; 900], WriteOptions::default(), Condition::Always).await,
    ) {
        number += 1;
    }
}

async fn wait_until_writes_are_accepted(client: &StarClient) {
    let deadline = Clock.now() + time_limit();
    while !try_set(client, "new", vec![2; 10_000]).await {
        assert!(Clock.now() < deadline, "the space does not come back");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Does what the S3 gateway does to delete a newest version: writes a record under a fence, and republishes the object `old`.
async fn delete_a_version(client: &StarClient, key: &str, old: &Bytes) {
    assert!(!try_set(client, "ordinary", vec![0; 1000]).await);
    let fence = client.create_fence(key).await.expect("a fence");
    client.put(&format!("record/{key}"), "record", from_reserve(), Condition::IfAbsent).await.expect("a record");
    let version = client.stat("old").await.expect("a read").expect("an object").version;
    let staged = client.concatenate(key, &[("old".to_owned(), version)]).await.expect("the bytes");
    let mut options = from_reserve();
    options.fence = Some(fence);
    let written = staged.commit(key, options, Condition::IfVersion(Version(0))).await.expect("a commit");
    assert!(matches!(written, CasOutcome::Written(_)));
    client.end_fence(key, fence).await.expect("the fence ends");
    assert!(client.get(key).await.expect("a read").expect("an object").value == old);
    assert_eq!(client.list("record/", None, 10).await.expect("a list").keys, [format!("record/{key}")]);
    client.delete_many(&[key.to_owned(), format!("record/{key}")]).await.expect("deletes");
}

#[test]
fn every_member_keeps_a_memory_reserve_also_after_a_restart() {
    let place = place(3).with_capacity("48 MiB").without_journals();
    let mut cluster = Cluster::serve_with(&place, |name, command| {
        if name == "c" {
            command.args(["--set", "store.capacity_bytes=40MiB"]);
        }
    });
    let old = Bytes::from(vec![7; 4 * MIB]);
    block_on(async {
        let client = connect(&place.addrs).await;
        client.set("old", old.clone()).await.expect("a write");
        fill_memory(&client, &[MIB, 30_000, 900]).await;
        for addr in &place.addrs {
            delete_a_version(&connect(std::slice::from_ref(addr)).await, "current", &old).await;
        }
        cluster.restart("b");
        // This replaces the broken connection, on which a write would have an unknown outcome.
        client.status().await;
        delete_a_version(&client, "current", &old).await;

        let mut copies = 0;
        while is_accepted(
            client.put(&format!("fill/copy/{copies}"), vec![3; 100_000], from_reserve(), Condition::Always).await,
        ) {
            copies += 1;
        }
        assert!((30..50).contains(&copies), "the reserve has 5 MiB, and took {copies} values");
        client
            .put("last", "record", from_reserve(), Condition::Always)
            .await
            .expect("large values leave space for records");
        client.delete_prefix("fill/").await.expect("deletes");
        wait_until_writes_are_accepted(&client).await;
    });
}

#[test]
fn a_full_index_has_a_bounded_reserve_that_a_new_member_can_copy() {
    let place = place(3).without_journals();
    place.edit_config("[store]\n", "[store]\nentries_max = 64\n");
    let mut cluster = Cluster::serve(&place);
    let old = Bytes::from("old");
    block_on(async {
        let client = connect(&place.addrs).await;
        client.set("old", old.clone()).await.expect("a write");
        fill_memory(&client, &[10]).await;
        delete_a_version(&client, "current", &old).await;
        let mut records = 0;
        while is_accepted(client.put(&format!("fill/{records}"), "", from_reserve(), Condition::Always).await) {
            records += 1;
        }
        assert_eq!(records, 12);
        cluster.kill("c");
        fs::remove_file(place.stores().join("test/c")).expect("the store of c");
        cluster.start("c", &[]);
        cluster.wait_until_up();
        client.delete_prefix("fill/").await.expect("deletes");
        wait_until_writes_are_accepted(&client).await;
    });
}

/// Returns a cluster whose journals and control plane are on the small disk of [`run_on_tmpfs`], and that disk.
fn on_the_small_disk(servers: u16) -> (Cluster, PathBuf) {
    let disk = PathBuf::from(std::env::var_os("STAR_TEST_SMALL").expect("the parent test mounts a disk"));
    let remounted = Command::new("mount").args(["-o", "remount,nr_inodes=1000"]).arg(&disk).status();
    assert!(remounted.expect("mount runs").success());
    let place = place(servers).with(&format!("[service]\ndirectory = \"{}/star\"", disk.display()));
    fs::create_dir(disk.join("foreign")).expect("a directory");
    (Cluster::serve(&place), disk.join("foreign"))
}

fn take_all_bytes(directory: &Path) {
    let mut file = File::options().create(true).append(true).open(directory.join("bytes")).expect("a file");
    for bytes in [MIB, 1] {
        while file.write_all(&vec![1; bytes]).is_ok() {}
    }
}

fn take_all_inodes(directory: &Path) {
    let first = fs::read_dir(directory).expect("a directory").count();
    assert!((first..2000).any(|number| File::create(directory.join(number.to_string())).is_err()));
}

#[test]
fn deletes_and_restarts_work_after_another_program_took_all_bytes_on_a_small_disk() {
    run_on_tmpfs("reserve::without_bytes", 400);
}

#[test]
fn deletes_and_restarts_work_after_another_program_took_all_inodes_on_a_small_disk() {
    run_on_tmpfs("reserve::without_inodes", 400);
}

#[test]
#[ignore = "child process"]
fn without_bytes() {
    delete_on_a_full_disk(take_all_bytes);
}

#[test]
#[ignore = "child process"]
fn without_inodes() {
    delete_on_a_full_disk(take_all_inodes);
}

fn delete_on_a_full_disk(take_all: fn(&Path)) {
    let (mut cluster, foreign) = on_the_small_disk(3);
    let old = Bytes::from(vec![7; 600_000]);
    block_on(async {
        let client = connect(&cluster.addrs).await;
        client.set("old", old.clone()).await.expect("a write");
        take_all(&foreign);
        fill_disk(&client, &[300_000, 10]).await;
        delete_a_version(&client, "current", &old).await;

        cluster.stop_all(Signal::KILL);
        take_all(&foreign);
        cluster.place.names.clone().iter().for_each(|name| cluster.start(name, &[]));
        client.delete_many(&["absent".to_owned()]).await.expect("the servers have started");
        take_all(&foreign);
        fill_disk(&client, &[10]).await;
        delete_a_version(&client, "current", &old).await;
        fs::remove_dir_all(foreign).expect("the other program's files");
        wait_until_writes_are_accepted(&client).await;
    });
}

#[test]
fn a_preserved_journal_is_named_before_deletes_on_a_small_disk() {
    run_on_tmpfs("reserve::beside_an_archive", 150);
}

#[test]
#[ignore = "child process"]
fn beside_an_archive() {
    let (mut cluster, foreign) = on_the_small_disk(1);
    cluster.stop_all(Signal::TERM);
    let archive = foreign.with_file_name("star/journal/test/a.damaged-1");
    fs::create_dir_all(archive.join("index-0-1")).expect("a directory");
    fs::write(archive.join("index-0-1/table"), vec![1; 3 * MIB]).expect("a file");
    cluster.start("a", &[]);
    cluster.wait_until_up();
    take_all_bytes(&foreign);
    block_on(async { fill_disk(&connect(&cluster.addrs).await, &[10]).await });
    let summary = || cluster.place.run(&["status"]).stdout.lines().next().unwrap_or_default().to_owned();
    wait_until("the disk is full", || summary().contains("delete objects"));
    let advice = summary();
    assert!(advice.find("a.damaged-1 (up to 3").expect(&advice) < advice.find("delete objects").unwrap());
    wait_until("the log names it", || cluster.log("a").contains("a.damaged-1"));
    fs::remove_dir_all(archive).expect("the archive");
    assert!(!summary().contains("damaged-1"));
}

#[test]
fn requests_are_answered_while_the_journal_cannot_be_written_on_a_small_disk() {
    run_on_tmpfs("reserve::without_ballast", 150);
}

#[test]
#[ignore = "child process"]
fn without_ballast() {
    let (cluster, foreign) = on_the_small_disk(1);
    block_on(async {
        let client = connect(&cluster.addrs).await;
        let keys: Vec<String> = (0..300).map(|number| format!("{number:03}{}", "k".repeat(1000))).collect();
        for key in &keys {
            client.set(key, "value").await.expect("a write");
        }
        let ballast = foreign.with_file_name("star/journal/test/a/ballast-0");
        fs::remove_file(ballast).expect("the ballast");
        take_all_bytes(&foreign);
        let mut deleted = 0;
        let delete = |number: usize| {
            let key = Key::new(&keys[number]);
            let request_id = RequestId::Text(number.to_string().into());
            Request::from(RequestBody::Delete { key, condition: Condition::Always, request_id })
        };
        let impatient = connect_impatiently(&cluster.addrs).await;
        let error = loop {
            match impatient.call(delete(deleted)).await {
                Ok(_) => deleted += 1,
                Err(error) => break error,
            }
            take_all_bytes(&foreign);
        };
        assert!(error.has_code(ErrorCode::Unfinished) && error.to_string().contains("Remove other files"), "{error}");
        let connection = TcpClient::new(cluster.addrs[0].clone(), Options::default().network);
        let retried = connection.call(&delete(deleted)).await.expect("a response").body;
        assert!(matches!(&retried, ResponseBody::Error(it) if it.code == ErrorCode::Unfinished), "{retried:?}");
        let error = client.delete(&keys[deleted + 1], Condition::Always).await.expect_err("a refusal");
        assert!(
            error.has_code(ErrorCode::NoSpace) && error.to_string().contains("cannot write its journal"),
            "{error}"
        );
        assert_eq!(client.list("", None, 1000).await.expect("a list").keys, keys[deleted..]);
        assert_eq!(client.get(&keys[deleted]).await.expect("a read").expect("an object").value, "value");

        fs::remove_dir_all(foreign).expect("the other program's files");
        wait_until_writes_are_accepted(&client).await;
        assert_eq!(client.get(&keys[deleted]).await.expect("a read"), None, "the unfinished delete is applied");
        assert_eq!(cluster.log("a").matches("writes are blocked").count(), 1);
    });
}

#[test]
fn a_server_answers_for_members_that_can_neither_write_nor_leave_on_a_small_disk() {
    run_on_tmpfs("reserve::beside_blocked_members", 300);
}

#[test]
#[ignore = "child process"]
fn beside_blocked_members() {
    let disk = PathBuf::from(std::env::var_os("STAR_TEST_SMALL").expect("the parent test mounts a disk"));
    let place = place(3);
    let _running = Cluster::serve_with(&place, |name, command| {
        if name != "a" {
            command.arg(format!("--set=journal.directory={}", disk.display()));
        }
    });
    block_on(async {
        let client = connect(&place.addrs[..1]).await;
        let long_key = |number: usize| format!("{number:03}{}", "k".repeat(1000));
        client.set("old", "old").await.expect("a write");
        take_all_bytes(&disk);
        fill_disk(&client, &[10]).await;
        delete_a_version(&client, "current", &Bytes::from("old")).await;

        let impatient = connect_impatiently(&place.addrs[..1]).await;
        let mut number = 0;
        let error = loop {
            for name in ["b", "c"] {
                let _ = fs::remove_file(disk.join("test").join(name).join("ballast-0"));
            }
            take_all_bytes(&disk);
            if let Err(error) = impatient.delete(&long_key(number), Condition::Always).await {
                break error;
            }
            number += 1;
        };
        assert!(error.to_string().contains("cannot write its journal"), "{error}");
        fs::remove_file(disk.join("bytes")).expect("the other program's file");
        wait_until_writes_are_accepted(&client).await;
    });
}
