//! Key folders that are damaged, unrelated, or of your own CA.

use std::fs;

use star_test_support::wait_until;

use super::{assert_closed, assert_fails, assert_reads, assert_says, authority::Authority, copy_folder, failed_start};
use crate::keys::cluster::KeysCluster;

/// Lets server `a` use its own copy, so that commands keep an intact folder.
const OWN_FOLDER: [&str; 2] = ["--set", "cluster.keys_directory=keys-a"];

#[track_caller]
fn wait_for_note(cluster: &KeysCluster, parts: &[&str]) {
    wait_until("the status names the problem", || {
        let note = cluster.security().remove("a").and_then(|status| status.note);
        note.is_some_and(|note| parts.iter().all(|part| note.contains(part)))
    });
}

#[test]
fn a_damaged_file_is_reported_while_the_old_one_stays_in_use_and_it_stops_a_start() {
    let mut cluster = KeysCluster::stopped(1, "");
    let own = cluster.path().join("keys-a");
    cluster.keys(&["init"]);
    copy_folder(&cluster.folder(), &own);
    cluster.start("a", &OWN_FOLDER);
    cluster.wait_until_up();
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run(&["set", "k", "v"]).expect(0);

    let files = ["ca.crt", "ca.key", "cluster.secret"];
    for file in files {
        copy_folder(&cluster.folder(), &own);
        fs::write(own.join(file), "damaged").expect("a file");
        let path = format!("keys-a/{file}");
        wait_for_note(&cluster, &[&path, "keeps the key files that it had"]);
        assert_says(&cluster.run(&["status"]).stdout, &path);
        assert_says(&cluster.log("a"), &path);
        assert_reads(&cluster, &key, "v");
        assert_closed(&cluster.place.addrs[0]);
    }
    copy_folder(&cluster.folder(), &own);
    wait_until("the note is gone", || cluster.security().get("a").is_some_and(|status| status.note.is_none()));

    cluster.kill("a");
    for file in files {
        copy_folder(&cluster.folder(), &own);
        fs::write(own.join(file), "damaged").expect("a file");
        assert_says(&failed_start(&mut cluster, "a", &OWN_FOLDER), &format!("keys-a/{file}"));
    }
}

#[test]
fn another_server_name_is_not_applied_while_running_and_a_second_folder_is_not_made() {
    let mut cluster = KeysCluster::stopped(1, "");
    let own = cluster.path().join("keys-a");
    cluster.keys(&["init"]);
    copy_folder(&cluster.folder(), &own);
    cluster.start("a", &OWN_FOLDER);
    cluster.wait_until_up();
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run(&["set", "k", "v"]).expect(0);
    fs::write(own.join("server-name"), "typo.star.internal").expect("a file");
    wait_for_note(&cluster, &["another server-name"]);
    assert_reads(&cluster, &key, "v");

    assert_fails(&cluster.run(&["keys", "init", "--set", "cluster.keys_directory=second"]), "has a key folder already");
    assert!(!cluster.path().join("second").exists());
}

#[test]
fn an_incomplete_or_misplaced_folder_stops_a_start() {
    let mut cluster = KeysCluster::stopped(1, "");
    let own = cluster.path().join("keys-a");
    cluster.keys(&["init"]);
    for file in ["cluster.secret", "ca.key"] {
        copy_folder(&cluster.folder(), &own);
        fs::remove_file(own.join(file)).expect("a file");
        assert_says(&failed_start(&mut cluster, "a", &OWN_FOLDER), file);
    }
    fs::remove_dir_all(&own).expect("a directory");
    fs::create_dir(&own).expect("a directory");
    copy_folder(&cluster.folder(), &own.join("keys-a"));
    assert_says(&failed_start(&mut cluster, "a", &OWN_FOLDER), "one level too deep");
}

