//! Tests clusters whose memory is small, or is taken by another program.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use star::{ClientError, Condition, ErrorCode, Options, StarClient, StarServer, WriteOptions};
use star_core::{
    Clock,
    cluster::ServerInfo,
    config::{Config, SyncMode},
    network::ClientOptions,
    status::ServerStatus,
};
use star_test_support::{block_on, free_port, run_on_tmpfs, time_limit};

use crate::long_lease;

const MIB: usize = 1 << 20;

fn config(directory: &Path, servers: usize, sync: SyncMode) -> Config {
    let mut config = long_lease::config();
    let server = |name| ServerInfo::new(name, format!("127.0.0.1:{}", free_port()));
    config.cluster.servers = ["a", "b", "c"].into_iter().take(servers).map(server).collect();
    config.store.directory = directory.join("store");
    directory.clone_into(&mut config.service.directory);
    config.journal.sync = sync;
    config
}

fn with_capacity(mut config: Config, capacity: usize, value: usize) -> Config {
    config.store.capacity_bytes = capacity as u64;
    config.limits.value_bytes_max = value as u64;
    config
}

fn start(config: &Config) -> Vec<StarServer> {
    config.cluster.servers.iter().map(|server| StarServer::start(config, &server.name).expect("it starts")).collect()
}

/// Returns a client once every server serves every star.
async fn connect(config: &Config) -> StarClient {
    let addrs: Vec<String> = config.cluster.servers.iter().map(|server| server.addr.clone()).collect();
    // A write may wait for a whole lease. If it timed out, a refusal of its retry would leave the outcome unknown.
    let network = ClientOptions { request_timeout: time_limit(), ..ClientOptions::default() };
    let options = Options { network, give_up_after: time_limit(), ..Options::default() };
    let deadline = Clock.now() + time_limit();
    let serves = |text: &String| {
        let status: ServerStatus = serde_json::from_str(text).expect("a status");
        status.lease_ms > 0 && !status.stars.is_empty() && status.stars.iter().all(|star| star.serving)
    };
    loop {
        let client = StarClient::connect(&addrs, options.clone()).await.expect("the cluster responds");
        let all = client.status().await;
        if all.len() == addrs.len() && all.iter().all(|(_, status)| status.as_ref().is_ok_and(serves)) {
            return client;
        }
        assert!(Clock.now() < deadline, "{all:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn value(number: usize, bytes: usize) -> Bytes {
    vec![number as u8; bytes].into()
}

async fn write_and_read(client: &StarClient, number: usize, bytes: usize) -> Result<(), ClientError> {
    client.set(&number.to_string(), value(number, bytes)).await?;
    check(client, number, bytes).await;
    Ok(())
}

async fn check(client: &StarClient, number: usize, bytes: usize) {
    let object = client.get(&number.to_string()).await.expect("a read").expect("an object");
    assert!(object.value[..] == value(number, bytes)[..]);
}

#[test]
fn empty_stores_take_any_value_within_the_limit() {
    block_on(async {
        // The second value can never be in memory as a whole.
        for (sync, bytes) in [(SyncMode::Off, 15 * MIB), (SyncMode::Always, 16 * MIB)] {
            let directory = tempfile::tempdir().unwrap();
            let config = with_capacity(config(directory.path(), 3, sync), 16 * MIB, 16 * MIB);
            let _servers = start(&config);
            write_and_read(&connect(&config).await, 1, bytes).await.expect("a write");
        }
    });
}

#[test]
fn rooms_beyond_half_of_the_store_lie_on_the_heap() {
    block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let config = with_capacity(config(directory.path(), 1, SyncMode::Off), 16 * MIB, 8 * MIB);
        let _servers = start(&config);
        let client = connect(&config).await;
        let mut rooms = Vec::new();
        for key in ["a", "b", "c", "d"] {
            rooms.push(client.create(key, 3 * MIB).await.expect("a room"));
        }
        assert_eq!(rooms.iter().map(star::Room::is_in_place).collect::<Vec<_>>(), [true, true, false, false]);
        for room in rooms {
            room.seal().await.expect("a write");
        }
    });
}

