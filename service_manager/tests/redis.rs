//! The redis service on a real Redis server.

use std::{fs, net::TcpListener, os::unix::fs::MetadataExt, process::Command};

use serde_json::json;
use star_test_support::{Signal, ask_redis, is_running, signal, wait_until};

use crate::support::ManagedPlace;

/// Says something to Redis, after the password, and returns all that comes back.
fn redis(place: &ManagedPlace, commands: &str) -> String {
    place.ask_redis(commands).expect("Redis answers and closes")
}

#[test]
fn a_service_on_redis_has_its_data_on_disk_and_stops_without_a_trace_but_that() {
    let place = ManagedPlace::new(1);
    let started = place.succeed(&["start", "redis"]);
    assert!(started.stdout.starts_with("redis: ready after "), "{started:#?}");
    assert!(redis(&place, "SET key kept").contains("+OK\r\n+OK"));
    let settings = redis(&place, "CONFIG GET append*\r\nCONFIG GET save\r\nCONFIG GET bind");
    for (key, value) in [("appendonly", "yes"), ("appendfsync", "always"), ("save", ""), ("bind", "127.0.0.1")] {
        let pair = format!("${}\r\n{key}\r\n${}\r\n{value}\r\n", key.len(), value.len());
        assert!(settings.contains(&pair), "{key} {value}: {settings}");
    }
    assert!(place.succeed(&["start", "redis"]).stdout.starts_with("redis: already running"));
    let (code, services) = place.status();
    let pid = services[0]["processes"][0]["pid"].as_u64().expect("a pid") as u32;
    assert_eq!((code, &services[0]["state"]), (0, &json!("running")));
    assert_eq!(services[0]["processes"][0]["detail"], "answers PING");
    place.succeed(&["stop", "redis"]);
    place.assert_nothing_left(&[pid]);

    place.succeed(&["restart", "redis"]);
    assert!(redis(&place, "GET key").contains("$4\r\nkept"), "what was confirmed is still there");
}

#[test]
fn a_service_without_a_password_gets_one_that_its_servers_find_on_redis() {
    let mut place = ManagedPlace::new(1);
    place.set("STAR_CONTROL__REDIS_URL", &format!("redis://127.0.0.1:{}", place.redis_port));
    place.succeed(&["start", "redis"]);
    assert!(ask_redis(place.redis_port, "FLUSHALL").expect("an answer").starts_with("-NOAUTH"));
    place.succeed(&["start", "objstore"]);
    let file = place.services().join("redis/password");
    assert_eq!(fs::metadata(&file).expect("a password").mode() & 0o777, 0o600);
    assert_eq!(fs::metadata(place.services().join("redis")).expect("a directory").mode() & 0o777, 0o700);
    let login = format!("AUTH {}\r\nKEYS *", fs::read_to_string(&file).expect("a password").trim());
    place.succeed(&["restart", "redis"]);
    assert!(ask_redis(place.redis_port, &login).expect("an answer").contains("{star:"));
    place.succeed(&["stop", "all"]);
}

#[test]
fn a_new_service_ends_if_its_servers_fail_to_start_on_redis() {
    let place = ManagedPlace::new(1);
    let _busy = TcpListener::bind(place.addr(0)).expect("the port");
    assert_eq!(place.call(&["start", "all"]).code, Some(1));
    assert_eq!(place.status().1[0]["state"], "stopped");
    assert!(place.ask_redis("PING").is_err());
}

#[test]
fn status_tells_that_it_was_killed_and_start_starts_it_again_on_redis() {
    let place = ManagedPlace::new(1);
    place.succeed(&["start", "redis"]);
    let pid = place.status().1[0]["processes"][0]["pid"].as_u64().expect("a pid") as u32;
    signal(pid, Signal::KILL);
    wait_until("Redis has ended", || !is_running(pid));
    let (code, services) = place.status();
    assert_eq!(code, 3);
    assert_eq!(services[0]["processes"][0]["detail"], format!("dead (was pid {pid})"));
    let started = place.succeed(&["start", "redis"]);
    assert!(started.stderr.contains(&format!("redis is dead (was pid {pid})")), "{started:#?}");
    assert_eq!(place.status().0, 0);
}

