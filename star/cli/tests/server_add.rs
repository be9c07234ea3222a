//! `star server add` on machines without a configuration, and commands whose configuration lists dead machines.

use std::{
    fs,
    net::TcpListener,
    process::{Command, Stdio},
};

use serde_json::Value;
use star_test_support::{Cluster, Place, Process, RedisServer, Run, free_addr, run, star, wait_until};
use tempfile::TempDir;

fn add(machine: &TempDir, peer: &str, args: &[&str]) -> Command {
    let mut command = star(machine.path(), &["server", "add", "--connect", peer]);
    command.args(args).env("STAR_STORE__DIRECTORY", machine.path().join("shm"));
    command
}

fn start(machine: &TempDir, peer: &str, args: &[&str]) -> Process {
    Process::spawn(add(machine, peer, args).stderr(Stdio::null()))
}

fn server(place: &Place, name: &str) -> Value {
    let list = place.run(&["server", "list", "--json"]).expect(0).json();
    list["servers"].as_array().expect("servers").iter().find(|one| one["name"] == name).cloned().unwrap_or_default()
}

/// Starts a cluster of one server, and returns its address.
fn cluster(place: &Place) -> (Cluster, String) {
    let mut running = Cluster::new(place);
    running.start("a", &[]);
    wait_until("the cluster serves", || place.run(&["set", "k", "v"]).code == Some(0));
    (running, server(place, "a")["addr"].as_str().expect("an address").to_owned())
}

#[test]
fn a_replacement_keeps_the_zone_and_the_write_threads() {
    let place = Place::new(1).with("[server]\nwriters = 2\n[limits]\nvalue_bytes_max = \"1 MiB\"");
    let (_running, peer) = cluster(&place);
    for zone in [&["--zone", "north"][..], &[]] {
        let machine = TempDir::new().expect("a directory");
        let addr = free_addr();
        let _added = start(&machine, &peer, &[&["x", &addr], zone].concat());
        wait_until("both write threads run", || {
            server(&place, "x")["addr"] == addr && ["x", "x.1"].iter().all(|name| server(&place, name)["lease"] == true)
        });
        assert_eq!(server(&place, "x")["zone"], "north");
        let saved = fs::read_to_string(machine.path().join("config.toml")).expect("the saved configuration");
        assert!(saved.contains("zone = \"north\"") && saved.contains("writers = 2"), "{saved}");
    }
}

#[test]
fn a_file_keeps_its_settings_and_gets_those_of_the_cluster_that_it_lacks() {
    let place = Place::new(1).with_cluster("replicas = 1\nstars = 4").with("[limits]\nvalue_bytes_max = \"1 MiB\"");
    let (_running, peer) = cluster(&place);
    place.run(&["server", "settings", "--replicas", "3"]).expect(0);
    let machine = TempDir::new().expect("a directory");
    let file = machine.path().join("config.toml");
    let [own, later] = [free_addr(), free_addr()];
    let servers = [("a", &peer, "west"), ("x", &own, "north"), ("y", &later, "east")]
        .map(|(name, addr, zone)| format!("{{ name = \"{name}\", addr = \"{addr}\", zone = \"{zone}\" }}"));
    for (replicas, saved_replicas) in [("", "replicas = 3"), ("replicas = 2", "replicas = 2")] {
        let settings = ["[server]\nwriters = 2", "[control]\nlease_ttl_ms = \"7 s\""];
        let cluster = format!("[cluster]\nname = \"test\"\nservers = [{}]\n{replicas}", servers.join(", "));
        fs::write(&file, format!("{cluster}\n{}\n", settings.join("\n"))).expect("a file");
        let words = ["x", "--no-start", "--set", "server.readers=1"];
        let run = Run::of(&add(&machine, &peer, &words).output().expect("the program runs"));
        assert!(run.code == Some(0) && run.stderr.contains("keeps server.writers = 2; the cluster has 1"), "{run:?}");
        assert!(run.stderr.contains("--set server.readers holds only for this command"), "{run:?}");
        let saved = fs::read_to_string(&file).expect("the file");
        let added = [saved_replicas, "stars = 4", "value_bytes_max = 1048576"];
        for text in servers.iter().map(String::as_str).chain(settings).chain(added) {
            assert!(saved.contains(text), "{text} is not in {saved}");
        }
    }
}

