//! `--connect` before and after a command, and with commands that cannot use it.

use star_test_support::{Cluster, Place};

#[test]
fn connect_chooses_the_cluster_before_and_after_the_command() {
    let cluster = Place::new(1);
    let elsewhere = Place::new(1);
    let _running = Cluster::serve(&cluster);
    let addr = cluster.addrs[0].as_str();
    elsewhere.run(&["--connect", addr, "set", "k", "v"]).expect(0);
    let both = format!("{},{addr}", elsewhere.addrs[0]);
    for command in [&["get", "k"][..], &["ls"], &["status"], &["model", "ls"], &["backup", "-"]] {
        elsewhere.run(&[&["--connect", addr], command].concat()).expect(0);
        elsewhere.run(&[command, &["--connect", &both]].concat()).expect(0);
    }
    assert_eq!(elsewhere.run(&["--connect", addr, "get", "k"]).expect(0).stdout, "v");
}

#[test]
fn commands_without_a_running_cluster_refuse_connect() {
    let place = Place::new(1);
    for command in [
        &["up"][..],
        &["serve", "--name", "a"],
        &["store", "stat"],
        &["config"],
        &["cache"],
        &["completions", "bash"],
        &["model", "unload", "m"],
    ] {
        let refused = place.run(&[&["--connect", place.addrs[0].as_str()], command].concat()).expect(2);
        assert!(refused.stderr.contains("does not take --connect, because"), "{command:?}: {refused:#?}");
    }
}
