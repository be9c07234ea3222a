//! Programs with different protocol numbers refuse each other, and say what to upgrade.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread::JoinHandle,
};

use serde_json::json;
use star_core::message::frame::{FIXED_BYTES, FrameKind, MAGIC};
use star_test_support::{Cluster, Place, Signal, Wire, time_limit, wait_until};

const OLDER: u16 = 0;
const NEWER: u16 = u16::MAX;

/// Returns a frame without header or tail.
fn frame(kind: FrameKind, protocol: u16, id: u64) -> Vec<u8> {
    [&[MAGIC, kind as u8][..], &protocol.to_le_bytes(), &[0; 8], &id.to_le_bytes()].concat()
}

/// Stands in for a server with another protocol number.
struct OtherServer {
    addr: String,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl OtherServer {
    fn start(addr: &str, protocol: u16) -> Self {
        let listener = TcpListener::bind(addr).unwrap();
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_stopped);
        let thread = std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten().take_while(|_| !stop.load(SeqCst)) {
                std::thread::spawn(move || {
                    socket.read_exact(&mut [0; FIXED_BYTES])?;
                    socket.write_all(&frame(FrameKind::Response, protocol, 0))?;
                    socket.read_to_end(&mut Vec::new())
                });
            }
        });
        Self { addr: addr.to_owned(), is_stopped, thread: Some(thread) }
    }
}

impl Drop for OtherServer {
    fn drop(&mut self) {
        self.is_stopped.store(true, SeqCst);
        TcpStream::connect(&self.addr).unwrap();
        self.thread.take().unwrap().join().unwrap();
    }
}

/// Sends one frame, and returns all that the server sends until it closes the connection.
fn response_to(addr: &str, frame: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(addr).unwrap();
    socket.set_read_timeout(Some(time_limit())).unwrap();
    socket.write_all(frame).unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).unwrap();
    response
}

fn assert_refuses_other_numbers(addr: &str) {
    let client = [FrameKind::Request, FrameKind::Local, FrameKind::Gateway].map(|kind| (kind, "Upgrade this client"));
    let server = [FrameKind::Hello, FrameKind::Peer, FrameKind::Control].map(|kind| (kind, "stop all servers"));
    for (kind, advice) in client.into_iter().chain(server) {
        let refusal = response_to(addr, &frame(kind, OLDER, 77));
        // Every older program must be able to read these bytes: a response to its request, with an error and its text.
        assert_eq!(refusal[..4], [0xa7, 2, 0, 0], "{kind:?}");
        assert_eq!(refusal[8..22], [2, 0, 0, 0, 77, 0, 0, 0, 0, 0, 0, 0, 7, 9], "{kind:?}");
        assert!(String::from_utf8_lossy(&refusal).contains(advice), "{kind:?}");

        let refusal = response_to(addr, &frame(kind, NEWER, 77));
        // A newer server must see the peer protocol's number, because the client protocol's may be its own.
        let expected = if server.contains(&(kind, advice)) { kind } else { FrameKind::Response };
        assert_eq!(refusal[..4], expected.start(), "{kind:?}");
        assert!(String::from_utf8_lossy(&refusal).contains("Upgrade the servers"), "{kind:?}");
    }
}

/// Returns the contents of all files of the server `a`: its journal, control directory and store.
fn files_of_a(place: &Place) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = files_below(place.path());
    files.retain(|path, _| path.to_string_lossy().contains("/test/a"));
    assert!(files.len() > 2, "{:?}", files.keys());
    files
}

fn files_below(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(files_below(&path));
        } else if let Ok(contents) = fs::read(&path) {
            files.insert(path, contents);
        }
    }
    files
}

/// Returns a stopped cluster with one object.
fn stopped_cluster(place: &Place) -> Cluster {
    let mut cluster = Cluster::serve(place);
    place.run(&["set", "k", "v"]).expect(0);
    cluster.stop_all(Signal::TERM);
    cluster
}

/// Makes the data look like that of another protocol.
fn forget_protocol(place: &Place) {
    let records =
        files_below(place.path()).into_keys().filter(|path| path.extension().is_some_and(|it| it == "protocol"));
    assert_eq!(records.map(|path| fs::remove_file(path).unwrap()).count(), 3);
}

#[test]
fn a_server_refuses_other_numbers_and_says_what_to_upgrade() {
    let place = Place::new(1);
    let _cluster = Cluster::serve(&place);
    assert_refuses_other_numbers(&place.addrs[0]);
    place.run(&["set", "k", "v"]).expect(0);
}

