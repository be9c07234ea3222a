//! A server that stood still longer than its lease: what it says when it goes on must be of now.

#[path = "../../../lab/src/chaos/status/stopped_thread.rs"]
mod stopped_thread;

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use serde_json::{Value, json};
use star_core::{Clock, Key, Version};
use star_objstore::{Answer, Reader, Reason};
use star_test_support::{Cluster, Place, Signal, Wire, pause, signal, wait_until};

use self::stopped_thread::StoppedThread;

/// The objects that change while the server stands still.
const KEYS: usize = 16;
const ROUNDS: usize = 5;
/// The lease of the default configuration, and some.
const BEYOND_THE_LEASE: Duration = Duration::from_millis(900);

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// Writes through this server until it is done: it may wait for the server that stands still to be left out.
pub(crate) fn set(wire: &mut Wire, key: &str, value: &str) -> u64 {
    let message = json!({"type": "SET", "key": key, "value": value, "request_id": format!("{key} {value}")});
    loop {
        let answer = wire.ask(&message);
        if answer["status"] == "OK" {
            return answer["version"].as_u64().expect("a version");
        }
        assert_eq!(answer["retry"], true, "{answer}");
        pause();
    }
}

/// What the server that stood still says of a key, as far as it says anything; it must not be older than `round`.
pub(crate) fn is_of_now(answer: &Value, round: usize) -> bool {
    match answer["status"].as_str() {
        Some("OK") => {
            assert_eq!(answer["value"], round.to_string(), "a stale answer in round {round}: {answer}");
            true
        }
        _ => {
            assert_eq!(answer["retry"], true, "a refusal that another server makes good: {answer}");
            false
        }
    }
}

/// Reads every key from the mapped store; whatever it says must be of now. Returns how often it sent us to the server
/// for want of a lease.
fn read_mapped(reader: &Reader, version: &[u64], round: usize) -> usize {
    let mut buffer = Vec::new();
    let refused = (0..KEYS).filter(|number| match reader.get(&Key::new(key(*number)), &mut buffer) {
        Answer::Found { version: found, .. } => {
            let text = String::from_utf8_lossy(&buffer);
            assert_eq!((found, &*text), (Version(version[*number]), round.to_string().as_str()), "a stale mapped read");
            false
        }
        Answer::NotFound => panic!("a stale mapped read: there is an object"),
        Answer::Ask(reason) => matches!(reason, Reason::NoLease | Reason::NotServing),
    });
    refused.count()
}

#[test]
fn a_server_stopped_beyond_its_lease_never_answers_stale() {
    let place = Place::new(3).with_default_lease();
    // After the third pause it would stay out for half a minute.
    let servers =
        Cluster::serve_with(&place, |_, serve| _ = serve.args(["--set", "replication.demote_slow_servers=false"]));
    let (mut writer, stopped) = (Wire::connect(&place.addrs[0]), servers.pid("c"));
    let mut versions: Vec<u64> = (0..KEYS).map(|number| set(&mut writer, &key(number), "0")).collect();
    let reader = Reader::open(place.path().join("stores/test/c")).expect("the mapped store of server c");
    let (mut refused_over_tcp, mut refused_mapped) = (0, 0);
    for round in 1..=ROUNDS {
        wait_until("server c serves from its mapped store", || {
            read_mapped(&reader, &versions, round - 1) == 0 && serves(&place.addrs[2])
        });
        let mut waiting: Vec<Wire> = (0..KEYS).map(|_| Wire::connect(&place.addrs[2])).collect();
        signal(stopped, Signal::STOP);
        let stop = Clock.now();
        // The writes are answered once server c is out of the views, so from then on the old values are stale.
        for (number, version) in versions.iter_mut().enumerate() {
            *version = set(&mut writer, &key(number), &round.to_string());
        }
        while Clock.now().since(stop) < BEYOND_THE_LEASE {
            refused_mapped += read_mapped(&reader, &versions, round);
            pause();
        }
        for (number, wire) in waiting.iter_mut().enumerate() {
            wire.send(&json!({"type": "GET", "key": key(number)})).expect("the socket takes it");
        }
        signal(stopped, Signal::CONT);
        // All the time, as it comes to its senses.
        let resumed = Clock.now();
        while Clock.now().since(resumed) < Duration::from_millis(50) {
            refused_mapped += read_mapped(&reader, &versions, round);
        }
        let answers = waiting.iter_mut().map(|wire| wire.answer().expect("an answer"));
        refused_over_tcp += answers.filter(|answer| !is_of_now(answer, round)).count();
    }
    assert!(refused_over_tcp > 0, "it was asked while it had no lease, or this proves nothing");
    assert!(refused_mapped > 0, "its store was read while it had no lease, or this proves nothing");
}

/// Starts the servers, with a planted bug unless that is empty.
fn serve_with_bug(place: &Place, bug: &str) -> Cluster {
    Cluster::serve_with(place, |_, command| _ = command.env("STAR_PLANTED_BUG", bug))
}

/// Returns one field of each entry of a list in the cluster's status.
fn column(place: &Place, list: &str, field: &str) -> Vec<Value> {
    place.status()[list].as_array().expect("a list").iter().map(|entry| entry[field].clone()).collect()
}

#[test]
fn a_pause_of_the_only_server_fails_no_request() {
    assert_eq!(refusals_during_pauses(1, ""), [] as [Value; 0]);
}

#[test]
fn a_pause_of_the_only_server_moves_no_star_between_its_write_threads() {
    assert_eq!(refusals_during_pauses(2, ""), [] as [Value; 0]);
}

