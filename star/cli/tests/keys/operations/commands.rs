//! The commands of operators and clients in a closed cluster.

use std::{fs, path::Path};

use serde_json::json;
use star_control::{ControlPlane, plane::Revision};
use star_core::{config::Config, security::KEYS_DOCUMENT};
use star_test_support::{Process, Run, Signal, block_on, free_addr, star, wait_until};
use tempfile::TempDir;

use super::{assert_closed, assert_fails, assert_reads, assert_says, copy_folder};
use crate::keys::cluster::KeysCluster;

#[test]
fn a_list_of_keys_in_a_future_format_is_refused_and_stays() {
    const FUTURE: &[u8] = br#"{"format":5,"required":true,"keys":"unknown"}"#;
    let cluster = KeysCluster::closed(1, "");
    let config =
        Config::locate(Some(&cluster.place.config()), std::iter::empty(), &[]).expect("a configuration").config;
    let plane = || star::control_plane(&config).expect("a control plane");
    let read = || block_on(async { plane().get(KEYS_DOCUMENT).await }).expect("a response");
    let revision = read().map_or(Revision::ABSENT, |found| found.revision);
    block_on(async { plane().compare_and_set(KEYS_DOCUMENT, revision, FUTURE.into(), &[]).await }).expect("a write");
    for command in [&["list"][..], &["add", "app", "--admin"], &["revoke", "--all"]] {
        assert_fails(&cluster.run(&[&["keys"], command].concat()), "has format 5");
    }
    assert_eq!(read().expect("a document").value, FUTURE);
    assert_closed(&cluster.place.addrs[0]);
}

#[test]
fn an_export_brings_back_only_named_revoked_keys_and_needs_the_same_folder() {
    let cluster = KeysCluster::closed(1, "");
    let app = cluster.add_key("app", &["--write", ""]);
    let reader = cluster.add_key("reader", &["--read", "k*"]);
    cluster.run(&["set", "k", "v"]).expect(0);
    let listed = cluster.keys(&["list", "--json"]).stdout;
    assert_eq!(cluster.keys(&["export", "saved", "--json"]).json()["keys"], 2);

    cluster.keys(&["revoke", "--all"]);
    assert_eq!(cluster.keys(&["list"]).stdout, "no client keys\nkeys are required\n");
    assert_closed(&cluster.place.addrs[0]);
    for key in [&app, &reader] {
        assert_fails(&cluster.run_as(Some(key), &["get", "k"]), "key");
    }
    assert_fails(&cluster.run(&["keys", "export", "saved"]), "saved exists");

    assert_fails(&cluster.run(&["keys", "import", "saved"]), "skipped 2 keys");
    let named = ["import", "saved", "--json", "--allow-revoked=app", "--allow-revoked=reader"];
    assert_eq!(cluster.keys(&named).json()["added"], json!(["app", "reader"]));
    assert_eq!(cluster.keys(&["import", "saved", "--json"]).json()["added"], json!([]));
    assert_eq!(cluster.keys(&["list", "--json"]).stdout, listed);
    assert_reads(&cluster, &app, "v");
    assert_reads(&cluster, &reader, "v");
    assert_fails(&cluster.run_as(Some(&reader), &["set", "k", "w"]), "may not");

    let other = KeysCluster::closed(1, "");
    let saved = cluster.path().join("saved");
    assert_fails(&other.run(&["keys", "import", saved.to_str().expect("UTF-8")]), "another key folder");
}

#[test]
fn adding_a_server_without_the_folder_says_what_is_missing() {
    let cluster = KeysCluster::closed(1, "");
    let machine = TempDir::new().expect("a directory");
    let addr = free_addr();
    let mut add = star(machine.path(), &["server", "add", "x", &addr, "--connect", &cluster.place.addrs[0]]);
    add.env("STAR_STORE__DIRECTORY", machine.path().join("shm"));
    let _adding = Process::spawn(add.stderr(cluster.open_log("x")));
    wait_until("it names the key folder", || cluster.log("x").contains("key folder"));
    assert_eq!(fs::read_dir(machine.path()).expect("a directory").count(), 0);
}