#[test]
fn a_member_that_is_too_small_for_a_stamped_write_leaves() {
    block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let config = with_capacity(config(directory.path(), 3, SyncMode::Off), 32 * MIB, MIB);
        let small = with_capacity(config.clone(), MIB, MIB);
        let _servers = [(&config, "a"), (&config, "b"), (&small, "c")]
            .map(|(config, name)| StarServer::start(config, name).expect("it starts"));
        let client = connect(&config).await;
        // As a leader or an origin, the small server refuses the write instead.
        for number in 0..100 {
            match write_and_read(&client, number, MIB).await {
                Ok(()) => return,
                Err(error) => assert_memory_is_full(&error),
            }
        }
        panic!("every write was refused");
    });
}

fn assert_memory_is_full(error: &ClientError) {
    let ClientError::Refused(failure) = error else { panic!("{error}") };
    assert!(failure.code == ErrorCode::NoSpace && failure.message.contains("the memory of"), "{error}");
}

/// Child process: runs three servers on a tmpfs of 64 MiB, which another program fills.
#[test]
#[ignore = "child process"]
fn full_file_system() {
    let root = PathBuf::from(std::env::var_os("STAR_TEST_SMALL").expect("the parent test sets this variable"));
    let filler = root.join("filler");
    block_on(async {
        for sync in [SyncMode::Off, SyncMode::Always] {
            let directory = tempfile::tempdir().unwrap();
            let mut config = config(directory.path(), 3, sync);
            config.store.directory = root.join("stores");
            let servers = start(&config);
            let client = connect(&config).await;
            let mut file = File::create(&filler).unwrap();
            while file.write_all(&[1; 4096]).is_ok() {}
            drop(file);
            let mut count = 0;
            while count < 48 {
                match write_and_read(&client, count, MIB / 2).await {
                    Ok(()) => count += 1,
                    Err(error) => {
                        assert_memory_is_full(&error);
                        break;
                    }
                }
            }
            assert!(count >= 8 && (count == 48) == (sync == SyncMode::Always), "{sync:?}: {count}");
            fs::remove_file(&filler).unwrap();
            let deadline = Clock.now() + time_limit();
            while let Err(error) = write_and_read(&client, count, MIB / 2).await {
                assert!(Clock.now() < deadline, "{error}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            drop((client, servers));
            let servers = start(&config);
            let client = connect(&config).await;
            for number in 0..=count {
                check(&client, number, MIB / 2).await;
            }
            drop((client, servers));
            fs::remove_dir_all(&config.store.directory).unwrap();
        }
    });
}

#[test]
fn a_full_file_system_causes_eviction_or_else_no_space() {
    run_on_tmpfs("memory::full_file_system", 64);
}

/// Child process: writes more large objects at once than three servers on a tmpfs of 64 MiB have memory for.
#[test]
#[ignore = "child process"]
fn parallel_writes() {
    let root = PathBuf::from(std::env::var_os("STAR_TEST_SMALL").expect("the parent test sets this variable"));
    let directory = tempfile::tempdir().unwrap();
    let mut config = config(directory.path(), 3, SyncMode::Always);
    config.store.directory = root;
    let _servers = start(&config);
    block_on(async {
        let client = connect(&config).await;
        let mut writers = tokio::task::JoinSet::new();
        for first in 0..8 {
            let client = client.clone();
            writers.spawn(async move {
                for number in (first..32).step_by(8) {
                    let key = number.to_string();
                    let value = value(number, 4_000_000);
                    client
                        .put(&key, value, WriteOptions::default(), Condition::Always)
                        .await
                        .expect("disks have space");
                }
            });
        }
        writers.join_all().await;
        for number in 0..32 {
            check(&client, number, 4_000_000).await;
        }
    });
}

#[test]
fn parallel_writes_that_exceed_the_memory_wait_for_each_other_on_a_small_disk() {
    run_on_tmpfs("memory::parallel_writes", 64);
}
