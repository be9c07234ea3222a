//! A cluster under load goes from open to closed and replaces its CA. Each server has its own copy of the key folder.

mod load;

use std::{fs, sync::Arc, time::Duration};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use star::{ClientError, Options, StarClient, Transport};
use star_core::{
    Clock,
    security::{Certificates, KeyFolder, Refusal},
};
use star_test_support::{block_on, wait_until};
use tokio::{sync::Semaphore, task::JoinSet};

use self::load::Load;
use crate::keys::{
    cluster::KeysCluster,
    operations::{assert_fails, assert_says, copy_folder},
};

fn start(cluster: &mut KeysCluster, name: &str) {
    cluster.start(name, &["--set", &format!("cluster.keys_directory=keys-{name}"), "--set", "cluster.open=true"]);
}

fn start_all(mut cluster: KeysCluster) -> KeysCluster {
    for name in ["a", "b", "c"] {
        start(&mut cluster, name);
    }
    cluster.wait_until_up();
    cluster
}

/// Copies the administrator's folder to one server after another. Each uses it, and serves the load, before the next gets it.
fn distribute(cluster: &KeysCluster, load: &Load, names: &[&str]) {
    let contents = KeyFolder::new(cluster.folder()).read().expect("a key folder");
    let own = Certificates::new(&contents, &[]).expect("a valid key folder");
    for name in names {
        copy_folder(&cluster.folder(), &cluster.path().join(format!("keys-{name}")));
        wait_until("the server uses the folder", || {
            let all = cluster.security();
            all.get(*name).is_some_and(|one| one.trusted == own.trusted && one.issuer == own.issuer)
        });
        load.wait_for_progress();
    }
}

#[test]
fn a_cluster_is_closed_without_a_failed_request() {
    let mut cluster = start_all(KeysCluster::stopped(3, ""));
    let load = Load::start(&cluster.place.addrs, None);
    load.wait_for_progress();
    assert_says(&cluster.log("a"), "[cluster] open is set");
    assert_says(&cluster.run(&["status"]).stdout, "keys: none, and [cluster] open admits anyone");

    cluster.keys(&["init"]);
    distribute(&cluster, &load, &["a"]);
    assert_says(&cluster.run(&["status"]).stdout, "keys: not required yet. Copy the key folder to b c");
    distribute(&cluster, &load, &["c"]);
    cluster.kill("c");
    load.wait_for_progress();
    let refusal = cluster.run(&["keys", "require", "--force"]).expect(1).stderr;
    assert_says(&refusal, "server b: it has no key folder");
    assert!(refusal.contains("server c: ") && !refusal.contains("server a: "), "{refusal}");
    // A restart with a folder must not close a server of an open cluster.
    start(&mut cluster, "c");
    cluster.wait_until_up();
    assert!(!cluster.security()["c"].is_required);
    distribute(&cluster, &load, &["b"]);

    let key = cluster.add_key("app", &["--write", "key-"]);
    let status = cluster.run(&["status"]).stdout;
    assert_says(&status, "keys: not required yet. `star keys require` requires them");
    assert_says(&status, "connected without a key: 127.0.0.1");
    assert_fails(&cluster.run(&["keys", "require"]), "clients without a key are connected from 127.0.0.1");
    assert_eq!(cluster.status()["security"]["open"], true);

    load.use_key(&key);
    wait_until("no client without a key is left", || {
        cluster.security().values().flat_map(|status| &status.anonymous).all(|client| client.connections == 0)
    });
    assert_says(&cluster.keys(&["require"]).stderr, "in the last ten minutes, clients without a key connected from");
    load.wait_for_progress();
    assert_says(&cluster.run(&["status"]).stdout, "keys: required, with TLS");
    assert_fails(&cluster.run_as(None, &["get", "key-0"]), "STAR_KEY_FILE");
    cluster.wait_until_up();
    load.wait_for_progress();
    load.check();
}

/// Returns the epoch of each star, once all three servers are its members.
fn settled_epochs(cluster: &KeysCluster) -> Option<Vec<Value>> {
    let is_settled = |star: &Value| {
        star["members"].as_array().is_some_and(|all| all.len() == 3)
            && ["joining", "leaving", "learners"].iter().all(|list| star[list] == json!([]))
    };
    let status = cluster.status();
    status["stars"].as_array()?.iter().map(|star| is_settled(star).then(|| star["epoch"].clone())).collect()
}

