//! The services of a cluster that requires keys, and a managed Redis whose password is in a file.

use std::{fs, os::unix::fs::PermissionsExt, process::Command};

use serde_json::json;
use star_test_support::{Run, Wire, ask_redis, is_running};

use crate::support::{ManagedPlace, files, server_program};

const PASSWORD: &str = "from a \"file\" 4711";

/// Runs `star` with the configuration of the place, and checks that it succeeds.
fn star(place: &ManagedPlace, args: &[&str]) -> Run {
    let mut command = Command::new(server_program());
    command.args(args).arg("--config").arg(place.config()).current_dir(place.config().with_file_name(""));
    let done = Run::of(&command.env_remove("STAR_KEY_FILE").output().expect("star runs"));
    assert_eq!(done.code, Some(0), "{args:?}: {done:#?}");
    done
}

fn assert_healthy_and_closed(place: &ManagedPlace) {
    let (code, services) = place.status();
    assert_eq!((code, &services[1]["state"]), (0, &json!("running")), "{services}");
    for server in 0..place.ports.len() {
        assert_eq!(services[1]["processes"][server]["health"], "healthy", "{services}");
        let answer = Wire::connect(&place.addr(server)).ask(&json!({"type": "GET", "key": "k"}));
        assert!(answer["status"] == "ERROR" && answer.to_string().contains("STAR_KEY_FILE"), "{answer}");
    }
}

/// Returns the answer of Redis to a PING after these commands.
fn ping(place: &ManagedPlace, before: &str) -> String {
    ask_redis(place.redis_port, &format!("{before}PING")).expect("Redis answers and closes")
}

#[test]
fn a_closed_cluster_starts_reports_its_health_restarts_and_stops() {
    let place = ManagedPlace::new(3);
    star(&place, &["keys", "init"]);
    assert!(place.succeed(&["start", "objstore"]).stdout.contains("objstore: ready"));
    assert_healthy_and_closed(&place);
    star(&place, &["keys", "add", "app", "--write", ""]);
    star(&place, &["--key-file", "app.key", "set", "k", "kept"]);

    let before = place.pids();
    place.succeed(&["restart", "objstore"]);
    assert!(!before.iter().any(|pid| is_running(*pid)));
    assert_healthy_and_closed(&place);
    assert_eq!(star(&place, &["--key-file", "app.key", "get", "k"]).stdout, "kept");

    let pids = place.pids();
    let stopped = place.succeed(&["stop", "all", "--grace", "60s"]);
    assert!(!stopped.stderr.contains("killed"), "all end by themselves: {stopped:#?}");
    place.assert_nothing_left(&pids);

    let folder = place.config().with_file_name("keys");
    fs::rename(&folder, folder.with_file_name("moved")).expect("the key folder");
    let refused = place.call(&["start", "objstore"]);
    assert!(refused.code == Some(1) && refused.stderr.contains("there is no key folder at"), "{refused:#?}");
}

#[test]
fn a_user_without_the_key_folder_sees_the_health_with_a_key_file() {
    let place = ManagedPlace::new(1);
    star(&place, &["keys", "init"]);
    place.succeed(&["start", "objstore"]);
    star(&place, &["keys", "add", "monitor", "--read", "none/"]);
    let status = |key_file: &str| {
        let mut command = place.command(&["status", "objstore"]);
        command.env("STAR_CLUSTER__KEYS_DIRECTORY", "absent").env("STAR_KEY_FILE", key_file);
        Run::of(&command.output().expect("service_manager runs"))
    };
    let with = status("monitor.key");
    let without = status("");
    assert_eq!(with.code, Some(0), "{with:#?}");
    assert!(without.code == Some(3) && without.stdout.contains("key"), "{without:#?}");
}

#[test]
fn the_password_file_protects_the_managed_service_on_redis() {
    let place = ManagedPlace::new(1);
    let config = fs::read_to_string(place.config()).expect("the configuration").replace(":pass%20word@", "");
    let control = "[control]\nbackend = \"redis\"\nredis_password_file = \"redis.password\"\n";
    fs::write(place.config(), config.replace("[control]\n", control)).expect("a file");
    star(&place, &["keys", "init"]);
    let missing = place.call(&["start", "redis"]);
    assert!(missing.code != Some(0) && missing.stderr.contains("redis.password"), "{missing:#?}");

    fs::write(place.config().with_file_name("redis.password"), format!("{PASSWORD}\n")).expect("a file");
    let mut outputs = vec![place.succeed(&["start", "redis"]), place.succeed(&["start", "objstore"])];
    assert!(outputs[1].stdout.contains("objstore: ready on the redis control plane"), "{outputs:#?}");
    assert_healthy_and_closed(&place);
    assert!(ping(&place, "").starts_with("-NOAUTH"));
    assert!(ping(&place, &format!("AUTH {PASSWORD:?}\r\n")).starts_with("+OK\r\n+PONG"));
    star(&place, &["set", "k", "v"]);

    // Only the configuration of Redis may have the password. Quoting does not change this part of it.
    let part = "from a ";
    let redis_config = place.services().join("redis/redis.conf");
    assert_eq!(fs::metadata(&redis_config).expect("a file").permissions().mode() & 0o777, 0o600);
    let mut pids = place.pids();
    pids.push(place.status().1[0]["processes"][0]["pid"].as_u64().expect("a pid") as u32);
    let of_processes = pids.iter().flat_map(|pid| ["cmdline", "environ"].map(|name| format!("/proc/{pid}/{name}")));
    let written = files(&place.services()).into_iter().filter(|path| *path != redis_config);
    for path in written.chain(of_processes.map(Into::into)) {
        let content = fs::read(&path).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&content).contains(part), "{}", path.display());
    }
    outputs.extend([place.succeed(&["status", "--json"]), place.succeed(&["stop", "all", "--grace", "60s"])]);
    assert!(!format!("{outputs:?}").contains(part), "{outputs:#?}");
    place.assert_nothing_left(&pids);
}
