//! Tests of servers with several write threads: dividing the stars (shards) among them, changing their number, and restarts.

use std::{path::Path, time::Duration};

use star::{Options, ServerOptions, StarClient, StarServer, Transport};
use star_control::{ClusterState, Standing};
use star_core::{
    Clock,
    cluster::ServerInfo,
    config::{Config, SyncMode},
    server::bind,
    status::{Readiness, ServerStatus},
};
use star_test_support::{block_on, free_port, time_limit};

use crate::long_lease;

const KEYS: usize = 200;

/// Returns a configuration of `servers` servers on free ports, with all their files in `directory`.
pub(crate) fn config(directory: &Path, servers: usize, writers: usize) -> Config {
    let mut config = long_lease::config();
    let server = |name| ServerInfo::new(name, format!("127.0.0.1:{}", free_port()));
    config.cluster.servers = ["a", "b", "c"].into_iter().take(servers).map(server).collect();
    config.store.directory = directory.join("store");
    config.store.capacity_bytes = 64 << 20;
    config.limits.value_bytes_max = 1 << 20;
    directory.clone_into(&mut config.service.directory);
    config.journal.sync = SyncMode::Always;
    config.server.writers = writers;
    config
}

pub(crate) fn start(config: &Config) -> Vec<StarServer> {
    config.validate().expect("a good configuration");
    let start = |server: &ServerInfo| StarServer::start(config, &server.name).expect("it starts");
    config.cluster.servers.iter().map(start).collect()
}

pub(crate) async fn connect(config: &Config, transport: Transport) -> StarClient {
    let addrs: Vec<String> = config.cluster.servers.iter().map(|server| server.addr.clone()).collect();
    let options = Options { give_up_after: time_limit(), transport, ..Options::default() };
    StarClient::connect(&addrs, options).await.expect("the cluster answers")
}