fn leases_hold_while_clients_connect_at_once(count: usize) {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).expect("the hard limit is allowed");
    let cluster = KeysCluster::closed(3, "");
    let key = cluster.add_key("app", &["--read", ""]);
    cluster.run(&["set", "k", "v"]).expect(0);
    let mut before = None;
    wait_until("the views are settled", || {
        before = settled_epochs(&cluster);
        before.is_some()
    });

    // One thread does all handshakes of the clients, so each may wait long.
    let timeout = Duration::from_mins(1);
    let mut options = Options { transport: Transport::Tcp, give_up_after: 3 * timeout, ..Options::default() };
    let network = &mut options.network;
    network.pool_size = 1;
    network.connect_timeout = timeout;
    network.request_timeout = timeout;
    let options = options.with_key_file(key);
    let deadline = Clock.now() + 3 * timeout;
    block_on(async {
        let mut clients = JoinSet::new();
        let retries = Arc::new(Semaphore::new(16));
        for addr in cluster.place.addrs.iter().cycle().take(count) {
            let retries = Arc::clone(&retries);
            let addrs = [addr.clone()];
            let options = options.clone();
            clients.spawn(async move {
                let mut client = StarClient::connect(&addrs, options.clone()).await;
                // Servers limit the time of a handshake, and on a starved machine this thread exceeds that.
                // If all clients retried at once, it would do so again.
                let _permit = if client.is_err() { retries.acquire().await.ok() } else { None };
                while matches!(client, Err(ClientError::NoCluster { .. })) && Clock.now() < deadline {
                    client = StarClient::connect(&addrs, options.clone()).await;
                }
                let client = client.expect("it connects");
                assert_eq!(&client.get("k").await.expect("it reads").expect("an object").value[..], b"v");
                client
            });
        }
        assert_eq!(clients.join_all().await.len(), count);
    });

    cluster.run(&["set", "k", "after"]).expect(0);
    assert_eq!(settled_epochs(&cluster), before);
    for name in ["a", "b", "c"] {
        assert!(!cluster.log(name).contains("lease has expired"), "{}", cluster.log(name));
    }
}

mod soak {
    use super::*;

    #[test]
    fn the_ca_is_replaced_without_a_failed_request() {
        let cluster = KeysCluster::stopped(3, "");
        cluster.keys(&["init"]);
        for copy in ["keys-a", "keys-b", "keys-c", "old"] {
            copy_folder(&cluster.folder(), &cluster.path().join(copy));
        }
        let cluster = start_all(cluster);
        let key = cluster.add_key("app", &["--write", "key-"]);
        let old_key = cluster.path().join("old.key");
        fs::copy(&key, &old_key).expect("a copy");
        let old_ca = cluster.security()["a"].issuer.clone();
        let load = Load::start(&cluster.place.addrs, Some(&key));
        let rotate = |step| cluster.run(&["keys", "rotate", step]);

        assert_fails(&rotate("switch"), "run `star keys rotate begin`");
        rotate("begin").expect(0);
        copy_folder(&cluster.folder(), &cluster.path().join("begun"));
        distribute(&cluster, &load, &["a", "b"]);
        assert_fails(&rotate("finish"), "run `star keys rotate switch`");
        assert_fails(&rotate("switch"), "server c: it has an older copy of the key folder");
        distribute(&cluster, &load, &["c"]);
        cluster.keys(&["file", "app"]);
        load.wait_for_progress();

        rotate("switch").expect(0);
        distribute(&cluster, &load, &["a", "b"]);
        assert_fails(&rotate("finish"), "server c: it has an older copy of the key folder");
        distribute(&cluster, &load, &["c"]);

        rotate("finish").expect(0);
        distribute(&cluster, &load, &["a", "b", "c"]);
        cluster.keys(&["file", "app"]);
        load.wait_for_progress();
        load.check();
        for status in cluster.security().values() {
            assert!(status.issuer != old_ca && status.trusted == [status.issuer.clone()], "{status:?}");
        }

        let get = ["get", "key-0", "--timeout", "1s", "--transport", "tcp"];
        assert_fails(&cluster.run_as(Some(&old_key), &get), "certificate");
        let with_folder =
            |name| cluster.run(&[&["--set", &format!("cluster.keys_directory={name}")], &get[..]].concat());
        assert_fails(&with_folder("old"), "certificate");
        // This copy trusts the new CA, so it is the servers that refuse.
        let before = cluster.refused(Refusal::UnknownCertificate);
        assert_fails(&with_folder("begun"), "UnknownCA");
        wait_until("the refusal is counted", || cluster.refused(Refusal::UnknownCertificate) > before);
        cluster.run_as(Some(&key), &get).expect(0);
    }

    mod timed {
        use super::*;

        #[test]
        fn leases_hold_while_a_thousand_clients_connect_at_once() {
            leases_hold_while_clients_connect_at_once(1000);
        }
    }
}

mod timed {
    use super::*;

    #[test]
    fn leases_hold_while_a_hundred_clients_connect_at_once() {
        leases_hold_while_clients_connect_at_once(100);
    }
}
