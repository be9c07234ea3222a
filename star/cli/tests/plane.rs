//! Servers killed without warning while they keep the control plane: whoever leads it, a minority is not missed, and a
//! majority that comes back goes on.

use serde_json::{Value, json};
use star_core::Clock;
use star_test_support::{Cluster, Place, Wire, is_running, wait_until};

/// The server that leads the control plane, once the others say so.
fn find_leader(cluster: &Cluster) -> usize {
    let mut leader = None;
    wait_until("somebody leads the control plane", || {
        let named = cluster.status()["plane"]["leader"].as_str().map(ToOwned::to_owned);
        leader = cluster.names.iter().position(|name| named.as_ref() == Some(name));
        leader.is_some_and(|leader| {
            cluster.is_started(&cluster.names[leader]) && is_running(cluster.pid(&cluster.names[leader]))
        })
    });
    leader.expect("somebody")
}

/// Writes through this server until it takes it; how long that took is for people.
fn set(cluster: &Cluster, server: usize, key: &str, value: &str) {
    let began = Clock.now();
    wait_until("a write is taken", || {
        // The same request each time, so that it takes effect once.
        let message = json!({"type": "SET", "key": key, "value": value, "request_id": format!("{key}={value}")});
        Wire::ask_once(&cluster.addrs[server], &message).is_some_and(|answer| answer["status"] == "OK")
    });
    println!("{key} was written after {:?}", Clock.now().since(began));
}

/// Reads at this server alone, until it answers.
fn get(cluster: &Cluster, server: usize, key: &str) -> String {
    let mut value = None;
    wait_until("a read is answered", || {
        let answer = Wire::ask_once(&cluster.addrs[server], &json!({"type": "GET", "key": key})).unwrap_or_default();
        value = (answer["status"] == "OK").then(|| answer["value"].as_str().unwrap_or_default().to_owned());
        value.is_some()
    });
    value.expect("a value")
}

fn states(cluster: &Cluster) -> Vec<String> {
    let status = cluster.status();
    let servers = status["servers"].as_array().cloned().unwrap_or_default();
    servers.iter().map(|server| server["state"].as_str().unwrap_or_default().to_owned()).collect()
}

fn wait_until_whole(cluster: &Cluster) {
    wait_until("all servers are up and members of every star", || {
        let status = cluster.status();
        let count = cluster.names.len();
        let has_all = |star: &Value| star["members"].as_array().is_some_and(|members| members.len() == count);
        states(cluster).iter().all(|state| state == "up")
            && status["stars"].as_array().is_some_and(|stars| !stars.is_empty() && stars.iter().all(has_all))
    });
}

#[test]
fn killing_the_first_server_or_the_planes_leader_stops_nobody_for_long() {
    let place = Place::new(5).with_default_lease();
    let mut cluster = Cluster::serve(&place);
    set(&cluster, 0, "kept", "0");
    for round in 1..=3 {
        let victim = if round == 1 { 0 } else { find_leader(&cluster) };
        cluster.kill(&place.names[victim]);
        let other = (victim + 1) % 5;
        // Every star has to go on without it: the keys are of all of them.
        for number in 0..8 {
            set(&cluster, other, &format!("key-{round}-{number}"), "after");
        }
        assert_ne!(find_leader(&cluster), victim, "another server leads the control plane");
        wait_until("its state is known", || states(&cluster)[victim] == "down");
        for server in (0..5).filter(|server| *server != victim) {
            assert_eq!(get(&cluster, server, "kept"), (round - 1).to_string(), "at server {server}");
        }
        set(&cluster, other, "kept", &round.to_string());
        cluster.start(&place.names[victim], &[]);
        wait_until_whole(&cluster);
        assert_eq!(get(&cluster, victim, "kept"), round.to_string(), "the server that is back has what was written");
    }
}

#[test]
fn without_a_majority_everything_is_refused_and_with_one_it_goes_on() {
    let place = Place::new(5).with_default_lease();
    let mut cluster = Cluster::serve(&place);
    set(&cluster, 0, "kept", "value");
    (0..3).for_each(|server| cluster.kill(&place.names[server]));
    wait_until("the survivors refuse, for want of a lease", || {
        states(&cluster)[3..].iter().all(|state| state == "no lease")
    });
    let answer = Wire::ask_once(&cluster.addrs[4], &json!({"type": "GET", "key": "kept"})).expect("a refusal");
    assert_eq!((&answer["code"], &answer["retry"]), (&"NO_LEASE".into(), &true.into()), "{answer}");
    wait_until("the status says what is wrong", || {
        let servers = cluster.status()["servers"].clone();
        servers[4]["note"].as_str().is_some_and(|note| note.contains("control plane"))
    });
    cluster.start(&place.names[1], &[]);
    assert_eq!(get(&cluster, 4, "kept"), "value", "nothing was lost");
    set(&cluster, 3, "kept", "more");
    cluster.start(&place.names[0], &[]);
    cluster.start(&place.names[2], &[]);
    wait_until_whole(&cluster);
    assert_eq!(get(&cluster, 0, "kept"), "more");
}

#[test]
fn status_shows_no_leader_when_only_the_former_leader_is_left() {
    let place = Place::new(3).with_default_lease();
    let mut cluster = Cluster::serve(&place);
    set(&cluster, 0, "kept", "value");
    let leader = find_leader(&cluster);
    let others: Vec<usize> = (0..3).filter(|server| *server != leader).collect();
    others.iter().for_each(|server| cluster.kill(&place.names[*server]));
    wait_until("the survivor has no lease", || states(&cluster)[leader] == "no lease");
    assert_eq!(cluster.status()["plane"], json!({"backend": "embedded", "leader": null, "voters": ["a", "b", "c"]}));
    let (first, second) = (&cluster.names[others[0]], &cluster.names[others[1]]);
    let wanted = format!("the control plane has no majority, as 1 of 3 voters works; start {first} or {second}");
    let text = cluster.run(&["status", "--connect", &cluster.addrs[leader]]).stdout;
    assert!(text.contains(&wanted) && !text.contains("led by"), "{text}");
}
