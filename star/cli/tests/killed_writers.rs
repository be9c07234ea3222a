//! Writers stop at every step of an upload while real leaders are killed. Each object is then old or new, and no other chunk stays.

use std::{io::Write, net::TcpStream, time::Duration};

use serde_json::{Value, json};
use star::{BlockingClient, ClientOptions, ObjectInfo, Options};
use star_core::{
    Clock, Key,
    message::{ObjectRequest, Request, RequestBody, ResponseBody},
    network::TcpClient,
};
use star_test_support::{Cluster, Place, Wire, block_on, framed, free_addr, pause, time_limit, wait_until};

const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS: usize = 4;
/// The objects and uploads have more than twice as much, so most chunks are evicted.
const SMALL_STORE: [&str; 2] = ["--set", "store.capacity_bytes=16777216"];
const HOUR_MS: u64 = 3_600_000;

/// Where a writer stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    AfterHold,
    BetweenChunks,
    /// Half of the commit's frame is sent.
    InCommit,
    /// The commit is sent just before the leader is killed.
    BeforeResponse,
    /// It commits after the leader's death, and never releases its hold.
    BeforeRelease,
}

/// An upload in JSON, which lets the test choose the name of the run and stop anywhere.
#[derive(Debug)]
struct Upload {
    key: String,
    run: u128,
}

impl Upload {
    fn chunk(&self, index: usize) -> String {
        format!("{:08}{index:08}", self.run).repeat(CHUNK_BYTES / 16)
    }

    fn request(&self, kind: &str, mut fields: Value) -> Value {
        fields["type"] = kind.into();
        fields["key"] = self.key.as_str().into();
        fields["upload"] = format!("{:032x}", self.run).into();
        fields
    }

    /// Takes the hold, and sends the first chunks.
    fn send(&self, addr: &str, chunks: usize) {
        write(addr, &self.request("HOLD", json!({})));
        for index in 0..chunks {
            let id = format!("{}.{index}", self.run);
            write(
                addr,
                &self.request("PUT_CHUNK", json!({"index": index, "value": self.chunk(index), "request_id": id})),
            );
        }
    }

    fn commit(&self, ttl_ms: u64) -> Value {
        let size = CHUNKS * CHUNK_BYTES;
        let run = self.run.to_string();
        let fields = json!({"size": size, "chunk_size": CHUNK_BYTES, "ttl_ms": ttl_ms, "metadata": {"run": run}, "request_id": run});
        self.request("PUT", fields)
    }

    fn is_described_by(&self, info: &ObjectInfo) -> bool {
        info.attributes.metadata["run"] == self.run.to_string()
    }

    /// Returns whether a server says that it has none of the chunks.
    fn is_gone(&self, addr: &str) -> bool {
        (0..CHUNKS as u32).all(|index| {
            let key = Key::new(self.key.as_str());
            let run = self.run.into();
            let request = ObjectRequest::ReadChunk { key, run, index, range: (0..1).into() };
            call(addr, &request.into()) == Some(ResponseBody::NotFound)
        })
    }
}

/// A key, the upload that made its object, and the one that was interrupted.
#[derive(Debug)]
struct Case {
    stop: Stop,
    old: Upload,
    new: Upload,
    /// The latest description of the object.
    seen: Option<ObjectInfo>,
}

impl Case {
    /// Returns the upload that the object consists of, and the other one.
    fn uploads(&self) -> (&Upload, &Upload) {
        let is_new = self.seen.as_ref().is_some_and(|info| self.new.is_described_by(info));
        if is_new { (&self.new, &self.old) } else { (&self.old, &self.new) }
    }

    /// Reads the object. Only a commit without a response may have either outcome, and only that may change it later.
    fn check(&mut self, client: &BlockingClient) {
        let reader = client.reader(&self.old.key, ..).expect("a read").expect("an object");
        let info = reader.info().clone();
        let is_new = self.new.is_described_by(&info);
        assert!(
            self.stop == Stop::BeforeResponse || is_new == (self.stop == Stop::BeforeRelease),
            "{self:?}: {info:?}"
        );
        assert_eq!(info.expires_ms, Some(info.modified_ms.expect("a time") + HOUR_MS));
        if let Some(seen) = self.seen.replace(info.clone()) {
            assert!(seen == info || (is_new && self.old.is_described_by(&seen)), "{seen:?} became {info:?}");
        }
        let expected: String = (0..CHUNKS).map(|index| self.uploads().0.chunk(index)).collect();
        assert!(reader.read_all().expect("all bytes") == expected, "{self:?} has other bytes");
    }
}

fn frame(request: &Value) -> Vec<u8> {
    framed(request.to_string().as_bytes())
}

fn send(addr: &str, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(addr).expect("a connection");
    stream.write_all(bytes).expect("a request");
    stream
}

/// Repeats a write until it succeeds.
fn write(addr: &str, request: &Value) {
    wait_until("a write succeeds", || {
        let response = Wire::connect(addr).ask(request);
        assert!(response["status"] == "OK" || response["retry"] == true, "{response}");
        response["status"] == "OK"
    });
}