#[test]
fn a_client_says_which_side_to_upgrade() {
    for (protocol, advice, status) in [
        (OLDER, "Upgrade the servers", "back up with it, stop all servers at once"),
        (NEWER, "Upgrade this client", "upgrade this program"),
    ] {
        // The second server is down, which must not hide the first one's reason.
        let place = Place::new(2);
        let _other = OtherServer::start(&place.addrs[0], protocol);
        let error = place.run(&["get", "k"]).stderr;
        assert!(error.contains(advice), "{error}");
        let run = place.run(&["status"]);
        assert_eq!(run.stdout.matches(status).count(), 1, "{run:?}");
        assert!(!run.stderr.contains("star up"), "{run:?}");
    }
}

#[test]
fn a_server_changes_no_file_until_the_last_older_one_has_stopped() {
    for has_keys in [false, true] {
        let place = Place::new(3);
        if has_keys {
            place.run(&["keys", "init"]).expect(0);
        }
        let mut cluster = stopped_cluster(&place);
        forget_protocol(&place);
        let before = files_of_a(&place);
        let [b, c] = [1, 2].map(|number| OtherServer::start(&place.addrs[number], OLDER));
        let waits_for = |names: &str| {
            let wanted = format!("runs on {names}: upgrade and restart");
            wait_until(&wanted, || {
                let response = Wire::ask_once(&place.addrs[0], &json!({"type": "GET", "key": "k"})).unwrap_or_default();
                response["code"] == "NOT_SERVING" && response["retry"] == true && response.to_string().contains(&wanted)
            });
        };

        cluster.start("a", &[]);
        waits_for("b and c");
        assert_refuses_other_numbers(&place.addrs[0]);
        // Only some requests arrive together with the end of their TLS handshake.
        for _ in 0..10 {
            let status = place.status();
            assert_eq!(status["servers"][0]["state"], "waiting", "{status}");
        }
        let status = place.status();
        // The stand-ins have no TLS, so with keys only the waiting server can name them.
        let advice =
            if has_keys { "b and c: upgrade and restart all of them" } else { "upgrade and restart b and c now" };
        assert!(status["health"]["summary"].as_str().unwrap().contains(advice), "{status}");
        assert_eq!(cluster.stop("a", Signal::TERM), Some(0));

        cluster.start("a", &[]);
        drop(b);
        cluster.start("b", &[]);
        waits_for("c");
        assert!(files_of_a(&place) == before);

        drop(c);
        cluster.start("c", &[]);
        cluster.wait_until_up();
        assert_eq!(place.run(&["get", "k"]).expect(0).stdout.trim(), "v");
        assert!(files_of_a(&place) != before, "the comparison must notice a start");
    }
}

#[test]
fn a_server_also_waits_for_voters_that_its_configuration_omits() {
    let place = Place::new(3);
    let mut cluster = stopped_cluster(&place);
    forget_protocol(&place);
    let before = files_of_a(&place);
    let _c = OtherServer::start(&place.addrs[2], OLDER);
    cluster.start("a", &["--set", &format!(r#"cluster.servers=[{{name="a",addr="{}"}}]"#, place.addrs[0])]);
    wait_until("a waits for c", || place.log("a").contains("runs on c: upgrade and restart"));
    assert!(files_of_a(&place) == before);
}

#[test]
fn a_server_that_runs_an_older_release_is_not_removed() {
    let place = Place::new(3);
    let mut cluster = Cluster::serve(&place);
    cluster.stop("c", Signal::TERM);
    let c = OtherServer::start(&place.addrs[2], OLDER);
    let error = place.run(&["server", "remove", "c", "--lose-objects"]).expect(1).stderr;
    assert!(error.contains("it runs, and an upgrade is not finished"), "{error}");
    drop(c);
    place.run(&["server", "remove", "c"]).expect(0);
}

#[test]
fn an_upgraded_server_does_not_wait_for_an_older_one() {
    let place = Place::new(3);
    let mut cluster = stopped_cluster(&place);
    let _c = OtherServer::start(&place.addrs[2], OLDER);
    cluster.start("a", &[]);
    cluster.start("b", &[]);
    wait_until("the status names the older server", || {
        let summary = &place.run(&["status", "--json"]).json()["health"]["summary"];
        summary.as_str().is_some_and(|text| text.contains("upgrade and restart c now"))
    });
}