#[test]
fn a_server_is_added_with_only_an_address_and_the_folder_and_takes_over() {
    let cluster = KeysCluster::closed(1, "");
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run(&["set", "k", "v"]).expect(0);
    let machine = TempDir::new().expect("a directory");
    let addr = free_addr();
    let mut add = star(machine.path(), &["server", "add", "x", &addr, "--connect", &cluster.place.addrs[0]]);
    add.env("STAR_STORE__DIRECTORY", machine.path().join("shm"));
    copy_folder(&cluster.folder(), &machine.path().join("keys"));
    let mut added = Process::spawn(add.stderr(cluster.open_log("x")));
    wait_until("x requires keys", || cluster.security().get("x").is_some_and(|status| status.keys_revision > 0));
    cluster.wait_until_up();
    assert_closed(&addr);

    cluster.run_as(Some(&key), &["server", "drain", "a", "--no-wait"]).expect(1);
    cluster.run(&["server", "drain", "a", "--timeout", "1min"]).expect(0);
    let status = cluster.status();
    assert!(status["stars"].as_array().expect("stars").iter().all(|star| star["members"] == json!(["x"])), "{status}");
    assert_reads(&cluster, &key, "v");

    // The saved configuration must lead to the folder too.
    added.kill();
    let mut serve = star(machine.path(), &["serve", "--name", "x"]);
    serve.env("STAR_STORE__DIRECTORY", machine.path().join("shm"));
    let _restarted = Process::spawn(serve.stderr(cluster.open_log("x")));
    assert_closed(&addr);
    assert_reads(&cluster, &key, "v");
}

#[test]
fn a_server_is_added_with_the_configuration_of_the_cluster() {
    let mut cluster = KeysCluster::closed(1, "");
    let key = cluster.add_key("app", &["--write", ""]);
    let addr = free_addr();
    cluster.add("x", &addr, &[]);
    wait_until("x serves", || cluster.run_as(Some(&key), &["set", "k", "v", "--connect", &addr]).code == Some(0));
    assert_closed(&addr);
    assert_reads(&cluster, &key, "v");
}

#[test]
fn keys_and_revocations_survive_a_recovery() {
    let mut cluster = KeysCluster::closed(3, "");
    let key = cluster.add_key("app", &["--write", ""]);
    let revoked = cluster.add_key("gone", &["--write", ""]);
    cluster.keys(&["revoke", "gone"]);
    cluster.run(&["set", "k", "v"]).expect(0);
    let recover = ["server", "recover", "--name", "a", "--others-stopped"];
    cluster.kill("a");
    cluster.kill("c");
    assert_fails(&cluster.run(&recover), "servers are running: b at");
    cluster.kill("b");
    cluster.run(&recover).expect(0);

    cluster.start("a", &[]);
    assert_closed(&cluster.place.addrs[0]);
    assert_reads(&cluster, &key, "v");
    assert_fails(&cluster.run_as(Some(&revoked), &["get", "k"]), "key");
    let new = cluster.add_key("new", &["--write", ""]);
    cluster.run_as(Some(&new), &["set", "k", "after"]).expect(0);
    assert_reads(&cluster, &key, "after");
}

#[test]
fn star_up_with_a_folder_is_closed() {
    let cluster = KeysCluster::stopped(3, "");
    cluster.keys(&["init"]);
    let mut up = cluster.place.up(&[]);
    cluster.place.addrs.iter().for_each(|addr| assert_closed(addr));
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run_as(Some(&key), &["set", "k", "v"]).expect(0);
    assert_reads(&cluster, &key, "v");
    assert_eq!(up.stop(Signal::INT), Some(0));
}

#[test]
fn backup_restore_model_and_shell_need_only_a_key_file() {
    let cluster = KeysCluster::closed(1, "");
    let admin = cluster.add_key("root", &["--admin"]);
    let shop = cluster.add_key("shop", &["--write", "shop/"]);
    let machine = TempDir::new().expect("a directory");
    let command = |key: &Path, args: &[&str]| {
        let mut command = star(machine.path(), args);
        command.env("STAR_KEY_FILE", key);
        command
    };
    let run = |key: &Path, args: &[&str]| Run::of(&command(key, args).output().expect("the program runs"));

    fs::write(machine.path().join("script"), "set shop/a first\nget shop/a\n").expect("a file");
    let script = fs::File::open(machine.path().join("script")).expect("a file");
    let shell = Run::of(&command(&shop, &["shell"]).stdin(script).output().expect("the program runs"));
    assert_says(&shell.expect(0).stdout, "first");

    let model = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/models/xor.onnx");
    assert_fails(&run(&shop, &["model", "push", "xor", model]), "may not");
    run(&admin, &["model", "push", "xor", model]).expect(0);
    assert_says(&run(&admin, &["model", "ls"]).expect(0).stdout, "xor");

    run(&admin, &["backup", "all.bak"]).expect(0);
    run(&shop, &["backup", "shop.bak", "--prefix", "shop/"]).expect(0);
    for backup in ["all.bak", "shop.bak"] {
        run(&shop, &["set", "shop/a", "changed"]).expect(0);
        run(&admin, &["restore", backup, "--overwrite"]).expect(0);
        assert_eq!(run(&shop, &["get", "shop/a"]).expect(0).stdout, "first");
    }
}
