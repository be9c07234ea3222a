//! Tests of real servers that hold no star: a witness, and an ordinary server that is too small to get one.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Stdio,
};

use serde_json::{Value, json};
use star_test_support::{Cluster, Place, Process, Signal, free_addr, star, wait_until};
use tempfile::TempDir;

use crate::data_disks::{check, fill};

const OBJECTS: usize = 12;

fn entry(name: &str, is_witness: bool) -> String {
    format!("{{ name = \"{name}\",{} addr", if is_witness { " witness = true," } else { "" })
}

fn set_witness(place: &Place, name: &str, is_witness: bool) {
    place.edit_config(&entry(name, !is_witness), &entry(name, is_witness));
}

fn listed(place: &Place, name: &str) -> Value {
    let mut list = Value::Null;
    // The command fails during an election.
    wait_until("the servers are listed", || {
        list = serde_json::from_str(&place.run(&["server", "list", "--json"]).stdout).unwrap_or_default();
        list["servers"].is_array()
    });
    list["servers"].as_array().expect("servers").iter().find(|one| one["name"] == name).cloned().unwrap_or_default()
}

/// Returns the servers in the view of each star.
fn views(status: &Value) -> Vec<Vec<Value>> {
    let names = |star: &Value| ["members", "learners"].map(|role| star[role].as_array().unwrap().clone()).concat();
    status["stars"].as_array().map_or_default(|stars| stars.iter().map(names).collect())
}

/// Waits until all is well with this many voters, and fails if `starless` is ever in a view.
fn wait_until_well(place: &Place, voters: usize, starless: &str) -> Value {
    let mut status = Value::Null;
    wait_until("all is well", || {
        status = place.status();
        assert!(!views(&status).concat().contains(&starless.into()), "{status}");
        status["health"]["level"] == "ok" && status["plane"]["voters"].as_array().is_some_and(|all| all.len() == voters)
    });
    status
}

/// Returns the response of an admin port; nothing if it does not listen yet.
fn get(admin: &str, path: &str) -> String {
    let mut response = String::new();
    if let Ok(mut stream) = TcpStream::connect(admin) {
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        stream.read_to_string(&mut response).unwrap();
    }
    response
}

fn wait_until_ready(admin: &str) {
    wait_until("/readyz succeeds", || get(admin, "/readyz").starts_with("HTTP/1.1 200"));
}

fn has_journal(directory: &Path, name: &str) -> bool {
    let is_journal = |path: &Path| path.ends_with(Path::new("journal/test").join(name));
    let mut directories =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
    directories.any(|path| is_journal(&path) || has_journal(&path, name))
}

#[test]
fn a_cluster_that_is_created_with_a_witness_survives_the_loss_of_each_server() {
    let place = Place::new(3).with_cluster("stars = 4");
    set_witness(&place, "c", true);
    let admin = free_addr();
    let mut running = Cluster::serve_with(&place, |name, command| {
        command.args((name == "c").then(|| format!("--set=admin.listen={admin}")));
    });
    let status = wait_until_well(&place, 3, "c");
    assert_eq!(status["health"]["servers_may_fail"], 1);
    assert_eq!(status["health"]["witnesses"], json!(["c"]));
    assert!(place.run(&["status", "--check"]).expect(0).stdout.contains("c is a witness, and holds no copy"));
    assert!(place.run(&["server", "list"]).expect(0).stdout.contains("witness"));
    assert_eq!(listed(&place, "c")["unreachable"], json!([]));
    wait_until_ready(&admin);
    assert!(
        get(&admin, "/metrics").lines().any(|line| line.starts_with("star_server_witness") && line.ends_with(" 1"))
    );
    fill(&place, OBJECTS);
    assert!(has_journal(place.path(), "a") && !has_journal(place.path(), "c"));

    for (victim, entrance) in [("a", 2), ("b", 2), ("c", 0)] {
        running.kill(victim);
        let addr = &place.addrs[entrance];
        place.run(&["set", victim, "was down", "--connect", addr]).expect(0);
        check(addr, OBJECTS);
        assert_eq!(place.status()["health"]["servers_may_fail"], 0);
        running.start(victim, &[]);
        wait_until_well(&place, 3, "c");
    }

    // The witness outlives both copies, and takes over nothing.
    running.kill_at_once(&["a", "b"]);
    ["a", "b"].iter().for_each(|name| running.start(name, &[]));
    wait_until_well(&place, 3, "c");
    check(&place.addrs[2], OBJECTS);
    for key in ["a", "b", "c"] {
        assert!(place.run(&["get", key]).expect(0).stdout.contains("was down"));
    }
}

#[test]
fn a_witness_is_added_to_two_servers_and_replaced_by_another() {
    let place =
        Place::new(2).with_cluster("stars = 4\nreplicas = 3").with_capacity("128 MiB").with("[server]\nwriters = 2");
    let mut running = Cluster::serve(&place);
    fill(&place, OBJECTS);
    assert_eq!(wait_until_well(&place, 1, "w")["health"]["servers_may_fail"], 0);
    let add = |flags: &[&str]| {
        let machine = TempDir::new().unwrap();
        let addr = free_addr();
        let mut command = star(machine.path(), &["server", "add", "w", &addr, "--connect", &place.addrs[1]]);
        command.args(flags).env("STAR_STORE__DIRECTORY", machine.path().join("shm"));
        let process = Process::spawn(command.stdout(Stdio::null()).stderr(place.open_log("w")));
        wait_until("the witness has joined", || listed(&place, "w")["addr"] == addr);
        assert_eq!(wait_until_well(&place, 3, "w")["health"]["servers_may_fail"], 1);
        assert!(fs::read_to_string(machine.path().join("config.toml")).unwrap().contains("witness = true"));
        assert_eq!(listed(&place, "w.1"), Value::Null);
        (process, machine, addr)
    };
    drop(add(&["--witness"]));
    let (_process, _machine, addr) = add(&[]);
    running.kill("a");
    place.run(&["set", "k", "v", "--connect", &addr]).expect(0);
    check(&addr, OBJECTS);
}

