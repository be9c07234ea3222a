//! Tests of real servers that wait for an absent member, get stars by their sizes, and free the space of stars that have moved.

use serde_json::Value;
use star_test_support::{Cluster, Place, Signal, free_addr, pause, wait_until};

use crate::{
    data_disks::{VALUE_BYTES, check, disks, fill},
    zones::wait_for_members,
};

fn stars(place: &Place) -> Vec<Value> {
    place.status()["stars"].as_array().cloned().unwrap_or_default()
}

fn stars_of(place: &Place, server: &str) -> usize {
    stars(place)
        .iter()
        .filter(|star| star["members"].as_array().is_some_and(|all| all.contains(&server.into())))
        .count()
}

fn wait_for_status(place: &Place, words: &str) {
    wait_until(words, || place.run(&["status"]).stdout.contains(words));
}

#[test]
fn a_short_absence_copies_nothing_and_a_drain_ends_the_wait() {
    let place = Place::new(4).with_cluster("replicas = 3\nstars = 4");
    let mut running = Cluster::serve(&place);
    let has_three_each = || {
        wait_for_members(&place, "each star has three members", |members| members.len() == 3);
        place.names.iter().all(|name| stars_of(&place, name) == 3)
    };
    wait_until("the stars are spread", has_three_each);
    let members = || {
        stars(&place)
            .iter()
            .map(|star| star["members"].as_array().unwrap().iter().map(Value::to_string).collect())
            .collect()
    };
    let before: Vec<std::collections::BTreeSet<String>> = members();
    running.kill("d");
    wait_for_status(&place, "d is absent: copying");
    assert!(["a", "b", "c"].iter().all(|name| stars_of(&place, name) == 3));
    wait_until("the others are ready", || !place.run(&["status"]).stdout.contains("still joining"));
    running.start("d", &[]);
    wait_until("d is back", has_three_each);
    assert_eq!(members(), before);

    running.kill("d");
    wait_for_status(&place, "d is absent: copying");
    place.run(&["server", "drain", "d"]).expect(0);
    wait_for_members(&place, "the others have all copies", |members| members.len() == 3 && !members.contains(&3));
}

#[test]
fn maintenance_extends_the_wait_until_it_is_ended() {
    let place = Place::new(4).with_cluster("replicas = 3\nstars = 4").with("[replication]\nreplace_after_ms = 0");
    let mut running = Cluster::serve(&place);
    wait_until("d has stars", || stars_of(&place, "d") == 3);
    assert!(place.run(&["server", "maintenance", "x"]).expect(2).stderr.contains("the servers are"));
    place.run(&["server", "maintenance", "d", "--for", "2h"]).expect(0);
    wait_for_status(&place, "d is in maintenance until");
    running.stop("d", Signal::TERM);
    wait_for_status(&place, "d is in maintenance: copying");
    wait_for_status(&place, "that is planned maintenance");
    place.run(&["server", "maintenance", "d", "--end"]).expect(0);
    wait_for_members(&place, "d is replaced", |members| members.len() == 3 && !members.contains(&3));
}

#[test]
fn the_status_shows_maintenance_where_every_server_holds_every_star() {
    let place = Place::new(1);
    let _running = Cluster::serve(&place);
    place.run(&["server", "maintenance", "a", "--for", "2h"]).expect(0);
    wait_for_status(&place, "a is in maintenance until");
}

mod soak {
    use super::*;

    #[test]
    fn old_servers_free_the_space_of_the_stars_that_new_ones_take() {
        const OBJECTS: usize = 400;
        let place = Place::new(3).with_cluster("replicas = 3\nstars = 8").with("[journal]\ncapacity_bytes = \"1 GiB\"");
        let mut running = Cluster::serve(&place);
        fill(&place, OBJECTS);
        let shows = |words: &str| place.run(&["status", "--details"]).stdout.contains(words);
        wait_until("1 GiB is usable", || shows("usable space: 1.0 GiB"));
        let addrs = ["d", "e", "f"].map(|name| (name, free_addr()));
        addrs.iter().for_each(|(name, addr)| running.add(name, addr, &[]));
        wait_until("2 GiB are usable", || shows("usable space: 2.0 GiB"));
        for name in &place.names {
            wait_until("the space is free", || {
                pause();
                let bytes = disks(&place, name).first().and_then(|disk| disk["value_bytes"].as_u64());
                bytes.is_some_and(|bytes| bytes < (OBJECTS * VALUE_BYTES * 7 / 10) as u64)
            });
        }
        running.restart("a");
        check(&place.addrs[0], OBJECTS);
    }
}