#[test]
fn a_server_that_does_not_hold_requests_is_found() {
    assert!(!refusals_during_pauses(1, "requests_are_not_held").is_empty());
}

/// Pauses the only server a few times, while each of its write threads has clients. Checks that no view changes.
fn refusals_during_pauses(writers: usize, bug: &str) -> Vec<Value> {
    const CLIENTS: usize = 4;
    let place = Place::new(1).with_default_lease().with_cluster("stars = 4").with_capacity("128 MiB");
    let place = place.with(&format!("[server]\nwriters = {writers}"));
    let servers = serve_with_bug(&place, bug);
    let pid = servers.pid("a");
    let addrs = column(&place, "servers", "addr");
    assert_eq!(addrs.len(), writers);
    let epochs = column(&place, "stars", "epoch");
    let is_over = AtomicBool::new(false);
    let answered = AtomicU64::new(0);
    // The clients of a thread use one key, so that some reads wait for a write when the pause begins.
    let set_request = |key: &str| json!({"type": "SET", "key": key, "value": "v"});
    let connect = |client: usize| {
        let mut wire = Wire::connect(addrs[client % writers].as_str().expect("an address"));
        let served = (0..KEYS).map(key).find(|key| wire.ask(&set_request(key))["status"] == "OK");
        (wire, served.expect("each thread serves a star"))
    };
    let connections: Vec<_> = (0..CLIENTS).map(connect).collect();
    let run_client = |(mut wire, key): (Wire, String)| {
        let mut refusals = Vec::new();
        while !is_over.load(Relaxed) {
            let requests = [set_request(&key), json!({"type": "GET", "key": key})];
            refusals.extend(requests.iter().map(|request| wire.ask(request)).filter(|answer| answer["status"] != "OK"));
            answered.fetch_add(1, Relaxed);
        }
        refusals
    };
    let wait_for_answers = || {
        let before = answered.load(Relaxed);
        wait_until("the clients get answers", || answered.load(Relaxed) > before + 100);
    };
    let refusals = std::thread::scope(|scope| {
        let clients: Vec<_> =
            connections.into_iter().map(|connection| scope.spawn(|| run_client(connection))).collect();
        let pauses = scope.spawn(|| {
            for _ in 0..3 {
                wait_for_answers();
                signal(pid, Signal::STOP);
                let stop = Clock.now();
                wait_until("the lease has expired", || Clock.now().since(stop) > BEYOND_THE_LEASE);
                signal(pid, Signal::CONT);
            }
            wait_for_answers();
        });
        let outcome = pauses.join();
        is_over.store(true, Relaxed);
        outcome.expect("the server continues after each pause");
        clients.into_iter().flat_map(|client| client.join().expect("a client")).collect()
    });
    assert!(place.log("a").contains("the lease is lost"), "it lost its lease, or this proves nothing");
    assert_eq!(column(&place, "stars", "epoch"), epochs);
    refusals
}

#[test]
fn writes_continue_without_a_server_whose_thread_hangs_and_another_leads() {
    let place = Place::new(3).with_default_lease();
    let servers = Cluster::serve(&place);
    let leader = place.status()["plane"]["leader"].clone();
    let index = place.names.iter().position(|name| leader == *name).expect("the control plane has a leader");
    let name = &place.names[index];
    let addr = &place.addrs[index];
    let mut writer = Wire::connect(&place.addrs[(index + 1) % 3]);
    set(&mut writer, &key(0), "0");
    wait_until("the server serves", || serves(addr));
    let mut waiting = Wire::connect(addr);

    let hung = StoppedThread::new(servers.pid(name), &format!("server-{name}")).expect("the thread stops");
    for number in 0..KEYS {
        set(&mut writer, &key(number), "1");
    }
    wait_until("its log names the cause", || place.log(name).contains("the server's thread hangs"));
    wait_until("another server leads the control plane", || {
        let current = &place.status()["plane"]["leader"];
        current.is_string() && *current != leader
    });
    waiting.send(&json!({"type": "GET", "key": key(0)})).expect("the socket takes it");
    drop(hung);

    is_of_now(&waiting.answer().expect("an answer"), 1);
    wait_until("it serves the new values", || {
        (0..KEYS).all(|number| is_of_now(&waiting.ask(&json!({"type": "GET", "key": key(number)})), 1))
    });
}

#[test]
fn a_hung_server_that_keeps_its_lease_is_found() {
    /// Twice the time after which the write would succeed.
    const WAIT: Duration = Duration::from_secs(8);
    let place = Place::new(3).with_default_lease();
    let servers = serve_with_bug(&place, "hung_server_keeps_lease");
    set(&mut Wire::connect(&place.addrs[0]), &key(0), "0");
    let _hung = StoppedThread::new(servers.pid("c"), "server-c").expect("the thread stops");
    let mut writer = Wire::try_connect(&place.addrs[0], WAIT).expect("the server listens");
    let answer = writer.try_ask(&json!({"type": "SET", "key": key(0), "value": "1"}));
    // An overloaded machine may still end its lease.
    let has_lapsed = place.log("c").contains("the lease is lost") || place.log("a").contains("lease has expired");
    assert!(has_lapsed || answer.is_none_or(|answer| answer["status"] != "OK"));
    assert!(!place.log("c").contains("the server's thread hangs"));
}

/// Whether this server answers a read over TCP.
fn serves(addr: &str) -> bool {
    Wire::connect(addr).ask(&json!({"type": "GET", "key": key(0)}))["status"] == "OK"
}
