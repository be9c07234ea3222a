//! Tests of real servers whose disks are slow, full or damaged, and of reading values that were evicted from memory to disk.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use bytes::Bytes;
use serde_json::Value;
use star::Condition;
use star_test_support::{Cluster, Place, child_args, wait_until};

use crate::client::connect;

/// Returns the names of the servers that are full members of every star.
fn members(place: &Place) -> Vec<String> {
    let status = place.status();
    let stars = status["stars"].as_array().cloned().unwrap_or_default();
    let is_in = |name: &&String| {
        let has = |star: &Value| {
            let list = |what: &str| star[what].as_array().cloned().unwrap_or_default();
            list("members").contains(&(**name).clone().into()) && !list("joining").contains(&(**name).clone().into())
        };
        !stars.is_empty() && stars.iter().all(has)
    };
    place.names.iter().filter(is_in).cloned().collect()
}

#[test]
fn the_cluster_continues_without_a_server_whose_disk_is_slow() {
    let place = Place::new(3);
    let library = place.path().join("slow_sync.so");
    let slow = place.path().join("slow");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/slow_sync.c");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl").status();
    assert!(built.expect("this test needs a C compiler (cc)").success());
    let _running = Cluster::serve_with(&place, |name, command| {
        if name == "c" {
            command.env("LD_PRELOAD", &library).env("SLOW_WHILE", &slow);
        }
    });
    place.run(&["set", "key", "0"]).expect(0);
    fs::write(&slow, "").expect("a file");
    let mut last = 0;
    let mut set = || {
        last += 1;
        place.run(&["set", "key", &last.to_string()]).expect(0);
        last
    };
    wait_until("c has left all stars", || {
        set();
        members(&place) == ["a", "b"]
    });
    let status = place.run(&["status"]).expect(0).stdout;
    assert!(status.contains("the disk of c is slow"), "{status}");
    assert!(place.run(&["server", "list"]).expect(0).stdout.contains("its disk"));
    fs::remove_file(&slow).expect("the flag file exists");
    wait_until("c is back", || members(&place) == ["a", "b", "c"]);
    let last = set();
    let got = place.run(&["get", "key", "--connect", &place.addrs[2]]).expect(0).stdout;
    assert_eq!(got.trim(), last.to_string());
}

#[test]
fn a_server_that_left_returns_after_deletes_on_a_small_disk() {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount"]).arg(std::env::current_exe().expect("this program"));
    let output =
        command.args(child_args("disks::fill_and_free_a_small_disk")).output().expect("this test needs unshare");
    assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:#?}");
}

/// Mounts a file system, so it runs in a mount namespace of its own.
#[test]
#[ignore = "child process"]
fn fill_and_free_a_small_disk() {
    let place = Place::new(3).with("[journal]\ndirectory = \".star/journal\"");
    let journal = place.path().join(".star/journal/test/c");
    fs::create_dir_all(&journal).expect("a mount point");
    let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", "size=256m", "none"]).arg(&journal).status();
    assert!(mounted.expect("mount runs").success());
    let _running = Cluster::serve(&place);
    wait_until("all are members", || members(&place) == ["a", "b", "c"]);
    let client = connect(&place);
    let large = Bytes::from(value(0).repeat(4));
    let mut keys = Vec::new();
    let mut write = || {
        keys.push(format!("key-{}", keys.len()));
        // A write may be refused while c has no space and is still a member.
        let _ = client.set(&keys[keys.len() - 1], large.clone());
    };
    wait_until("c has left all stars", || {
        (0..8).for_each(|_| write());
        members(&place) == ["a", "b"]
    });
    // These alone exceed the space that c has left.
    (0..25).for_each(|_| write());
    let (last, others) = keys.split_last().expect("keys");
    for key in &others[..others.len() - 5] {
        client.delete(key, Condition::Always).expect("a delete");
    }
    wait_until("c is back", || members(&place) == ["a", "b", "c"]);
    place.run(&["get", last, "--connect", &place.addrs[2], "--output", "got"]).expect(0);
    assert!(fs::read(place.path().join("got")).expect("a file") == large);
}

fn value(number: usize) -> Vec<u8> {
    let word = format!("{number} ");
    let mut value = word.repeat((1 << 20) / word.len() + 1).into_bytes();
    value.truncate(1 << 20);
    value
}

/// Reads all keys through server c, and checks their values. Returns false if a read fails.
fn c_has_all(place: &Place, count: usize) -> bool {
    (0..count).all(|number| {
        let file = place.path().join("got");
        let to = format!("@{}", file.display());
        let got = place.run(&["get", &format!("key-{number}"), "--connect", &place.addrs[2], "--output", &to[1..]]);
        if got.code == Some(0) {
            assert!(fs::read(&file).expect("a file") == value(number), "key-{number}");
        }
        got.code == Some(0)
    })
}

mod soak {
    use super::*;

    #[test]
    fn evicted_values_are_read_from_disk_and_damaged_ones_are_never_returned() {
        const COUNT: usize = 100;
        let place = Place::new(3);
        let mut running = Cluster::serve(&place);
        let file = place.path().join("value");
        // Three times, so that snapshots are taken and value files are compacted.
        for number in (0..3 * COUNT).map(|number| number % COUNT) {
            fs::write(&file, value(number)).expect("a file");
            place.run(&["set", &format!("key-{number}"), &format!("@{}", file.display())]).expect(0);
        }
        assert!(c_has_all(&place, COUNT));
        running.kill("c");
        let journal = place.path().join(".star/journal/test/c");
        let files = fs::read_dir(&journal).expect("a journal").map(|entry| entry.expect("an entry").path());
        let values: Vec<PathBuf> = files.filter(|path| path.to_string_lossy().contains("values-")).collect();
        assert!(!values.is_empty(), "the store has 64 MiB");
        for path in values {
            let mut bytes = fs::read(&path).expect("values");
            bytes.iter_mut().skip(1000).step_by(1 << 19).for_each(|byte| *byte ^= 1);
            fs::write(path, bytes).expect("values");
        }
        place.remove_log("c");
        running.start("c", &[]);
        wait_until("c serves every value", || c_has_all(&place, COUNT));
        assert!(!running.process("c").has_exited());
        let log = place.log("c");
        assert!(log.contains("its checksum is wrong"), "{log}");
        assert!(!journal.with_file_name("c.damaged-1").exists());
    }
}
