//! A gateway whose servers become unreachable while it starts.

use std::{
    fs, io,
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

use star_test_support::{Cluster, Place, wait_until};

use super::{AWS, Gateway, key};

/// A proxy that forwards a number of connections, and closes all later ones at once.
struct Proxy {
    address: String,
    connections_left: Arc<AtomicUsize>,
}

impl Proxy {
    fn start(server: String, connections: usize) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let connections_left = Arc::new(AtomicUsize::new(connections));
        let left = Arc::clone(&connections_left);
        thread::spawn(move || {
            for client in listener.incoming().map(Result::unwrap) {
                if left.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
                    let server = TcpStream::connect(&server).unwrap();
                    forward(client.try_clone().unwrap(), server.try_clone().unwrap());
                    forward(server, client);
                }
            }
        });
        Self { address, connections_left }
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream) {
    thread::spawn(move || io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Write)));
}

#[test]
fn a_gateway_waits_whichever_connection_of_its_start_fails() {
    let place = Place::new(1);
    let _servers = Cluster::serve(&place);
    let server = place.status()["servers"][0]["addr"].as_str().unwrap().to_owned();
    drop(Gateway::start(&place, &["--bucket", "one"], AWS));

    let has_to_wait = |&connections: &usize| {
        let proxy = Proxy::start(server.clone(), connections);
        let mut gateway = Gateway::spawn(&place, &["--json", "--threads", "2", "--connect", &proxy.address], AWS);
        let is_waiting = |gateway: &Gateway| gateway.log().contains("waiting for the cluster");
        wait_until("the gateway waits or is ready", || {
            assert!(!gateway.process.has_exited(), "after {connections} connections: {}", gateway.log());
            is_waiting(&gateway) || fs::metadata(&gateway.stdout).unwrap().len() > 0
        });
        proxy.connections_left.store(usize::MAX, SeqCst);
        let gateway = gateway.ready();
        assert_eq!(gateway.put(&key("aws"), "/one/k"), 200);
        is_waiting(&gateway)
    };
    // It needs one for the status, one for the buckets, and one for each thread.
    let interrupted = (0..20).take_while(has_to_wait).count();
    assert!((4..20).contains(&interrupted), "{interrupted} starts were interrupted");
}