fn call(addr: &str, request: &Request) -> Option<ResponseBody> {
    let response = block_on(async { TcpClient::new(addr.to_owned(), ClientOptions::default()).call(request).await });
    response.ok().map(|response| response.body)
}

fn status(addr: &str) -> Value {
    let Some(ResponseBody::Status(text)) = call(addr, &RequestBody::Status.into()) else { return Value::Null };
    serde_json::from_str(&text).expect("JSON")
}

fn wait_until_serving(addrs: &[String]) {
    let serves = |addr: &String| {
        let status = status(addr);
        status["stars"].as_array().is_some_and(|stars| stars.iter().all(|star| star["serving"] == true))
    };
    wait_until("all servers serve all stars", || addrs.iter().all(serves));
}

/// Returns the index of the server that leads a star.
fn leader_of(addrs: &[String], star: usize) -> usize {
    let mut leader = None;
    wait_until("the star has a leader", || {
        leader = addrs
            .iter()
            .map(|addr| status(addr))
            .position(|status| status["id"].is_number() && status["stars"][star]["leader"] == status["id"]);
        leader.is_some()
    });
    leader.expect("a leader")
}

fn start_all(place: &Place) -> Cluster {
    let mut servers = Cluster::new(place);
    place.names.iter().for_each(|name| servers.start(name, &SMALL_STORE));
    servers
}

fn check_all(cases: &mut [Case], addrs: &[String]) {
    for addr in addrs {
        let options = Options { give_up_after: Duration::from_mins(1), ..Options::one_server() };
        let client = BlockingClient::connect(std::slice::from_ref(addr), options).expect("the server responds");
        cases.iter_mut().for_each(|case| case.check(&client));
    }
}

/// Writes an old object for each stop in each of three stars, and begins the uploads that replace them.
fn begin_cases(addr: &str, stars: u16) -> Vec<Case> {
    let stops = [Stop::AfterHold, Stop::BetweenChunks, Stop::InCommit, Stop::BeforeResponse, Stop::BeforeRelease];
    let mut cases = Vec::new();
    for star in 0..3 {
        let keys = (0..).map(|number| format!("k{number}")).filter(|key| Key::new(key.as_str()).star(stars).0 == star);
        for (stop, key) in stops.into_iter().zip(keys) {
            let [old, new] = [1, 2].map(|run| Upload { key: key.clone(), run: 2 * cases.len() as u128 + run });
            old.send(addr, CHUNKS);
            write(addr, &old.commit(HOUR_MS));
            match stop {
                Stop::AfterHold => new.send(addr, 0),
                Stop::BetweenChunks => new.send(addr, CHUNKS / 2),
                Stop::InCommit | Stop::BeforeResponse => new.send(addr, CHUNKS),
                Stop::BeforeRelease => {}
            }
            cases.push(Case { stop, old, new, seen: None });
        }
    }
    cases
}

#[test]
fn objects_are_old_or_new_and_all_other_chunks_disappear() {
    let place = Place::new(3).with(&format!("[limits]\nvalue_bytes_max = {CHUNK_BYTES}"));
    let mut servers = start_all(&place);
    let mut addrs = place.addrs.clone();
    wait_until_serving(&addrs);
    let stars = status(&addrs[0])["stars"].as_array().expect("stars").len() as u16;
    let mut cases = begin_cases(&addrs[0], stars);
    let expiring = Upload { key: "expiring".into(), run: 1000 };
    expiring.send(&addrs[0], CHUNKS);
    write(&addrs[0], &expiring.commit(40_000));

    for (star, cases) in cases.chunks(cases.len() / 3).enumerate() {
        let [_, _, in_commit, unanswered, unreleased] = cases else { panic!("five cases for each star") };
        let leader = leader_of(&addrs, star);
        let follower = &addrs[(leader + 1) % 3];
        unreleased.new.send(follower, CHUNKS);
        let commit = frame(&in_commit.new.commit(HOUR_MS));
        send(follower, &commit[..commit.len() / 2]);
        // The leader itself gets the first such commit, and the other servers get the later ones.
        let connection = send(&addrs[(leader + star) % 3], &frame(&unanswered.new.commit(HOUR_MS)));
        servers.kill(&place.names[leader]);
        drop(connection);
        write(follower, &unreleased.new.commit(HOUR_MS));
        servers.start(&place.names[leader], &SMALL_STORE);
        wait_until_serving(&addrs);
    }
    check_all(&mut cases, &addrs);

    drop(servers);
    let mut servers = start_all(&place);
    wait_until_serving(&addrs);
    addrs.push(free_addr());
    servers.add("x", &addrs[3], &SMALL_STORE);
    wait_until_serving(&addrs);
    check_all(&mut cases, &addrs);

    let deadline = Clock.now() + time_limit();
    for upload in cases.iter().map(|case| case.uploads().1).chain([&expiring]) {
        while !addrs.iter().all(|addr| upload.is_gone(addr)) {
            assert!(Clock.now() < deadline, "chunks of {upload:?} are left");
            (0..10).for_each(|_| pause());
        }
    }
    assert!(cases.iter().all(|case| !case.uploads().0.is_gone(&addrs[3])));
    check_all(&mut cases, &addrs);
}
