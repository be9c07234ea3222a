//! How a client reaches servers that are paused, slow to reach, or behind other addresses than they know.
#![allow(clippy::disallowed_methods, reason = "whether a client waited for a paused server shows in the time alone")]

use std::{
    io::Read,
    path::Path,
    process::Stdio,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use star::{Options, StarClient, StarCluster, StarServer, Transport};
use star_control::{ClusterState, ServerRecord, View};
use star_core::{
    Epoch, ServerId, StarId, Version,
    config::Config,
    message::{Request, RequestBody, Response, ResponseBody, Wire, frame},
    network::ClientOptions,
    store::Encoding,
};
use star_test_support::{Cluster, Place, Signal, block_on, child_process};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// Names the configuration and the server that a process of this test is to run.
const SERVER: &str = "STAR_TEST_SERVER";
/// Long after anything here should have happened, on whatever machine.
const LATE: Duration = Duration::from_mins(1);
/// The timeouts of [`long_timeouts`]. A client that waits for an unresponsive server takes this long, and so exceeds [`LATE`].
const CLIENT_TIMEOUT: Duration = Duration::from_mins(2);

fn over_tcp() -> Options {
    Options { transport: Transport::Tcp, ..Options::default() }
}

fn long_timeouts() -> Options {
    let network =
        ClientOptions { connect_timeout: CLIENT_TIMEOUT, request_timeout: CLIENT_TIMEOUT, ..ClientOptions::default() };
    Options { network, give_up_after: 2 * CLIENT_TIMEOUT, ..over_tcp() }
}

/// Runs one server for [`start_servers`], until the parent closes its stdin.
#[test]
#[ignore = "child process"]
fn a_server_in_a_process_of_its_own() {
    let what = std::env::var(SERVER).expect("the parent names a server");
    let (config, name) = what.split_once(' ').expect("a file and a name");
    let config = Config::load(Some(Path::new(config)), std::iter::empty(), &[]).expect("a configuration");
    let server = StarServer::start(&config, name).expect("it starts");
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
    server.stop();
}

/// Starts the servers `a`, `b` and `c`, each in a child process.
fn start_servers() -> Cluster {
    let place = Place::new(3).with_default_lease();
    let control = format!("[control]\ndirectory = \"{}/control\"", place.path().display());
    let place = place.with(&control);
    let mut servers = Cluster::new(&place);
    for name in &place.names {
        let mut command = child_process("reaching::a_server_in_a_process_of_its_own");
        command.env(SERVER, format!("{} {name}", place.config().display())).stdin(Stdio::piped()).stdout(Stdio::null());
        servers.spawn(name, command);
    }
    servers
}

/// A client, once all servers serve.
async fn connect_when_ready(addrs: &[String]) -> StarClient {
    let ends = Instant::now() + LATE;
    loop {
        if let Ok(client) = StarClient::connect(addrs, long_timeouts()).await {
            let all = client.status().await;
            let serving = |text: &String| text.matches("\"serving\":true").count() == 8;
            if all.len() == addrs.len() && all.iter().all(|(_, status)| status.as_ref().is_ok_and(serving)) {
                return client;
            }
        }
        assert!(Instant::now() < ends, "the servers do not serve");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn a_paused_server_holds_up_nobody() {
    let servers = start_servers();
    block_on(async {
        let client = connect_when_ready(&servers.addrs).await;
        for turn in 0..100 {
            client.set(&format!("k{}", turn % 8), "v").await.expect("a write");
            client.get(&format!("k{}", turn % 8)).await.expect("a read");
        }
        servers.signal("a", Signal::STOP);
        let mut slowest = Duration::ZERO;
        for turn in 0..300 {
            let began = Instant::now();
            assert!(client.get(&format!("k{}", turn % 8)).await.expect("a read").is_some());
            slowest = slowest.max(began.elapsed());
        }
        assert!(slowest < LATE, "a read took {slowest:?}");
        let began = Instant::now();
        assert_eq!(client.list("k", None, 100).await.expect("a list").keys.len(), 8);
        let new = StarClient::connect(&servers.addrs, long_timeouts()).await.expect("two servers answer");
        assert!(new.get("k0").await.expect("a read").is_some());
        assert!(began.elapsed() < LATE, "a list and a new client took {:?}", began.elapsed());
        servers.signal("a", Signal::CONT);
    });
}

#[test]
fn writes_leave_a_paused_leader_and_take_effect_once() {
    write_while_paused("a");
}

#[test]
fn writes_leave_a_paused_server_and_take_effect_once() {
    write_while_paused("b");
}

fn write_while_paused(name: &str) {
    let servers = start_servers();
    block_on(async {
        let client = connect_when_ready(&servers.addrs).await;
        client.set("k", "v").await.expect("a write");
        for _ in 0..3 {
            client.set("other", "v").await.expect("a write that measures a server");
        }
        servers.signal(name, Signal::STOP);
        let began = Instant::now();
        for version in 2..20 {
            assert_eq!(client.set("k", "v").await, Ok(Version(version)), "each takes effect once");
        }
        // The others go on without it once its lease has run out.
        assert!(began.elapsed() < LATE, "writes took {:?}", began.elapsed());
        servers.signal(name, Signal::CONT);
        for version in 20..100 {
            assert_eq!(client.set("k", "v").await, Ok(Version(version)));
        }
    });
}

/// Passes connections on to a server, and what clients send at so many bytes a second, all together.
async fn slow_link(to: String, bytes_per_second: u64) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("an address").to_string();
    let free_at = Arc::new(Mutex::new(tokio::time::Instant::now()));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (to, free_at) = (to.clone(), Arc::clone(&free_at));
            tokio::spawn(async move {
                let server = TcpStream::connect(to).await.expect("the server listens");
                let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
                    (client.into_split(), server.into_split());
                tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
                let mut buffer = vec![0; 64 << 10];
                while let Ok(count @ 1..) = from_client.read(&mut buffer).await {
                    let turn = {
                        let mut free_at = free_at.lock().unwrap();
                        *free_at = (*free_at).max(tokio::time::Instant::now())
                            + Duration::from_nanos(count as u64 * 1_000_000_000 / bytes_per_second);
                        *free_at
                    };
                    tokio::time::sleep_until(turn).await;
                    if to_server.write_all(&buffer[..count]).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    addr
}

#[test]
fn large_writes_over_a_slow_link_all_succeed() {
    const CLIENTS: usize = 8;
    const BYTES: usize = 32 << 20;
    block_on(async {
        let cluster = StarCluster::start_local(1).await.expect("the cluster starts");
        let server = cluster.servers().next().expect("a server").addr().to_owned();
        let link = slow_link(server, 20 << 20).await;
        let value = Bytes::from(vec![7; BYTES]);
        let mut writes = tokio::task::JoinSet::new();
        for number in 0..CLIENTS {
            let client = StarClient::connect(std::slice::from_ref(&link), over_tcp()).await.expect("an answer");
            let value = value.clone();
            writes.spawn(async move { client.set(&format!("large/{number}"), value).await });
        }
        let began = Instant::now();
        while let Some(written) = writes.join_next().await {
            assert_eq!(written.expect("it ends"), Ok(Version(1)));
        }
        let took = began.elapsed();
        assert!(
            took > Duration::from_secs(10),
            "they took {took:?}: less than a request may take, so this says nothing"
        );
    });
}

/// A client's link to one server.
#[derive(Default)]
struct Link {
    delay_ms: AtomicU64,
    sent_bytes: AtomicU64,
}

/// Forwards connections to a server. It delays and counts what clients send.
async fn delayed_link(to: String, link: Arc<Link>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = TcpStream::connect(&to).await.expect("it listens").into_split();
            let link = Arc::clone(&link);
            tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 20];
                while let Ok(count @ 1..) = from_client.read(&mut buffer).await {
                    link.sent_bytes.fetch_add(count as u64, Relaxed);
                    tokio::time::sleep(Duration::from_millis(link.delay_ms.load(Relaxed))).await;
                    if to_server.write_all(&buffer[..count]).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    addr
}

#[test]
fn small_writes_go_to_the_leader_unless_it_is_far_and_large_ones_rotate() {
    block_on(async {
        let cluster = StarCluster::start_local(3).await.expect("the cluster starts");
        let links: [Arc<Link>; 3] = Default::default();
        let mut addrs = Vec::new();
        for (server, link) in cluster.servers().zip(&links) {
            addrs.push(delayed_link(server.addr().to_owned(), Arc::clone(link)).await);
        }
        let options = Options { only_given: true, ..long_timeouts() };
        // A client waits only briefly to learn which server is behind each address.
        let client = loop {
            let client = StarClient::connect(&addrs, options.clone()).await.expect("a response");
            if client.status().await.iter().map(|(name, _)| name.as_str()).eq(["a", "b", "c"]) {
                break client;
            }
        };
        // The leader is a. Each case names the delays, the size of the values, and the leader's share of them in percent.
        let cases = [([0, 50, 50], 4096, 90..=100), ([0, 50, 50], 4097, 30..=37), ([150, 0, 0], 4096, 0..=10)];
        for (delays_ms, bytes, share) in cases.iter().chain(&cases[..1]).cloned() {
            links.iter().zip(delays_ms).for_each(|(link, delay_ms)| link.delay_ms.store(delay_ms, Relaxed));
            let deadline = Instant::now() + LATE;
            loop {
                let mut writes = tokio::task::JoinSet::new();
                for (number, client) in vec![client.clone(); 60].into_iter().enumerate() {
                    writes.spawn(async move { client.set(&format!("k{number}"), vec![7; bytes]).await });
                }
                assert!(writes.join_all().await.iter().all(Result::is_ok));
                let sent = links.each_ref().map(|link| link.sent_bytes.swap(0, Relaxed));
                if share.contains(&(100 * sent[0] / sent.iter().sum::<u64>())) {
                    break;
                }
                assert!(Instant::now() < deadline, "{bytes} bytes with delays of {delays_ms:?}: {sent:?}");
            }
        }
    });
}

/// A made-up server of this name behind an address that the cluster does not know; it serves one of two stars.
async fn mapped_server(name: &'static str, cluster: Arc<ClusterState>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let cluster = Arc::clone(&cluster);
            tokio::spawn(async move {
                let (mut decoder, mut buffer) = (frame::Decoder::new(1 << 20), BytesMut::new());
                while stream.read_buf(&mut buffer).await.unwrap_or(0) > 0 {
                    while let Some(frame::Frame::Compact { id, header, tail, .. }) =
                        decoder.decode(&mut buffer).unwrap()
                    {
                        let body = match Request::decode(&header, tail).expect("a request").body {
                            RequestBody::Get { .. } => {
                                ResponseBody::Value { version: Version(1), encoding: Encoding::Raw }
                            }
                            _ => {
                                ResponseBody::Status(serde_json::json!({"name": name, "cluster": *cluster}).to_string())
                            }
                        };
                        let mut out = Vec::new();
                        let answer = Response { body, value: Bytes::from_static(name.as_bytes()) };
                        frame::encode(frame::FrameKind::Response, id, &answer, name.as_bytes(), &mut out);
                        stream.write_all(&out).await.expect("the client reads");
                    }
                }
            });
        }
    });
    addr
}

#[test]
fn behind_a_port_mapping_the_given_addresses_go_on_working() {
    block_on(async {
        // One of the addresses that the servers use among each other refuses, and one takes connections and says nothing.
        let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let addrs = ["127.0.0.1:1".to_owned(), silent.local_addr().expect("an address").to_string()];
        let server = |(id, name): (u16, &str)| ServerRecord {
            id: ServerId(id),
            name: name.to_owned(),
            addr: addrs[usize::from(id)].clone(),
            ..ServerRecord::default()
        };
        let view = |star: u16| View {
            star: StarId(star),
            epoch: Epoch(1),
            members: vec![ServerId(star)],
            leader: ServerId(star),
            ..View::default()
        };
        let cluster = Arc::new(ClusterState {
            cluster: "c-1".to_owned(),
            servers: [(0, "a"), (1, "b")].map(server).into(),
            stars: (0..2).map(view).collect(),
            ..ClusterState::default()
        });
        let given = [mapped_server("a", Arc::clone(&cluster)).await, mapped_server("b", Arc::clone(&cluster)).await];
        let key_of =
            |star| (0..99).map(|n| format!("k{n}")).find(|k| star_core::KeyRef::new(k).star(2) == star).unwrap();
        let began = Instant::now();
        let client = StarClient::connect(&given, long_timeouts()).await.expect("an answer");
        for (star, name) in [(StarId(0), "a"), (StarId(1), "b")] {
            for _ in 0..20 {
                let object = client.get(&key_of(star)).await.expect("a read").expect("an object");
                assert_eq!(object.value, *name, "whoever serves it is asked");
            }
        }
        assert!(client.status().await.iter().all(|(_, status)| status.is_ok()));
        let one = StarClient::connect(&given[..1], long_timeouts()).await.expect("an answer");
        for _ in 0..20 {
            for star in [StarId(0), StarId(1)] {
                let object = one.get(&key_of(star)).await.expect("a read").expect("an object");
                assert_eq!(object.value, *"a", "the only one that can be reached");
            }
        }
        assert!(began.elapsed() < LATE, "it took {:?}", began.elapsed());
    });
}