#[test]
fn a_folder_that_is_named_and_missing_stops_servers_and_commands() {
    let mut cluster = KeysCluster::stopped(1, "");
    assert_says(&failed_start(&mut cluster, "a", &OWN_FOLDER), "keys-a, and there is no key folder");
    // A volume that is not mounted leaves an empty directory.
    fs::create_dir(cluster.path().join("keys-a")).expect("a directory");
    assert_says(&failed_start(&mut cluster, "a", &OWN_FOLDER), "keys-a, and there is no key folder");
    let cluster = cluster.started();
    assert_fails(&cluster.run(&[&OWN_FOLDER[..], &["put", "k", "v"]].concat()), "keys-a, and there is no key folder");
    cluster.run(&["get", "k"]).expect(3);
}

#[test]
fn an_unrelated_directory_named_keys_is_ignored() {
    let cluster = KeysCluster::stopped(1, "");
    fs::create_dir(cluster.folder()).expect("a directory");
    for file in ["ca.crt", "id_ed25519"] {
        fs::write(cluster.folder().join(file), "of another program").expect("a file");
    }
    let cluster = cluster.started();
    cluster.run(&["set", "k", "v"]).expect(0);
    assert_eq!(cluster.run_as(None, &["get", "k"]).expect(0).stdout, "v");
    assert_says(&cluster.run(&["status"]).stdout, "keys: none, so other users and machines are refused");
    assert_fails(&cluster.run(&["keys", "list"]), "there is no key folder");
    assert_fails(&cluster.run(&["keys", "init"]), "ca.crt exists already");
    assert_eq!(fs::read_dir(cluster.folder()).expect("a directory").count(), 2);
    assert_eq!(fs::read_to_string(cluster.folder().join("ca.crt")).expect("a file"), "of another program");
}

#[test]
fn certificates_of_your_own_ca_are_checked_and_replaced_while_running() {
    const NAME: &str = "star.example.test";
    let mut cluster = KeysCluster::stopped(2, "");
    let authority = Authority::new("Company CA");
    let own = cluster.path().join("keys-a");
    fs::write(cluster.path().join("company.crt"), &authority.certificate).expect("a file");
    cluster.keys(&["init", "--ca", "company.crt", "--server-name", NAME]);
    assert!(!cluster.folder().join("ca.key").exists());
    copy_folder(&cluster.folder(), &own);
    assert_says(&failed_start(&mut cluster, "a", &OWN_FOLDER), "server.crt");

    let stranger = Authority::new("Another CA");
    let invalid = [
        (&authority, NAME, 2001, "expired"),
        (&authority, "web.example.test", 2200, "not valid for name"),
        (&stranger, NAME, 2200, "UnknownIssuer"),
        (&authority, "*.example.test", 2200, "NotValidForName"),
    ];
    for (issuer, name, year, why) in invalid {
        issuer.issue(&own, name, year);
        let log = failed_start(&mut cluster, "a", &OWN_FOLDER);
        assert_says(&log, "keys-a/server.crt");
        assert_says(&log, why);
    }

    authority.issue(&own, NAME, 2200);
    authority.issue(&cluster.folder(), NAME, 2200);
    cluster.start("a", &OWN_FOLDER);
    cluster.start("b", &[]);
    cluster.wait_until_up();
    let key = cluster.add_key("app", &["--write", ""]);
    cluster.run_as(Some(&key), &["set", "k", "v"]).expect(0);
    assert_closed(&cluster.place.addrs[0]);
    assert_fails(&cluster.run(&["keys", "rotate", "begin"]), "uses your own CA");

    let expiry = || cluster.security().get("a").map(|status| status.certificate_expires_s);
    let first = expiry().expect("a status");
    for (issuer, name, year, why) in &invalid[..2] {
        issuer.issue(&own, name, *year);
        wait_for_note(&cluster, &["server.crt", why]);
        assert_eq!(expiry(), Some(first));
    }
    authority.issue(&own, NAME, 2201);
    wait_until("the new certificate is in use", || expiry() == Some(first + 365 * 24 * 3600));
    assert_eq!(cluster.security()["a"].note, None);
    cluster.run_as(Some(&key), &["set", "k", "new", "--connect", &cluster.place.addrs[0]]).expect(0);
    assert_reads(&cluster, &key, "new");
}
