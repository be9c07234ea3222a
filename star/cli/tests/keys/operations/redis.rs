//! A closed cluster whose control plane is a real Redis, without and with TLS.

use std::{fs, path::Path};

use star_test_support::{RedisServer, ask_redis, free_port, wait_until};

use super::{
    assert_closed, assert_fails, assert_reads, assert_says,
    authority::Authority,
    failed_start,
    secrets::{assert_hidden, assert_hidden_in_files, secrets},
};
use crate::keys::cluster::{KeysCluster, WITHOUT_FOLDER};

const PASSWORD: &str = "password-of-this-test";

/// Starts a Redis that appends every write to a file in `redis-data`, uncompressed. `args` must make it listen at `port`.
fn start_redis(directory: &Path, port: u16, args: &[&str]) -> RedisServer {
    let data = directory.join("redis-data");
    fs::create_dir(&data).expect("a directory");
    let append_only = ["--save", "", "--appendonly", "yes", "--appendfsync", "always"];
    RedisServer::start_in(&data, port, &[&append_only, args].concat())
}

#[test]
fn a_server_without_the_folder_exits_on_redis() {
    let port = free_port();
    let mut cluster =
        KeysCluster::stopped(2, &format!("[control]\nbackend = \"redis\"\nredis_url = \"redis://127.0.0.1:{port}\""));
    let _redis = start_redis(cluster.path(), port, &["--port", &port.to_string()]);
    cluster.keys(&["init"]);
    cluster.start("a", &[]);
    wait_until("a requires keys", || cluster.security().get("a").is_some_and(|status| status.keys_revision > 0));
    assert_closed(&cluster.place.addrs[0]);

    // It has never run, so only Redis can tell it.
    assert_says(&failed_start(&mut cluster, "b", &WITHOUT_FOLDER), "this cluster requires keys");
    cluster.start("b", &[]);
    cluster.wait_until_up();
    assert_closed(&cluster.place.addrs[1]);
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run_as(Some(&key), &["set", "k", "v"]).expect(0);
    assert_reads(&cluster, &key, "v");
    let secrets = secrets(&cluster, &key);
    cluster.keys(&["revoke", "app"]);
    assert_fails(&cluster.run_as(Some(&key), &["get", "k"]), "key");

    cluster.kill("a");
    cluster.kill("b");
    let files = assert_hidden_in_files(&cluster, &secrets);
    let has_keys = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains("\"required\":true");
    assert!(files.iter().any(|path| fs::read(path).is_ok_and(has_keys)), "the data of Redis was not searched");
}

#[test]
fn an_unreadable_last_use_is_unknown_on_redis() {
    let port = free_port();
    let cluster =
        KeysCluster::stopped(1, &format!("[control]\nbackend = \"redis\"\nredis_url = \"redis://127.0.0.1:{port}\""));
    let _redis = start_redis(cluster.path(), port, &["--port", &port.to_string()]);
    cluster.keys(&["init"]);
    let cluster = cluster.started();
    for name in ["readable", "text", "json"] {
        cluster.add_key(name, &["--read", "a/"]);
        cluster.keys(&["new-secret", name]);
    }
    assert_says(&cluster.keys(&["revoke", "readable", "--old-secret"]).stdout, "Its last use: none recorded");

    // A document is a hash, so a string in its place makes every read fail.
    let script = "return redis.call('SET', string.sub(redis.call('KEYS', '*:keys')[1], 1, -5) .. 'key-use', 'x')";
    assert_eq!(ask_redis(port, &format!("EVAL \"{script}\" 0")).expect("a reply"), "+OK\r\n+OK\r\n");
    let text = cluster.keys(&["revoke", "text", "--old-secret"]);
    assert_says(&text.stdout, "Its last use: unknown");
    assert_says(&text.stderr, "cannot read the last uses");
    let json = cluster.keys(&["revoke", "json", "--old-secret", "--json"]).json();
    assert!(json["last_used_ms"].is_null() && json["last_use_error"].is_string(), "{json}");
    assert_fails(&cluster.run(&["keys", "revoke", "text", "--old-secret"]), "has no old secret");
}

/// Starts a Redis with TLS and a password, and returns a stopped cluster with a key folder for it, and its port.
fn with_tls() -> (KeysCluster, RedisServer, u16) {
    let port = free_port();
    let settings = format!(
        "[control]\nbackend = \"redis\"\nredis_url = \"rediss://127.0.0.1:{port}\"\n\
         redis_ca_file = \"redis-ca.crt\"\nredis_password_file = \"redis.password\""
    );
    let cluster = KeysCluster::stopped(1, &settings);
    let authority = Authority::new("Redis CA");
    authority.issue(cluster.path(), "127.0.0.1", 2200);
    let wrong_password = format!("not-the-{PASSWORD}");
    for (name, content) in [
        ("redis-ca.crt", &authority.certificate),
        ("wrong-ca.crt", &Authority::new("Another CA").certificate),
        ("redis.password", &format!("{PASSWORD}\n")),
        ("wrong.password", &wrong_password),
    ] {
        fs::write(cluster.path().join(name), content).expect("a file");
    }
    let args = format!(
        "--port 0 --tls-port {port} --tls-cert-file ../server.crt --tls-key-file ../server.key \
         --tls-auth-clients no --requirepass {PASSWORD}"
    );
    let redis = start_redis(cluster.path(), port, &args.split(' ').collect::<Vec<_>>());
    cluster.keys(&["init"]);
    (cluster, redis, port)
}

#[test]
fn a_wrong_ca_or_password_is_named_at_the_first_start_on_redis() {
    let (mut cluster, _redis, _) = with_tls();
    for (setting, why) in [
        ("control.redis_ca_file=wrong-ca.crt", "invalid peer certificate"),
        ("control.redis_password_file=wrong.password", "WRONGPASS"),
    ] {
        cluster.start("a", &["--set", setting]);
        wait_until(why, || cluster.log("a").contains(why));
        cluster.kill("a");
    }
    let log = failed_start(&mut cluster, "a", &["--set", "control.redis_password_file=absent.password"]);
    assert_says(&log, "absent.password");
    assert_hidden_in_files(&cluster, &[PASSWORD.to_owned()]);
}

#[test]
fn tls_and_a_password_file_work_on_redis() {
    let (cluster, _redis, port) = with_tls();
    let mut cluster = cluster.started();
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run_as(Some(&key), &["set", "k", "v"]).expect(0);
    assert_reads(&cluster, &key, "v");
    assert_closed(&cluster.place.addrs[0]);

    let secrets = [secrets(&cluster, &key), vec![PASSWORD.to_owned()]].concat();
    let in_url = format!("control.redis_url=rediss://:{PASSWORD}@127.0.0.1:{port}");
    for args in [&["config"][..], &["status", "--json"], &["config", "--set", &in_url]] {
        assert_hidden(&secrets, args[0], format!("{:?}", cluster.run(args).expect(0)).as_bytes());
    }
    cluster.kill("a");
    assert_hidden_in_files(&cluster, &secrets);
}
