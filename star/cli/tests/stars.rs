//! Tests that real servers without `[cluster] stars` use the number of their cluster, and that only a new cluster chooses.

use std::fs;

use serde_json::{Value, json};
use star_test_support::{Cluster, Place, RedisServer, Signal, Wire, wait_until};

const ADOPTED: &str = "takes the cluster's number";

fn stars(place: &Place) -> usize {
    place.status()["stars"].as_array().map_or(0, Vec::len)
}

/// Removes what a server has below these directories, such as `.star/journal`.
fn remove(place: &Place, name: &str, directories: &[&str]) {
    let is_own = |file: &str| file == name || file.strip_prefix(name).is_some_and(|rest| rest.starts_with('.'));
    for directory in directories.iter().map(|one| place.path().join(one).join("test")).filter(|one| one.exists()) {
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if is_own(path.file_name().unwrap().to_str().unwrap()) {
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
            }
        }
    }
}

#[track_caller]
fn assert_intact(running: &Cluster, count: usize) {
    running.wait_until_up();
    assert_eq!(stars(&running.place), count);
    assert_eq!(running.place.run(&["get", "key"]).expect(0).stdout.trim(), "value");
}

/// Creates a cluster of three stars, and then takes that setting away. A new cluster would get 64.
fn keeps_its_number(place: Place) {
    let place = place.with_cluster("replicas = 3\nstars = 3");
    let mut running = Cluster::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    running.stop_all(Signal::TERM);
    place.edit_config("stars = 3\n", "");
    place.names.iter().for_each(|name| running.start(name, &[]));
    assert_intact(&running, 3);

    running.stop("b", Signal::TERM);
    remove(&place, "b", &["stores", ".star/journal", ".star/control"]);
    running.start("b", &[]);
    assert_intact(&running, 3);
    assert!(place.log("b").contains(ADOPTED) && !place.log("b").contains("must stop"));
    running.restart("b");
    assert_intact(&running, 3);

    running.stop("c", Signal::TERM);
    running.start("c", &["--set", "cluster.stars=64"]);
    assert_eq!(running.wait_for_exit("c").code(), Some(1));
    assert!(place.log("c").contains("stars"));
}

#[test]
fn a_cluster_with_journals_and_write_threads_keeps_its_number() {
    keeps_its_number(Place::new(3).with("[server]\nwriters = 2\n[limits]\nvalue_bytes_max = \"1 MiB\""));
}

/// Restarts the only server of three stars, which has no journal, without that setting. Returns whether it still has its object.
fn keeps_the_only_copy(bug: &str) -> bool {
    let place = Place::new(1).without_journals().with_cluster("replicas = 1\nstars = 3");
    let mut running = Cluster::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    running.stop("a", Signal::TERM);
    place.edit_config("stars = 3\n", "");
    running.start_with("a", |command| _ = command.env("STAR_PLANTED_BUG", bug));
    let mut status = Value::Null;
    wait_until("the server has registered", || {
        status = Wire::ask_once(&place.addrs[0], &json!({ "type": "STATUS" })).unwrap_or_default();
        status["server"]["cluster"]["stars"].as_array().is_some_and(|stars| stars.len() == 3)
    });
    status["server"]["store"]["objects"].as_u64().unwrap() > 0
}

#[test]
fn a_store_with_objects_is_not_replaced_for_its_number() {
    assert!(keeps_the_only_copy(""));
    assert!(!keeps_the_only_copy("kept-store-removed"));
}

#[test]
fn a_witness_takes_the_clusters_number_at_each_start() {
    let place = Place::new(3).with_cluster("replicas = 2\nstars = 3");
    place.edit_config("{ name = \"c\", addr", "{ name = \"c\", witness = true, addr");
    let mut running = Cluster::serve(&place);
    place.edit_config("stars = 3\n", "");
    for keeps_store in [true, false] {
        running.kill("c");
        if !keeps_store {
            fs::remove_file(place.path().join("stores/test/c.witness")).unwrap();
        }
        place.remove_log("c");
        running.start("c", &[]);
        wait_until("the witness has registered", || {
            let status = Wire::ask_once(&place.addrs[2], &json!({ "type": "STATUS" })).unwrap_or_default();
            status["server"]["lease_ms"].as_u64() > Some(0)
        });
        assert_eq!(place.log("c").contains(ADOPTED), !keeps_store);
        assert!(!place.log("c").contains("must stop"));
    }
}

#[test]
fn a_new_cluster_gets_64_stars_only_with_replicas() {
    for (settings, count) in [("", 8), ("replicas = 1", 64)] {
        let place =
            Place::new(1).with_cluster(settings).with_capacity("0").with("[limits]\nmemory_bytes_max = \"128 MiB\"");
        let running = Cluster::serve(&place);
        place.run(&["set", "key", "value"]).expect(0);
        assert_intact(&running, count);
    }
}

#[test]
fn founders_that_assume_different_numbers_agree_also_after_a_kill() {
    let place = Place::new(3).without_journals();
    let mut running = Cluster::new(&place);
    running.start("a", &["--set", "cluster.replicas=3"]);
    wait_until("a has laid out its store", || place.status()["servers"][0]["state"] == "starting");
    running.kill("a");
    running.start("a", &[]);
    running.start("b", &["--set", "cluster.replicas=3"]);
    running.start("c", &[]);
    running.wait_until_up();
    assert!([8, 64].contains(&stars(&place)));
    assert!(place.names.iter().any(|name| place.log(name).contains(ADOPTED)));
}

#[test]
fn a_new_server_gets_the_clusters_number_from_one_that_does_not_set_it() {
    let place = Place::new(1).with_cluster("replicas = 1");
    let mut running = Cluster::serve_with(&place, |_, command| _ = command.args(["--set", "cluster.stars=3"]));
    running.restart("a");
    let machine = Place::empty();
    let addr = star_test_support::free_addr();
    machine.run(&["server", "add", "x", &addr, "--no-start", "--connect", &place.addrs[0]]).expect(0);
    assert!(fs::read_to_string(machine.config()).unwrap().contains("stars = 3"));
}

mod soak {
    use super::*;

    #[test]
    fn a_cluster_with_redis_keeps_its_number() {
        let redis = RedisServer::start("");
        keeps_its_number(
            Place::new(3).with(&format!("[control]\nbackend = \"redis\"\nredis_url = \"{}\"", redis.url())),
        );
    }

    #[test]
    fn a_cluster_without_journals_keeps_its_number() {
        keeps_its_number(Place::new(3).without_journals());
    }
}
