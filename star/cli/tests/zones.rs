//! Tests of where real servers place replicas: over hosts, over named zones, and in a cluster that grows to its number of replicas.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use serde_json::Value;
use star::BlockingClient;
use star_core::{Clock, Key};
use star_test_support::{Cluster, Place, free_addr, pause, wait_until};

use crate::client::client_options;

/// Returns the position of a server, or of the server of a write thread, in the configuration.
fn number(name: &str) -> usize {
    usize::from(name.as_bytes()[0] - b'a')
}

/// Waits until no star is changing its members, and `is_wanted` accepts the members of each.
#[track_caller]
pub(crate) fn wait_for_members(place: &Place, what: &str, is_wanted: impl Fn(&[usize]) -> bool) {
    wait_until(what, || {
        pause();
        let status = place.status();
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
    let place = Place::new(6).with_cluster("replicas = 3\nstars = 4").with("[replication]\nreplace_after_ms = 0");
    for (server, addr) in place.addrs.iter().enumerate() {
        place.edit_config(addr, &addr.replace("127.0.0.1", &format!("127.0.0.{}", 1 + server / 2)));
    }
    let mut running = Cluster::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    wait_for_members(&place, "each star is on all hosts", |members| is_spread(members, 3, 2));
    running.kill_at_once(&["e", "f"]);
    wait_for_members(&place, "the other hosts have all copies", |members| {
        members.len() == 3 && members.iter().all(|server| *server < 4)
    });
    running.start("e", &[]);
    running.start("f", &[]);
    wait_for_members(&place, "each star is on all hosts again", |members| is_spread(members, 3, 2));
    assert_eq!(place.run(&["get", "key"]).expect(0).stdout.trim(), "value");
}

#[test]
fn write_threads_are_in_the_zone_of_their_server() {
    let place = Place::new(4)
        .with_cluster("replicas = 2\nstars = 8")
        .with("[server]\nwriters = 2\n[limits]\nvalue_bytes_max = \"1 MiB\"");
    let zone = |name: &str| ["east", "west"][number(name) / 2];
    for name in &place.names {
        let entry = format!("name = \"{name}\"");
        place.edit_config(&entry, &format!("{entry}, zone = \"{}\"", zone(name)));
    }
    let _running = Cluster::serve(&place);
    wait_for_members(&place, "each star is in both zones", |members| is_spread(members, 2, 2));
    let list = place.run(&["server", "list", "--json"]).expect(0).json();
    let servers = list["servers"].as_array().expect("servers");
    assert_eq!(servers.len(), 8, "{list}");
    assert!(servers.iter().all(|server| server["zone"] == zone(server["name"].as_str().expect("a name"))), "{list}");
}

#[test]
fn one_server_with_three_replicas_serves_and_grows_to_three_copies() {
    let place = Place::new(1).with_cluster("replicas = 3\nstars = 2");
    let mut running = Cluster::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    for name in ["b", "c", "d"] {
        running.add(name, &free_addr(), &[]);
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

fn lose_one_of_three_zones(servers: u16) {
    const STARS: u16 = 16;
    let place = Place::new(servers)
        .with_cluster(&format!("replicas = 3\nstars = {STARS}"))
        .with_lease(Duration::from_secs(3))
        .with("[replication]\nreplace_after_ms = 0");
    // The first five servers, which found the control plane, span the zones.
    let zone = |server: usize| server % 3;
    let mut running = Cluster::serve_with(&place, |name, command| {
        command.args(["--zone", &format!("zone-{}", zone(number(name)))]);
    });
    wait_for_members(&place, "each star is in all zones", |members| {
        members.iter().map(|server| zone(*server)).collect::<BTreeSet<_>>().len() == 3
    });
    let client = BlockingClient::connect(&place.addrs, client_options()).expect("the cluster serves");
    let acknowledged = Mutex::new(Vec::<String>::new());
    let is_over = AtomicBool::new(false);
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
        running.kill_at_once(&place.names.iter().filter(|name| zone(number(name)) == 0).collect::<Vec<_>>());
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

mod soak {
    use super::*;

    mod timed {
        use super::*;

        #[test]
        fn twenty_four_servers_lose_one_of_three_zones_and_no_write() {
            lose_one_of_three_zones(24);
        }
    }
}

mod timed {
    use super::*;

    #[test]
    fn six_servers_lose_one_of_three_zones_and_no_write() {
        lose_one_of_three_zones(6);
    }
}
