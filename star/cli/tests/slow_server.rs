//! A server that delays writes is demoted, unless too few replicas would remain, and is readmitted when it has recovered.

use std::{
    sync::mpsc::{self, Receiver, TryRecvError},
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use star::{BlockingClient, Condition, Options, WriteOptions};
use star_core::{Clock, ClusterState, view::Symptom};
use star_test_support::{Cluster, Place, Signal, Wire, pause, signal, time_limit, wait_until};

use crate::stopped::{is_of_now, set};

const STARS: u64 = 8;
/// For how long a state is watched that must not change. The planner reacts to a report at once.
const WATCH_FOR: Duration = Duration::from_secs(3);

/// A cluster with one server that a test makes sick.
struct Scenario {
    servers: Cluster,
    /// The control plane's leader at the start. Clients use it.
    healthy: usize,
    sick: usize,
}

impl Scenario {
    fn start(place: &Place) -> Self {
        let servers = Cluster::serve(place);
        let mut healthy = None;
        wait_until("the control plane has a leader", || {
            let status = place.status();
            healthy = place.names.iter().position(|name| status["plane"]["leader"] == *name);
            healthy.is_some()
        });
        let healthy = healthy.expect("the leader");
        let scenario = Self { servers, healthy, sick: (healthy + 1) % place.names.len() };
        scenario.wait_for_row("all stars have formed", is_member);
        scenario
    }

    fn sick_name(&self) -> &str {
        &self.servers.names[self.sick]
    }

    fn connect(&self, server: usize) -> Wire {
        Wire::connect(&self.servers.addrs[server])
    }

    /// Returns the sick server's row of `star server list --json`.
    fn row(&self) -> Value {
        let mut row = None;
        wait_until("the servers are listed", || {
            let run = self.servers.run(&["server", "list", "--json", "--connect", &self.servers.addrs[self.healthy]]);
            let list: Value = serde_json::from_str(&run.stdout).unwrap_or_default();
            row = list["servers"].as_array().into_iter().flatten().find(|row| row["name"] == self.sick_name()).cloned();
            row.is_some()
        });
        row.expect("the row")
    }

    fn wait_for_row(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        wait_until(what, || condition(&self.row()));
    }

    fn assert_row_stays(&self, condition: impl Fn(&Value) -> bool) {
        let start = Clock.now();
        wait_until("the state has lasted", || {
            let row = self.row();
            assert!(condition(&row), "{row}");
            Clock.now().since(start) > WATCH_FOR
        });
    }

    fn status(&self) -> Value {
        self.connect(self.healthy).ask(&json!({"type": "STATUS"}))["server"].take()
    }

    /// Returns what the other servers report about the sick one.
    fn symptoms(&self) -> Vec<Symptom> {
        let state: ClusterState = serde_json::from_value(self.status()["cluster"].take()).expect("the document");
        let sick = state.servers.iter().find(|server| server.name == self.sick_name()).expect("its record");
        state.reporters_of(sick.id).map(|(_, symptom)| symptom).collect()
    }

    /// Pauses the sick server for most of each half second while `body` runs. A client checks that it returns no stale value.
    fn while_slow(&mut self, body: impl FnOnce(&mut Self)) {
        let pid = self.servers.pid(self.sick_name());
        let mut writer = self.connect(self.healthy);
        let mut reader = self.connect(self.sick);
        let is_open = |channel: &Receiver<()>| channel.try_recv() == Err(TryRecvError::Empty);
        thread::scope(|scope| {
            // Dropping the senders ends the threads, also if `body` panics.
            let (_pauses_sender, pauses) = mpsc::channel();
            let (_client_sender, client) = mpsc::channel();
            scope.spawn(move || {
                while is_open(&pauses) {
                    signal(pid, Signal::STOP);
                    (0..12).for_each(|_| pause());
                    signal(pid, Signal::CONT);
                    (0..5).for_each(|_| pause());
                }
            });
            scope.spawn(move || {
                let mut round = 0;
                while is_open(&client) {
                    round += 1;
                    set(&mut writer, "k", &round.to_string());
                    is_of_now(&reader.ask(&json!({"type": "GET", "key": "k"})), round);
                    pause();
                }
            });
            body(self);
        });
    }
}

fn is_member(row: &Value) -> bool {
    row["demoted"] == false && row["views"] == STARS && row["moving"] == 0
}

fn is_demoted(row: &Value) -> bool {
    row["demoted"] == true && row["views"] == 0 && row["lease"] == true
}

#[test]
fn a_slow_server_is_demoted_until_it_has_recovered() {
    const KEYS: usize = 32;
    let mut scenario = Scenario::start(&Place::new(3).with_lease(Duration::from_secs(15)));
    scenario.while_slow(|scenario| scenario.wait_for_row("it is demoted", is_demoted));
    assert_eq!(scenario.status()["plane"]["voters"], json!(["a", "b", "c"]));

    scenario.servers.signal(scenario.sick_name(), Signal::STOP);
    let mut writer = scenario.connect(scenario.healthy);
    for number in 0..KEYS {
        set(&mut writer, &format!("key-{number}"), "1");
    }
    let row = scenario.row();
    assert!(is_demoted(&row), "the writes did not wait for the end of its lease: {row}");
    scenario.servers.signal(scenario.sick_name(), Signal::CONT);

    let mut reader = scenario.connect(scenario.sick);
    wait_until("it serves the writes that it has missed", || {
        (0..KEYS).all(|number| is_of_now(&reader.ask(&json!({"type": "GET", "key": format!("key-{number}")})), 1))
    });
    scenario.wait_for_row("it is a member of all stars", is_member);
}

#[test]
fn large_writes_do_not_hide_a_slow_server() {
    let place = Place::new(3).with_capacity("512 MiB");
    let file = place.path().join("large");
    std::fs::write(&file, vec![7; 24 << 20]).expect("a file");
    let source = format!("@{}", file.display());
    let mut scenario = Scenario::start(&place);
    let addr = scenario.servers.addrs[scenario.healthy].clone();
    thread::scope(|scope| {
        let (_sender, channel) = mpsc::channel::<()>();
        scope.spawn(move || {
            while channel.try_recv() == Err(TryRecvError::Empty) {
                let run =
                    place.run(&["put", "large", &source, "--transport", "tcp", "--connect", &addr, "--timeout", "60s"]);
                assert_eq!(run.code, Some(0), "{}", run.stderr);
            }
        });
        scenario.while_slow(|scenario| scenario.wait_for_row("it is demoted", is_demoted));
    });
}

#[test]
fn a_demoted_server_is_readmitted_when_another_dies() {
    Scenario::start(&Place::new(3)).while_slow(|scenario| {
        scenario.wait_for_row("it is demoted", is_demoted);
        let third = scenario.servers.names[(scenario.sick + 1) % 3].clone();
        scenario.servers.kill(&third);
        // The control plane can decide this only with the vote of the demoted server.
        scenario.wait_for_row("it is a member of all stars", is_member);
        set(&mut scenario.connect(scenario.healthy), "after", "1");
    });
}

fn assert_reported_but_not_demoted(place: &Place) {
    Scenario::start(place).while_slow(|scenario| {
        wait_until("all its peers report it", || scenario.symptoms() == vec![Symptom::Slow; place.names.len() - 1]);
        scenario.assert_row_stays(is_member);
    });
}

#[test]
fn the_setting_turns_demotions_off() {
    assert_reported_but_not_demoted(&Place::new(3).with("[replication]\ndemote_slow_servers = false"));
}

#[test]
fn a_cluster_of_two_demotes_nobody() {
    assert_reported_but_not_demoted(&Place::new(2));
}

#[test]
fn a_server_that_keeps_losing_its_lease_stays_out() {
    let scenario = Scenario::start(&Place::new(3).with_lease(Duration::from_secs(2)));
    // A peer that has missed one loss may report the stopped server as slow first.
    wait_until("it is demoted, and both peers report its lost leases", || {
        scenario.servers.signal(scenario.sick_name(), Signal::STOP);
        scenario.wait_for_row("it has lost its lease and its stars", |row| row["lease"] == false && row["views"] == 0);
        scenario.servers.signal(scenario.sick_name(), Signal::CONT);
        scenario.wait_for_row("it is back, or demoted", |row| is_member(row) || is_demoted(row));
        is_demoted(&scenario.row()) && scenario.symptoms() == [Symptom::Flapping; 2]
    });
    scenario.assert_row_stays(is_demoted);
}

#[test]
fn large_writes_do_not_wait_for_a_stopped_server_on_their_machine() {
    let place = Place::new(3).with_lease(Duration::from_secs(2));
    let servers = Cluster::serve(&place);
    // With these timeouts, any request to the stopped server would outlast the test.
    let mut options = Options { give_up_after: 10 * time_limit(), ..Options::default() };
    options.network.request_timeout = options.give_up_after;
    let client = BlockingClient::connect(&place.addrs[1..], options.clone()).expect("a client");
    assert!(client.create("large", 1 << 20).expect("a room").is_in_place());
    // A client maps the store of the first server in the cluster's document.
    let first =
        Wire::connect(&place.addrs[0]).ask(&json!({"type": "STATUS"}))["server"]["cluster"]["servers"][0].take();
    let stopped = place.names.iter().position(|name| first["name"] == *name).expect("a server");
    servers.signal(&place.names[stopped], Signal::STOP);
    let healthy = (stopped + 1) % 3;
    let scenario = Scenario { servers, healthy, sick: stopped };
    scenario.wait_for_row("it has lost its lease and its stars", |row| row["lease"] == false && row["views"] == 0);

    let client = BlockingClient::connect(&place.addrs[healthy..=healthy], options).expect("a client");
    let writer = thread::spawn(move || {
        assert!(!client.create("large", 1 << 20).expect("a room").is_in_place());
        client.put("large", vec![7; 9 << 20], WriteOptions::default(), Condition::Always).expect("a write");
    });
    wait_until("the writes end", || writer.is_finished());
    writer.join().expect("they succeed");
}