#[test]
fn a_server_becomes_a_witness_only_after_a_drain_and_can_return_to_holding_stars() {
    let place = Place::new(3).with_cluster("stars = 4");
    let mut running = Cluster::serve(&place);
    fill(&place, OBJECTS);
    running.stop("c", Signal::TERM);
    set_witness(&place, "c", true);
    running.start("c", &[]);
    assert_eq!(running.wait_for_exit("c").code(), Some(1));
    assert!(place.log("c").contains("`star server drain c` first"), "{}", place.log("c"));

    let warning = place.run(&["server", "drain", "c"]).expect(0).stderr;
    assert!(warning.contains("only one voter"), "{warning}");
    running.start("c", &[]);
    wait_until_well(&place, 3, "c");
    assert_eq!(listed(&place, "c")["witness"], true);
    for name in ["a", "c"] {
        let warnings = place.run(&["server", "maintenance", name]).expect(0).stderr;
        assert!(!warnings.contains("is copied at once"), "no server could take a copy: {warnings}");
        place.run(&["server", "maintenance", name, "--end"]).expect(0);
    }
    assert!(has_journal(place.path(), "c"));
    place.run(&["del", "key-0"]).expect(0);
    fill(&place, OBJECTS + 2);

    running.stop("c", Signal::TERM);
    set_witness(&place, "c", false);
    running.start("c", &[]);
    wait_until("c holds all stars", || {
        let status = place.status();
        status["health"]["level"] == "ok" && views(&status).iter().all(|view| view.len() == 3)
    });
    assert_eq!(listed(&place, "c")["witness"], false);
    check(&place.addrs[2], OBJECTS + 2);
}

#[test]
fn star_up_starts_a_witness_with_one_write_thread() {
    let place = Place::new(3).with_capacity("128 MiB").with("[server]\nwriters = 2");
    set_witness(&place, "a", true);
    let mut up = place.up(&[]);
    assert_eq!(place.up_output().0["servers"].as_array().unwrap().len(), 5);
    up.stop(Signal::TERM);
}

#[test]
fn a_configuration_of_witnesses_alone_or_with_redis_is_refused() {
    for (servers, section, words) in
        [(1, "", "all servers are witnesses"), (3, "backend = \"redis\"", "remove the witness")]
    {
        let place = Place::new(servers).with(&format!("[control]\n{section}"));
        set_witness(&place, "a", true);
        let run = place.run(&["serve", "--name", "a"]);
        assert!(run.code != Some(0) && run.stderr.contains(words), "{run:?}");
    }
}

#[test]
fn a_server_that_is_too_small_for_a_star_is_ready_and_the_cluster_is_healthy() {
    let place = Place::new(4).with_cluster("replicas = 3\nstars = 8");
    let admin = free_addr();
    let _running = Cluster::serve_with(&place, |name, command| {
        command.arg(format!("--set=journal.capacity_bytes={}", if name == "d" { "500GB" } else { "16000GB" }));
        command.args((name == "d").then(|| format!("--set=admin.listen={admin}")));
    });
    wait_until("d has no star", || {
        let views = views(&place.status());
        !views.is_empty() && !views.concat().contains(&"d".into())
    });
    let status = wait_until_well(&place, 3, "d");
    assert!(status["servers"].as_array().unwrap().iter().all(|server| server["state"] == "up"), "{status}");
    place.run(&["status", "--check"]).expect(0);
    wait_until_ready(&admin);
}

#[test]
fn maintenance_without_copies_leaves_stars_with_one_copy_until_it_expires() {
    let place = Place::new(3).with_cluster("replicas = 2\nstars = 3");
    let mut running = Cluster::serve(&place);
    wait_until("c has its stars", || listed(&place, "c")["views"] == 2);
    fill(&place, OBJECTS);
    let announce = |flags: &[&str]| place.run(&[&["server", "maintenance", "c"], flags].concat()).expect(0);
    assert!(announce(&["--no-copy"]).stderr.contains("objects are lost"));
    running.stop("c", Signal::TERM);
    let single_copies = || views(&place.status()).iter().filter(|view| view.len() == 1).count();
    wait_until("the status shows the wait", || {
        let shown = place.run(&["status"]).stdout;
        shown.contains("c is in maintenance: copying") && shown.contains("With --no-copy")
    });
    wait_until("the list shows the choice", || place.run(&["server", "list"]).stdout.contains("no copy"));
    assert_eq!(listed(&place, "c")["maintenance"]["no_copy"], true);
    check(&place.addrs[0], OBJECTS);
    assert_eq!(single_copies(), 2);

    announce(&["--no-copy", "--for", "5min"]);
    wait_until("the wait ends with the maintenance, before `replace_after_ms`", || {
        place.status()["storage"]["waits"][0]["remaining_ms"].as_u64().is_some_and(|left| left <= 300_000)
    });

    announce(&["--no-copy", "--for", "1s"]);
    wait_until("the stars are copied", || single_copies() == 0);
    assert_eq!(listed(&place, "c")["maintenance"], Value::Null);
    announce(&[]);
    assert_eq!(listed(&place, "c")["maintenance"]["no_copy"], false);
}
