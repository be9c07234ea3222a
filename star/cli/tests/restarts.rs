//! What a restart keeps and shows: the ports of write threads, the views, and the log lines of the server's peers.

use std::{fs, net::TcpListener};

use serde_json::{Value, json};
use star_core::Clock;
use star_test_support::{Cluster, LONG_LEASE, Place, Signal, free_port_range, wait_until};

const THREE_WRITERS: &str = "[limits]\nvalue_bytes_max = \"1 MiB\"\n[server]\nwriters = 3";

/// Starts the place's server, stops it once its three write threads are up, and returns their addresses.
fn addrs_of_one_run(place: &Place) -> Vec<String> {
    let mut running = Cluster::serve(place);
    let mut up = Vec::new();
    wait_until("three write threads are up", || {
        let status = place.run(&["status", "--json"]).json();
        let servers = status["servers"].as_array().expect("servers").iter().filter(|one| one["state"] == "up");
        up = servers.map(|one| ["name", "addr"].map(|field| one[field].as_str().expect("a text").to_owned())).collect();
        up.len() == 3
    });
    assert_eq!(running.stop("a", Signal::TERM), Some(0));
    up.sort();
    up.into_iter().map(|[_, addr]| addr).collect()
}

#[test]
fn write_threads_keep_their_ports_unless_one_is_taken() {
    let place = Place::new(1).with(THREE_WRITERS);
    // Ports below the ephemeral range, so that no other test gets one while the server is stopped.
    let file = place.path().join(".star/control/test/a.ports");
    let port = free_port_range(2);
    let first = addrs_of_one_run(&place);
    let port_of = |addr: &String| addr.rsplit_once(':').expect("a port").1.to_owned();
    let recorded = |addrs: &[String]| format!("1 {}\n2 {}\n", port_of(&addrs[1]), port_of(&addrs[2]));
    assert_eq!(fs::read_to_string(&file).expect("the ports are recorded"), recorded(&first));
    fs::write(&file, format!("1 {port}\ndamaged\n2 {}\n", port + 1)).expect("a file");
    let second = addrs_of_one_run(&place);
    assert_eq!(second[1..], [port, port + 1].map(|port| format!("127.0.0.1:{port}")));

    let _taken = TcpListener::bind(&second[1]).expect("a free port");
    place.remove_log("a");
    let third = addrs_of_one_run(&place);
    assert!(third[1] != second[1] && third[2] == second[2], "{second:?} {third:?}");
    assert!(place.log("a").contains("write thread a.1 moves to another port"));
    assert_eq!(fs::read_to_string(&file).expect("the ports are recorded"), recorded(&third));
}

#[test]
fn configured_ports_of_write_threads_are_binding() {
    let mut place = Place::new(1).with(&format!("{THREE_WRITERS}\nwriter_port_step = 2"));
    let port = free_port_range(5);
    let addrs = [port, port + 2, port + 4].map(|port| format!("127.0.0.1:{port}"));
    place.edit_config(&place.addrs[0], &addrs[0]);
    place.addrs[0].clone_from(&addrs[0]);
    assert_eq!(addrs_of_one_run(&place), addrs);

    let _taken = TcpListener::bind(&addrs[2]).expect("a free port");
    let refused = place.run(&["serve", "--name", "a"]).expect(1);
    assert!(refused.stderr.contains(&addrs[2]) && refused.stderr.contains("writer_port_step"), "{refused:#?}");
}

#[test]
fn peers_log_an_expired_lease_and_the_return() {
    let place = Place::new(3);
    let mut running = Cluster::serve(&place);
    let about_c = |name: &str, level: &str, text: &str| {
        place.log(name).lines().filter(|line| [level, text, "peer=c"].iter().all(|part| line.contains(part))).count()
    };
    let expired = |name: &str| about_c(name, "WARN", "lease has expired");
    running.kill("c");
    wait_until("both peers warn", || expired("a") > 0 && expired("b") > 0);
    running.start("c", &[]);
    wait_until("both peers log the return", || ["a", "b"].iter().all(|name| about_c(name, "INFO", "is back") > 0));
    assert_eq!((expired("a"), expired("b")), (1, 1));
}

/// Waits until three servers serve every star, and returns the stars.
fn settled_stars(place: &Place) -> Vec<Value> {
    place.run(&["status", "--check", "--wait", "1m"]).expect(0);
    let stars = place.status()["stars"].as_array().expect("stars").clone();
    assert!(!stars.is_empty() && stars.iter().all(|star| star["joining"] == json!([])), "{stars:?}");
    stars
}

mod timed {
    use super::*;

    #[test]
    fn a_full_stop_changes_no_view_and_leaves_no_lease() {
        // A sixth of this lease is the time for the remaining signals.
        let lease = LONG_LEASE * 3;
        let place = Place::new(3).with_lease(lease);
        let mut running = Cluster::serve(&place);
        let started = Clock.now();
        // For the duration of one lease, a new control plane assumes that every server has one.
        wait_until("the control plane's grace period is over", || Clock.now().since(started) > lease);
        let before = settled_stars(&place);
        let names = ["a", "b", "c"];
        // The others get the signal only when the first has recorded its stop.
        running.signal("a", Signal::TERM);
        wait_until("a is stopping", || place.run(&["server", "list"]).stdout.contains("stopping"));
        running.signal("b", Signal::TERM);
        running.signal("c", Signal::TERM);
        for name in names {
            assert!(running.wait_for_exit(name).success(), "{name}");
            place.remove_log(name);
        }

        let _running = Cluster::serve(&place);
        for (before, after) in before.iter().zip(settled_stars(&place)) {
            // Each registration starts an epoch.
            assert_eq!(after["epoch"].as_u64(), before["epoch"].as_u64().map(|epoch| epoch + 3), "{before} {after}");
            assert_eq!((&after["leader"], &after["members"]), (&before["leader"], &before["members"]));
        }
        for name in names {
            assert!(!place.log(name).contains("previous lease"), "{name}");
        }
        place.run(&["set", "k", "v"]).expect(0);
    }
}