#[test]
fn what_cannot_be_managed_here_is_refused_on_redis() {
    let mut place = ManagedPlace::new(1);
    let busy = TcpListener::bind(("127.0.0.1", place.redis_port)).expect("the port");
    let refused = place.call(&["start", "redis"]);
    assert_eq!(refused.code, Some(1), "{refused:#?}");
    assert!(refused.stderr.contains(&format!("in use by process {}", std::process::id())), "{refused:#?}");
    drop(busy);
    place.set("PATH", "/nonexistent");
    let refused = place.call(&["start", "redis"]);
    assert_eq!(refused.code, Some(1), "{refused:#?}");
    assert!(refused.stderr.contains("hint: install it: apt-get install redis-server"), "{refused:#?}");
    place.assert_nothing_left(&[]);
    place.set("STAR_CONTROL__REDIS_URL", "redis://192.0.2.1:6379");
    let refused = place.call(&["start", "redis"]);
    assert_eq!(refused.code, Some(2), "{refused:#?}");
    assert!(refused.stderr.contains("192.0.2.1 is not the loopback address"), "{refused:#?}");
    place.set("STAR_CONTROL__REDIS_URL", "redis+sentinel://127.0.0.1:1/main");
    let refused = place.call(&["start", "redis"]);
    assert_eq!(refused.code, Some(2), "{refused:#?}");
    assert!(refused.stderr.contains("it names sentinels"), "{refused:#?}");
    place.set("STAR_CONTROL__BACKEND", "redis");
    let refused = place.call(&["start", "objstore"]);
    assert_eq!(refused.code, Some(1), "{refused:#?}");
    assert!(refused.stderr.contains("127.0.0.1:1: ") && refused.stderr.contains("no sentinel names"), "{refused:#?}");
}

/// Redis on a disk of its own, which is full for a moment. With `appendfsync always` Redis gives up then.
#[test]
fn the_service_restarts_after_a_full_disk_on_redis_on_a_small_disk() {
    let place = ManagedPlace::new(1);
    let data = place.services().join("redis");
    let start = place.command(&["start", "redis"]);
    let script = r#"mkdir -p "$0" && mount -t tmpfs -o size=2m none "$0" && exec "$@""#;
    let mut inside = Command::new("unshare");
    inside.args(["--user", "--map-root-user", "--mount", "sh", "-c", script]).arg(&data);
    let output = inside.arg(start.get_program()).args(start.get_args()).output().expect("this test needs unshare");
    assert!(output.status.success(), "cannot start Redis on a tmpfs in a user namespace: {output:?}");
    assert!(redis(&place, "SET key kept").contains("+OK\r\n+OK"));

    let keeper = place.status().1[0]["processes"][0]["pid"].as_u64().expect("a pid");
    let filler = format!("/proc/{keeper}/root{}/filler", data.display());
    assert!(std::fs::write(&filler, vec![0; 4 << 20]).is_err(), "the disk takes no more");
    let refused = place.ask_redis(&format!("SET other {}", "x".repeat(20_000)));
    assert!(!refused.as_ref().is_ok_and(|answer| answer.contains("+OK\r\n+OK")), "{refused:?}");
    wait_until("Redis has ended", || place.status().0 == 3);
    std::fs::remove_file(&filler).expect("there is room again");
    wait_until("it was started again", || place.status().0 == 0);
    assert!(redis(&place, "GET key").contains("$4\r\nkept"), "what was confirmed is still there");
    let pid = place.status().1[0]["processes"][0]["pid"].as_u64().expect("a pid") as u32;
    place.succeed(&["stop", "redis"]);
    place.assert_nothing_left(&[pid]);
}
