//! Tests clients against servers that remember only one of them. A proxy counts the round trips, and loses responses.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use bytes::{Bytes, BytesMut};
use star::{Options, StarClient, StarServer};
use star_core::{
    Key, RequestId, Version,
    config::Config,
    message::{
        Request, Wire,
        frame::{Decoder, Frame, FrameKind},
    },
};
use star_test_support::{block_on, time_limit};
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::writers::{cluster, config, ready, start, wait_until};

/// What the proxies of all servers share.
#[derive(Default)]
struct Proxy {
    /// The numbers of the writes. A retry under the same request id counts once.
    writes: BTreeSet<u64>,
    /// The connection breaks in place of the response to this write, counted from 1.
    lost_write: Option<usize>,
    /// A server that is here stops when its response is lost.
    to_stop: Vec<StarServer>,
}

type SharedProxy = Arc<Mutex<Proxy>>;

async fn forward(mut client: TcpStream, addr: String, proxy: SharedProxy) -> io::Result<()> {
    let mut server = TcpStream::connect(&addr).await?;
    let mut decoder = Decoder::new(1 << 20);
    let mut requests = BytesMut::new();
    let mut responses = BytesMut::new();
    let mut is_lost = false;
    loop {
        let known_bytes = requests.len();
        tokio::select! {
            read = client.read_buf(&mut requests) => {
                if read? == 0 {
                    return Ok(());
                }
                server.write_all(&requests[known_bytes..]).await?;
            }
            read = server.read_buf(&mut responses) => {
                if read? == 0 || is_lost {
                    break;
                }
                client.write_all(&responses.split()).await?;
            }
        }
        while let Some(frame) = decoder.decode(&mut requests).expect("a valid frame") {
            let Frame::Compact { kind: FrameKind::Request, header, tail, .. } = frame else { continue };
            let mut request = Request::decode(&header, tail).expect("a request").body;
            let Some(&mut RequestId::Counted { number, .. }) = request.request_id_mut() else { continue };
            let Proxy { writes, lost_write, .. } = &mut *proxy.lock().unwrap();
            if writes.insert(number) {
                is_lost |= *lost_write == Some(writes.len());
            }
        }
    }
    let to_stop = &mut proxy.lock().unwrap().to_stop;
    if let Some(index) = to_stop.iter().position(|server| is_lost && server.addr() == addr) {
        to_stop.remove(index).stop();
    }
    Ok(())
}

/// Starts a proxy for each server, and returns their addresses.
async fn start_proxies(config: &Config, proxy: &SharedProxy) -> Vec<String> {
    let mut addrs = Vec::new();
    for server in &config.cluster.servers {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        addrs.push(listener.local_addr().unwrap().to_string());
        let addr = server.addr.clone();
        let proxy = Arc::clone(proxy);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, addr.clone(), Arc::clone(&proxy)));
            }
        });
    }
    addrs
}

async fn connect(addrs: &[String]) -> StarClient {
    let options = Options { give_up_after: time_limit(), ..Options::one_server() };
    StarClient::connect(addrs, options).await.expect("the cluster answers")
}

fn take_round_trips(proxy: &SharedProxy) -> usize {
    std::mem::take(&mut proxy.lock().unwrap().writes).len()
}

#[test]
fn each_write_of_an_evicted_client_takes_two_round_trips() {
    block_on(async {
        let directory = tempfile::tempdir().expect("a directory");
        let mut config = config(directory.path(), 3, 1);
        config.replication.sessions_max = 1;
        let _servers = start(&config);
        wait_until(&config, "the servers are ready", ready(3)).await;
        let proxy = SharedProxy::default();
        let addrs = start_proxies(&config, &proxy).await;
        let clients = [connect(&addrs).await, connect(&addrs).await];
        let mut round_trips = Vec::new();
        for (version, client) in (1..=100).zip(clients.iter().cycle()) {
            assert_eq!(client.set("k", "v").await, Ok(Version(version)));
            round_trips.push(take_round_trips(&proxy));
        }
        // A periodic status may offer an id in time.
        assert!(round_trips[..2] == [1, 1] && round_trips.iter().max() == Some(&2), "{round_trips:?}");
    });
}

#[test]
fn the_first_write_to_a_shard_that_the_first_server_lacks_survives_a_lost_response_and_a_failover() {
    block_on(async {
        let directory = tempfile::tempdir().expect("a directory");
        let mut config = config(directory.path(), 3, 1);
        config.cluster.replicas = 2;
        config.cluster.stars = 4;
        config.replication.sessions_max = 1;
        let mut servers = start(&config);
        let all = wait_until(&config, "the servers are ready", ready(3)).await;
        let proxy = SharedProxy::default();
        let mut addrs = start_proxies(&config, &proxy).await;
        let view = &cluster(&all).stars[usize::from(Key::new("k").star(4).0)];
        let is_member = |name: &str| view.is_member(cluster(&all).server_named(name).expect("a server").id);
        addrs.swap(0, config.cluster.servers.iter().position(|server| !is_member(&server.name)).expect("a third"));
        let mut version = Version(0);
        // The second client evicts the first. Then the refusal is lost, or the result.
        for (lost_write, is_batch, has_failover) in [
            (None, false, false),
            (None, false, false),
            (Some(1), false, false),
            (Some(2), false, false),
            (Some(1), true, false),
            (Some(1), false, true),
        ] {
            proxy.lock().unwrap().lost_write = lost_write;
            if has_failover {
                proxy.lock().unwrap().to_stop.append(&mut servers);
            }
            let client = connect(&addrs).await;
            let written = if is_batch {
                client.set_many(&[("k", Bytes::new())]).await.map(|versions| versions[0])
            } else {
                client.set("k", "v").await
            };
            version.0 += 1;
            assert_eq!(written, Ok(version), "{lost_write:?}, {is_batch}, {has_failover}");
            assert!(take_round_trips(&proxy) <= 2, "{lost_write:?}, {is_batch}, {has_failover}");
        }
        proxy.lock().unwrap().to_stop.clear();
    });
}