#[test]
fn a_refused_server_leaves_no_file() {
    let place = Place::new(1);
    let (_running, peer) = cluster(&place);
    let machine = TempDir::new().expect("a directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().expect("an address").to_string();
    let cases = [
        (["a", &free_addr()], "server a is running at"),
        (["x", &peer], "already uses"),
        (["x", &taken], &taken),
        (["x", "no-port"], "no-port"),
        (["no name", &free_addr()], "no name"),
    ];
    for (args, reason) in cases {
        let run = Run::of(&add(&machine, &peer, &args).output().expect("the program runs"));
        assert!(run.code != Some(0) && run.stderr.contains(reason), "{args:?}: {run:?}");
        assert_eq!(fs::read_dir(machine.path()).expect("a directory").count(), 0, "{args:?}");
    }
}

#[test]
fn the_configuration_of_another_cluster_with_data_is_not_rewritten() {
    let place = Place::new(1);
    let (_running, peer) = cluster(&place);
    let machine = TempDir::new().expect("a directory");
    let file = machine.path().join("config.toml");
    let config = "[cluster]\nname = \"other\"\n[journal]\ndirectory = \"journals\"\n";
    fs::write(&file, config).expect("a file");
    fs::create_dir_all(machine.path().join("journals/other/a")).expect("a directory");
    let run = Run::of(&add(&machine, &peer, &["x", &free_addr(), "--no-start"]).output().expect("the program runs"));
    assert!(run.code == Some(2) && run.stderr.contains("is for the cluster other, which has data"), "{run:?}");
    assert_eq!(fs::read_to_string(&file).expect("the file"), config);
}

#[test]
fn a_cluster_on_redis_is_refused_with_the_way_that_works() {
    let redis = RedisServer::start("");
    let place = Place::new(1).with(&format!("[control]\nbackend = \"redis\"\nredis_url = \"{}\"", redis.url()));
    let (_running, peer) = cluster(&place);
    let machine = TempDir::new().expect("a directory");
    let run = Run::of(&add(&machine, &peer, &["x", &free_addr(), "--no-start"]).output().expect("the program runs"));
    assert!(run.code == Some(2) && run.stderr.contains("copy its configuration file"), "{run:?}");
}

#[test]
fn commands_reach_the_cluster_past_machines_that_do_not_respond() {
    let place = Place::new(1);
    let (_running, peer) = cluster(&place);
    let silent: Vec<_> = (0..12).map(|_| TcpListener::bind("127.0.0.1:0").expect("a port")).collect();
    let addrs = silent.iter().map(|socket| socket.local_addr().expect("an address").to_string()).chain([peer]);
    let servers: Vec<_> = addrs.zip(0..).map(|(addr, n)| format!("{{ name = \"s{n}\", addr = \"{addr}\" }}")).collect();
    let machine = TempDir::new().expect("a directory");
    let config = format!("[cluster]\nservers = [{}]\n", servers.join(", "));
    fs::write(machine.path().join("config.toml"), config).expect("a file");
    assert_eq!(run(machine.path(), &["server", "list", "--json"]).expect(0).json()["servers"][0]["name"], "a");
}

#[test]
fn a_machine_with_the_package_joins_with_its_configuration() {
    let place = Place::new(1).with("[limits]\nvalue_bytes_max = \"1 MiB\"");
    let (_running, peer) = cluster(&place);
    let machine = TempDir::new().expect("a directory");
    let system_file = machine.path().join("etc/config.toml");
    let data = machine.path().join("var");
    let packaged = include_str!("../../../packaging/config.toml").replace("/var/lib/star", &data.to_string_lossy());
    fs::create_dir(machine.path().join("etc")).expect("a directory");
    fs::write(&system_file, &packaged).expect("the package's file");
    let on_machine = |mut command: Command| {
        command.env("TEST_STAR_SYSTEM_CONFIG", &system_file).env("STAR_STORE__DIRECTORY", machine.path().join("shm"));
        command
    };
    let holds_lease = |name: &str| server(&place, name)["lease"] == true;

    let _foreground = Process::spawn(on_machine(add(&machine, &peer, &["x", &free_addr()])).stderr(Stdio::null()));
    wait_until("the server in the foreground has joined", || holds_lease("x"));
    assert_eq!(fs::read_to_string(&system_file).expect("the file"), packaged);

    let output = on_machine(add(&machine, &peer, &["y", &free_addr(), "--no-start"])).output().expect("a run");
    let said = String::from_utf8_lossy(&output.stderr);
    let names_paths = [&system_file, &data].iter().all(|path| said.contains(&*path.to_string_lossy()));
    assert!(output.status.success() && names_paths && said.contains("systemctl enable --now star@y"), "{said}");
    assert!(
        fs::read_to_string(&system_file).expect("the file").contains("# The journals and the control plane's data")
    );
    let _service = Process::spawn(on_machine(star(machine.path(), &["serve", "--name", "y"])).stderr(Stdio::null()));
    wait_until("the service has joined", || holds_lease("y"));
    assert!(data.join("journal/test/y").exists() && !machine.path().join("config.toml").exists());
}

#[test]
fn root_does_not_create_the_files_of_a_service_that_runs_as_another_user() {
    let machine = TempDir::new().expect("a directory");
    let system_file = machine.path().join("system.toml");
    let data = machine.path().join("var");
    fs::write(&system_file, format!("[service]\ndirectory = \"{}\"\n", data.display())).expect("a file");
    fs::create_dir(&data).expect("a directory");
    std::os::unix::fs::chown(&data, Some(1001), None).expect("root may do that");
    let mut command = add(&machine, &free_addr(), &["x", &free_addr()]);
    let run = Run::of(&command.env("TEST_STAR_SYSTEM_CONFIG", &system_file).output().expect("the program runs"));
    assert!(run.code == Some(2) && run.stderr.contains("add --no-start"), "{run:?}");
    assert_eq!(fs::read_dir(&data).expect("a directory").count(), 0);
}
