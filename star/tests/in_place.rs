//! Tests that a client on a server's machine reads large objects in place: after a write, after eviction, and after a restart.

use std::time::Duration;

use bytes::Bytes;
use star::{BlockingClient, ObjectRef, Options, StarServer, Transport};
use star_core::{
    Clock,
    cluster::ServerInfo,
    config::{Config, SyncMode},
};
use star_test_support::{free_port, time_limit};

use crate::long_lease;

const CAPACITY: usize = 32 << 20;
const LARGE: usize = (12 << 20) + 1000;

fn pattern(bytes: usize, seed: u32) -> Bytes {
    (0..bytes as u32).map(|at| (at ^ seed).wrapping_mul(2_654_435_761).to_le_bytes()[3]).collect()
}

fn config(directory: &std::path::Path) -> Config {
    let mut config = long_lease::config();
    config.cluster.servers = vec![ServerInfo::new("a", format!("127.0.0.1:{}", free_port()))];
    config.store.directory = directory.join("store");
    config.store.capacity_bytes = CAPACITY as u64;
    config.service.directory = directory.join("service");
    config.journal.sync = SyncMode::Always;
    config.server.writers = 1;
    // Not a whole number of pages.
    config.limits.value_bytes_max = 1_500_000;
    config
}

fn connect(server: &StarServer) -> BlockingClient {
    let options = Options { transport: Transport::Auto, give_up_after: time_limit(), ..Options::default() };
    let addrs = [server.addr().to_owned()];
    // A server names its store only once it is in a view.
    BlockingClient::connect(&addrs, options.clone()).expect("a client").set("ready", "").expect("a write");
    BlockingClient::connect(&addrs, Options { transport: Transport::Shm, ..options }).expect("a mapped store")
}

fn hold(client: &BlockingClient, key: &str, expected: &[u8]) -> ObjectRef {
    let object = client.get_ref(key).expect("a read").expect("an object");
    assert!(matches!(object, ObjectRef::InPlace(_)), "{key} is a copy");
    assert!(*object == *expected, "{key} has wrong bytes");
    object
}

fn evict_all(client: &BlockingClient) {
    let filler = pattern(1 << 20, 9);
    (0..(2 * CAPACITY) >> 20)
        .for_each(|number| _ = client.set(&format!("filler-{number}"), filler.clone()).expect("a write"));
}

#[test]
fn a_large_object_is_in_place_after_eviction_and_restart() {
    let directory = tempfile::tempdir().expect("a directory");
    let config = config(directory.path());
    let server = StarServer::start(&config, "a").expect("a server");
    let client = connect(&server);
    let old = pattern(LARGE, 1);
    let new = pattern(LARGE, 2);
    let plain = pattern(1_400_000, 3);
    client.set("large", old.clone()).expect("a write");
    client.set("plain", plain.clone()).expect("a write");
    assert!(hold(&client, "large", &old).place().is_none());

    evict_all(&client);
    assert!(client.try_get_ref("large").is_none() && client.try_get_ref("plain").is_none(), "they are evicted");
    assert!(client.get("large").expect("a read").expect("an object").value == old);
    assert!(client.try_get_ref("large").is_some(), "a copy loads the chunks too");
    evict_all(&client);
    hold(&client, "plain", &plain);
    let held: Vec<ObjectRef> = (0..32).map(|_| hold(&connect(&server), "large", &old)).collect();

    client.set("large", new.clone()).expect("a write");
    evict_all(&client);
    let deadline = Clock.now() + time_limit();
    while client.capacity().expect("the usage").pinned_bytes < 12 << 20 {
        assert!(Clock.now() < deadline, "the old chunks are not collected");
        client.wait(async { tokio::time::sleep(Duration::from_millis(50)).await }).expect("a runtime");
    }
    evict_all(&client);
    assert!(*held[0] == *old);

    server.stop();
    let _server = StarServer::start(&config, "a").expect("a restart");
    hold(&client, "large", &new);
    assert!(held.iter().all(|object| **object == *old));
}

#[test]
fn an_object_that_does_not_fit_is_a_copy() {
    let directory = tempfile::tempdir().expect("a directory");
    let server = StarServer::start(&config(directory.path()), "a").expect("a server");
    let client = connect(&server);
    let fits = pattern(CAPACITY * 5 / 8, 1);
    let too_large = pattern(CAPACITY + 1, 2);
    for (key, value) in [("first", &fits), ("second", &fits), ("too large", &too_large)] {
        client.set(key, value.clone()).expect("a write");
    }
    let held = hold(&client, "first", &fits);
    for (key, value) in [("second", &fits), ("too large", &too_large)] {
        let object = client.get_ref(key).expect("a read").expect("an object");
        assert!(matches!(object, ObjectRef::Copied(_)) && *object == **value, "{key}");
    }
    assert!(*held == *fits);
    drop(held);
    hold(&client, "second", &fits);
}
