//! Tests of where real servers place replicas: over hosts, over named zones, and in a cluster that grows to its number of replicas.

use std::{
    collections::BTreeSet,
    fs,
    ops::Range,
    process::{Child, Stdio},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use serde_json::Value;
use star::{BlockingClient, Options};
use star_core::{Clock, Key};
use star_test_support::free_ports;

use crate::support::{self, Place, Running, wait_until};

fn edit_config(place: &Place, old: &str, new: &str) {
    let path = place.path().join("config.toml");
    let config = fs::read_to_string(&path).expect("the configuration");
    assert!(config.contains(old), "{config}");
    fs::write(path, config.replace(old, new)).expect("a file");
}

fn cluster(servers: u16, settings: &str) -> Place {
    let place = Place::new(servers);
    edit_config(&place, "[cluster]\n", &format!("[cluster]\n{settings}\n"));
    place
}

fn spawn(place: &Place, args: &[&str]) -> Child {
    support::star(place.path(), args).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the program runs")
}

fn kill(running: &mut Running, servers: Range<usize>) {
    running.0[servers].iter_mut().for_each(|server| server.kill().expect("the server runs"));
}

/// Returns the position of a server, or of the server of a write thread, in the configuration.
fn number(name: &str) -> usize {
    usize::from(name.as_bytes()[0] - b'a')
}

/// Waits until no star is changing its members, and `is_wanted` accepts the members of each.
#[track_caller]
fn wait_for_members(place: &Place, what: &str, is_wanted: impl Fn(&[usize]) -> bool) {
    wait_until(what, || {
        support::pause();
        let status: Value = serde_json::from_str(&place.run(&["status", "--json"]).stdout).unwrap_or_default();
        let is_done = |star: &Value| {
            let list = |role: &str| star[role].as_array().cloned().unwrap_or_default();
            let members: Vec<usize> = list("members").iter().filter_map(Value::as_str).map(number).collect();
            ["joining", "leaving", "learners"].iter().all(|role| list(role).is_empty()) && is_wanted(&members)
        };
        status["stars"].as_array().is_some_and(|stars| !stars.is_empty() && stars.iter().all(is_done))
    });
}

/// Returns whether there are `count` members, all in different zones. The configuration lists `zone_size` servers for each zone in turn.
fn is_spread(members: &[usize], count: usize, zone_size: usize) -> bool {
    members.len() == count && members.iter().map(|server| server / zone_size).collect::<BTreeSet<_>>().len() == count
}

#[test]
fn replicas_are_spread_over_hosts_and_return_to_a_host_that_failed() {
    let place = cluster(6, "replicas = 3\nstars = 4");
    for (server, addr) in place.addrs.iter().enumerate() {
        edit_config(&place, addr, &addr.replace("127.0.0.1", &format!("127.0.0.{}", 1 + server / 2)));
    }
    let mut running = Running::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    wait_for_members(&place, "each star is on all hosts", |members| is_spread(members, 3, 2));
    kill(&mut running, 4..6);
    wait_for_members(&place, "the other hosts have all copies", |members| {
        members.len() == 3 && members.iter().all(|server| *server < 4)
    });
    running.0.extend(["e", "f"].map(|name| spawn(&place, &["serve", "--name", name])));
    wait_for_members(&place, "each star is on all hosts again", |members| is_spread(members, 3, 2));
    assert_eq!(place.run(&["get", "key"]).expect(0).stdout.trim(), "value");
}

#[test]
fn write_threads_are_in_the_zone_of_their_server() {
    let place = cluster(4, "replicas = 2").with("[server]\nwriters = 2\n[limits]\nvalue_bytes_max = \"1 MiB\"");
    let zone = |name: &str| ["east", "west"][number(name) / 2];
    for name in &place.names {
        let entry = format!("name = \"{name}\"");
        edit_config(&place, &entry, &format!("{entry}, zone = \"{}\"", zone(name)));
    }
    let _running = Running::serve(&place);
    wait_for_members(&place, "each star is in both zones", |members| is_spread(members, 2, 2));
    let list = place.run(&["server", "list", "--json"]).expect(0).json();
    let servers = list["servers"].as_array().expect("servers");
    assert_eq!(servers.len(), 8, "{list}");
    assert!(servers.iter().all(|server| server["zone"] == zone(server["name"].as_str().expect("a name"))), "{list}");
}

#[test]
fn one_server_with_three_replicas_serves_and_grows_to_three_copies() {
    let place = cluster(1, "replicas = 3\nstars = 2");
    let mut running = Running::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    for (name, port) in ["b", "c", "d"].into_iter().zip(free_ports(3)) {
        running.0.push(spawn(&place, &["server", "add", name, &format!("127.0.0.1:{port}")]));
    }
    wait_for_members(&place, "each star has three members", |members| members.len() == 3);
    assert_eq!(place.run(&["get", "key"]).expect(0).stdout.trim(), "value");
}

/// Sets a flag when it is dropped, so that a failed assertion also ends the writer.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn twenty_four_servers_lose_one_of_three_zones_and_no_write() {
    const STARS: u16 = 16;
    let place = cluster(24, &format!("replicas = 3\nstars = {STARS}")).with("[control]\nlease_ttl_ms = 3000");
    // The first five servers, which found the control plane, span the zones.
    let zone = |server: usize| server % 3;
    let mut running = Running::serve_with(&place, |name, command| {
        command.args(["--zone", &format!("zone-{}", zone(number(name)))]);
    });
    wait_for_members(&place, "each star is in all zones", |members| {
        members.iter().map(|server| zone(*server)).collect::<BTreeSet<_>>().len() == 3
    });
    let client = BlockingClient::connect(&place.addrs, Options::default()).expect("the cluster serves");
    let (acknowledged, is_over) = (Mutex::new(Vec::<String>::new()), AtomicBool::new(false));
    let count = || acknowledged.lock().expect("no panic").len();
    let wait_for_all_stars = |skipped: usize| {
        wait_until("each star has acknowledged a write", || {
            let keys = acknowledged.lock().expect("no panic");
            let stars: BTreeSet<_> = keys.iter().skip(skipped).map(|key| Key::new(key.as_str()).star(STARS)).collect();
            stars.len() == usize::from(STARS)
        });
    };
    std::thread::scope(|scope| {
        let _ends_writer = SetOnDrop(&is_over);
        scope.spawn(|| {
            for key in (0_u64..).map(|n| format!("key-{n}")).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                if client.set(&key, key.clone()).is_ok() {
                    acknowledged.lock().expect("no panic").push(key);
                }
            }
        });
        wait_for_all_stars(0);
        let killed_at = Clock.now();
        (0..24).filter(|server| zone(*server) == 0).for_each(|server| kill(&mut running, server..server + 1));
        // The write in flight may have committed before the kill.
        wait_for_all_stars(count() + 1);
        println!("all stars serve again {:?} after the loss of a zone; the lease is 3 s", Clock.now().since(killed_at));
    });
    wait_for_members(&place, "the other zones have all copies", |members| {
        let zones: BTreeSet<usize> = members.iter().map(|server| zone(*server)).collect();
        members.len() >= 3 && zones == BTreeSet::from([1, 2])
    });
    for key in acknowledged.into_inner().expect("no panic") {
        let object = client.get(&key).expect("the cluster serves").unwrap_or_else(|| panic!("{key} is lost"));
        assert_eq!(&object.value[..], key.as_bytes());
    }
}
