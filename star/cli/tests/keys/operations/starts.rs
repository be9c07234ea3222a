//! A closed cluster stays closed through starts, restarts and the loss of its control plane.

use std::{slice, time::Duration};

use star::{BlockingClient, Options};
use star_core::ErrorCode;
use star_test_support::wait_until;

use super::{assert_closed, assert_fails, assert_reads, assert_says, failed_start, status_without_key};
use crate::keys::cluster::{KeysCluster, WITHOUT_FOLDER};

#[test]
fn a_cluster_with_a_folder_is_closed_from_its_first_start_and_through_restarts() {
    let mut cluster = KeysCluster::stopped(3, "");
    let addrs = cluster.place.addrs.clone();
    cluster.keys(&["init"]);
    for (name, addr) in ["a", "b", "c"].into_iter().zip(&addrs) {
        cluster.start(name, &[]);
        assert_eq!(status_without_key(addr)["status"], "ERROR");
    }
    cluster.wait_until_up();
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run_as(Some(&key), &["set", "k", "v"]).expect(0);
    for (name, addr) in ["a", "b", "c"].into_iter().zip(&addrs) {
        assert_closed(addr);
        assert!(!cluster.log(name).contains("keys are not required"), "{}", cluster.log(name));
    }

    // One server of three has no control plane.
    for name in ["a", "b", "c"] {
        cluster.kill(name);
    }
    let log = failed_start(&mut cluster, "a", &WITHOUT_FOLDER);
    assert_says(&log, "this cluster requires keys, and there is no key folder at /dev/null");
    cluster.start("a", &[]);
    assert_closed(&addrs[0]);
    cluster.start("b", &[]);
    cluster.start("c", &[]);
    assert_reads(&cluster, &key, "v");
}

#[test]
fn undo_opens_the_cluster_also_after_a_restart_without_the_folder() {
    let mut cluster = KeysCluster::closed(1, "");
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run_as(Some(&key), &["set", "k", "v"]).expect(0);
    assert_fails(&cluster.run_as(None, &["get", "k"]), "STAR_KEY_FILE");

    assert_says(&cluster.keys(&["require", "--undo"]).stdout, "keys are not required");
    assert_eq!(cluster.run_as(None, &["get", "k"]).expect(0).stdout, "v");
    assert_eq!(cluster.status()["security"]["open"], true);
    assert_reads(&cluster, &key, "v");

    cluster.kill("a");
    cluster.start("a", &WITHOUT_FOLDER);
    wait_until("it serves without a key", || cluster.run_as(None, &["get", "k"]).stdout == "v");
    // A client with a key never falls back to a connection without TLS.
    assert_fails(&cluster.run_as(Some(&key), &["get", "k", "--timeout", "200ms"]), "TLS");

    cluster.restart("a");
    let keyless = cluster.client(None);
    keyless.get("k").expect("the cluster is open");
    assert_says(&cluster.keys(&["require", "--force"]).stderr, "cutting off the clients from 127.0.0.1");
    assert_says(&keyless.get("k").expect_err("it is cut off").to_string(), "STAR_KEY_FILE");
    assert_reads(&cluster, &key, "v");
}

#[test]
fn a_server_without_the_control_plane_stops_serving_a_key() {
    let mut cluster = KeysCluster::closed(3, "");
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run(&["set", "k", "v"]).expect(0);
    let options = Options { give_up_after: Duration::from_millis(200), ..Options::one_server() }.with_key_file(key);
    let mut client = None;
    wait_until("the client connects", || {
        client = BlockingClient::connect(slice::from_ref(&cluster.place.addrs[0]), options.clone()).ok();
        client.is_some()
    });
    let client = client.expect("a client");
    wait_until("the key reads", || client.get("k").is_ok());

    cluster.kill("b");
    cluster.kill("c");
    // The lease ends too, so only the text shows that the key was not accepted.
    wait_until("the server no longer trusts its keys", || {
        let error = client.get("k").err();
        error.is_some_and(|error| error.has_code(ErrorCode::NoLease) && error.to_string().contains("check the key"))
    });
    cluster.start("b", &[]);
    cluster.start("c", &[]);
    wait_until("the key reads again", || client.get("k").is_ok_and(|object| object.is_some()));
}

#[test]
fn a_server_stays_closed_after_its_control_directory_was_emptied() {
    let mut cluster = KeysCluster::closed(1, "");
    cluster.run(&["set", "k", "v"]).expect(0);
    cluster.kill("a");
    assert_eq!(cluster.place.shell("rm -r .star/control/test/*"), "");
    cluster.start("a", &["--lose-objects"]);
    wait_until("it serves", || cluster.run(&["set", "k", "new"]).code == Some(0));
    assert_closed(&cluster.place.addrs[0]);
}