/// Polls the status of all servers until `condition` holds, and returns it.
pub(crate) async fn wait_until(
    config: &Config,
    what: &str,
    condition: impl Fn(&[ServerStatus]) -> bool,
) -> Vec<ServerStatus> {
    let deadline = Clock.now() + time_limit();
    loop {
        // A new client discovers the current set of servers.
        let answers = connect(config, Transport::Tcp).await.status().await;
        let read = |text: &String| serde_json::from_str(text).expect("a status");
        let all: Vec<ServerStatus> = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()).map(read).collect();
        if condition(&all) {
            return all;
        }
        assert!(Clock.now() < deadline, "{what}: {all:#?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the condition that exactly `count` servers respond and are ready.
pub(crate) fn ready(count: usize) -> impl Fn(&[ServerStatus]) -> bool {
    move |all| all.len() == count && all.iter().all(|one| matches!(one.readiness(), Readiness::Ready { .. }))
}

pub(crate) fn cluster(all: &[ServerStatus]) -> &ClusterState {
    all[0].cluster.as_ref().expect("a cluster")
}

async fn write(client: &StarClient, value: &str) {
    for number in 0..KEYS {
        client.set(&format!("k{number}"), value.to_owned()).await.expect("it is written");
    }
}

async fn check(client: &StarClient, value: &str) {
    for number in 0..KEYS {
        let found = client.get(&format!("k{number}")).await.expect("an answer").expect("it is there");
        assert_eq!(&*found.value, value.as_bytes(), "k{number}");
    }
}

/// Waits until the mapped stores serve every key. The first reads may happen before all stores are open.
async fn reads_all_in_place(client: &StarClient, value: &str) {
    let deadline = Clock.now() + time_limit();
    let reads = |number: usize| {
        client.try_get_ref(&format!("k{number}")).flatten().is_some_and(|found| *found == *value.as_bytes())
    };
    while !(0..KEYS).all(reads) {
        assert!(Clock.now() < deadline, "some keys are read over TCP");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let keys: Vec<String> = (0..KEYS).map(|number| format!("k{number}")).collect();
    let found = client.get_many(&keys.iter().map(String::as_str).collect::<Vec<_>>()).await.expect("answers");
    assert!(found.iter().all(|one| one.as_ref().is_some_and(|one| &*one.value == value.as_bytes())));
}

#[test]
fn stars_are_rebalanced_when_the_number_of_write_threads_changes() {
    block_on(async {
        let directory = tempfile::tempdir().expect("a directory");
        let mut config = config(directory.path(), 1, 2);
        let servers = start(&config);
        let all = wait_until(&config, "two threads share the stars", ready(2)).await;
        let leaders: Vec<u16> = cluster(&all).stars.iter().map(|view| view.leader.0).collect();
        assert_eq!(leaders.iter().filter(|leader| **leader == 0).count(), 4, "{leaders:?}");
        assert!(cluster(&all).stars.iter().all(|view| view.members.len() == 1), "one copy on a machine is enough");
        let client = connect(&config, Transport::Auto).await;
        write(&client, "two").await;
        check(&client, "two").await;
        reads_all_in_place(&client, "two").await;
        let capacity = client.capacity().await.expect("an answer");
        assert_eq!((capacity.objects, capacity.capacity_bytes), (KEYS as u64, 64 << 20), "both stores count");
        for number in 0..8 {
            let room = client.create(&format!("large{number}"), 1 << 17).await.expect("room");
            assert!(room.is_in_place(), "the room is in the store of the key's thread");
            room.seal().await.expect("it is written");
        }
        drop(servers);

        // The second thread's objects survive although that thread is no longer configured.
        config.server.writers = 1;
        let servers = start(&config);
        check(&connect(&config, Transport::Tcp).await, "two").await;
        let is_gone = |all: &[ServerStatus]| {
            let one = all.first().and_then(|one| one.cluster.as_ref()).and_then(|state| state.server_named("a.1"));
            one.is_some_and(|one| one.standing == Standing::Removed)
        };
        wait_until(&config, "the second thread hands over and ends", is_gone).await;
        assert!(!directory.path().join("journal/star/a.1").exists(), "its journal is removed");
        write(&connect(&config, Transport::Tcp).await, "one").await;
        drop(servers);

        config.server.writers = 4;
        let servers = start(&config);
        let is_spread = |all: &[ServerStatus]| {
            let led = |one: &ServerStatus| one.readiness() == Readiness::Ready { serving: 2, leading: 2 };
            ready(4)(all) && all.iter().all(led)
        };
        wait_until(&config, "four threads share the stars", is_spread).await;
        check(&connect(&config, Transport::Tcp).await, "one").await;
        drop(servers);
    });
}

#[test]
fn all_threads_restart_empty_after_their_stores_are_lost() {
    block_on(async {
        let directory = tempfile::tempdir().expect("a directory");
        let mut config = config(directory.path(), 1, 2);
        config.journal.sync = SyncMode::Off;
        let servers = start(&config);
        wait_until(&config, "two threads share the stars", ready(2)).await;
        write(&connect(&config, Transport::Tcp).await, "lost").await;
        drop(servers);
        std::fs::remove_dir_all(&config.store.directory).expect("stores were kept");
        let servers = start(&config);
        wait_until(&config, "both threads are ready again", ready(2)).await;
        let found = connect(&config, Transport::Tcp).await.get("k1").await.expect("an answer");
        assert!(found.is_none(), "{found:?}");
        drop(servers);
    });
}

#[test]
fn objects_survive_the_stop_of_all_threads_of_a_server() {
    block_on(async {
        let directory = tempfile::tempdir().expect("a directory");
        let mut config = config(directory.path(), 3, 2);
        config.cluster.replicas = 2;
        let mut servers = start(&config);
        let all = wait_until(&config, "six threads share the stars", ready(6)).await;
        for view in &cluster(&all).stars {
            let [one, other] = view.members[..] else { panic!("two members: {view:?}") };
            assert!(!cluster(&all).share_machine(one, other), "{view:?}");
        }
        let client = connect(&config, Transport::Tcp).await;
        write(&client, "before").await;
        servers.remove(1).stop();
        check(&client, "before").await;
        write(&client, "after").await;
        check(&client, "after").await;
        let all = wait_until(&config, "the other servers restore the replicas", |all| {
            all.len() == 4 && cluster(all).stars.iter().all(|view| view.members.len() == 2 && view.is_settled())
        })
        .await;
        assert!(cluster(&all).stars.iter().all(|view| !cluster(&all).share_machine(view.members[0], view.members[1])));
        servers.push(
            StarServer::start_on(
                bind(&config.cluster.servers[1].addr).expect("the port is free"),
                ServerOptions::from_config(&config, "b").expect("it is configured"),
            )
            .expect("it starts again"),
        );
        wait_until(&config, "both threads are back", ready(6)).await;
        check(&client, "after").await;
    });
}
