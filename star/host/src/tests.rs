//! Tests that a server is fail-stop: after a violated invariant or a panic it sends nothing, serves no reads, and keeps its data.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
};

use star_control::ControlPlane as _;
use star_core::{
    ClusterState, Epoch, KeyRef, StarId, Time,
    cluster::ServerInfo,
    message::{NoMessage, Request, RequestBody, ResponseBody, Wire, frame},
    protocol::{Effects, Input},
    server::bind,
    store::{GroupAccess, prelude::*},
};
use star_objstore::{Options, Reader};
use tokio::time::{sleep, timeout};

use super::*;

/// A timeout that a loaded machine does not reach.
const TIMEOUT: Duration = Duration::from_mins(1);

/// A lease that outlasts the test, so that only the failure can end the reads.
const LEASE: LeaseConfig = LeaseConfig { ttl: Duration::from_mins(5), drift_margin: Duration::from_secs(1) };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    ViolationInStep,
    ViolationAtEndOfTurn,
    PanicInStep,
    PanicAtEndOfTurn,
}

#[derive(Debug, thiserror::Error)]
#[error("the invariant `planted` is violated")]
struct Planted;

/// A protocol that queues the reply to its first request, and fails in the same turn.
struct Faulty {
    store: MappedStore,
    fault: Fault,
    has_replied: bool,
    violation: Option<Planted>,
}

impl Protocol for Faulty {
    type Message = NoMessage;
    /// The end of the lease.
    type Control = Option<Time>;

    fn step<E: Effects<NoMessage>>(&mut self, _: Time, input: Input<NoMessage, Option<Time>>, effects: &mut E) {
        assert!(self.violation.is_none(), "a step after the violation");
        match input {
            Input::Control(Some(until)) => {
                self.store.set_serving(StarId(0), true);
                self.store.set_lease(until);
            }
            Input::Request { token, .. } => {
                effects.reply(token, &ResponseBody::Done, &[]);
                self.has_replied = true;
                assert!(self.fault != Fault::PanicInStep, "a planted panic");
                self.violation = (self.fault == Fault::ViolationInStep).then_some(Planted);
            }
            _ => {}
        }
    }

    fn end_turn<E: Effects<NoMessage>>(&mut self, _: Time, _: &mut E) {
        if self.has_replied {
            assert!(self.fault == Fault::ViolationAtEndOfTurn, "a planted panic, or a turn after a failure");
            self.violation = Some(Planted);
        }
    }

    fn violated_invariant(&self) -> Option<&dyn std::error::Error> {
        Some(self.violation.as_ref()?)
    }
}

impl Hosted for Faulty {
    type Store = MappedStore;

    fn joined(_: ServerId, _: Incarnation) -> Option<Time> {
        None
    }

    fn cluster(_: Arc<ClusterState>) -> Option<Time> {
        None
    }

    fn lease(until: Time) -> Option<Time> {
        Some(until)
    }

    fn may_advance(&self) -> Vec<(StarId, Epoch)> {
        Vec::new()
    }

    fn into_store(self) -> MappedStore {
        self.store
    }
}

/// Starts a cluster of one server with a temporary store, which a graceful stop would remove.
fn start(directory: &Path, fault: Fault) -> (Host<Faulty>, ControlPlane) {
    let listener = bind("127.0.0.1:0").expect("a port");
    let addr = listener.local_addr().expect("an address").to_string();
    let control = ControlOptions::embedded(&[ServerInfo::new("a", addr)], directory.join("control"));
    let mut plane = ControlPlane::start(&control, "test", "a", LEASE.ttl).expect("a control plane");
    plane.is_shared = true; // The test asks it after the server has stopped.
    let incarnation = new_incarnation();
    let store_path = directory.join("store");
    let store = MappedStore::create(&Options {
        path: store_path.clone(),
        capacity_bytes: 8 << 20,
        entries_max: None,
        stars: 1,
        cluster: "test".into(),
        incarnation,
        group: GroupAccess::default(),
        huge_pages: false,
    })
    .expect("a store");
    let options = HostOptions {
        name: "a".into(),
        addr: None,
        zone: String::new(),
        cluster: "test".into(),
        incarnation,
        store_path,
        claims: Vec::new(),
        journal_directory: None,
        journal: None,
        is_durable: false,
        failing: None,
        store: StoreFacts { is_temporary: true, ..StoreFacts::default() },
        limits: Limits::default(),
        plane: plane.clone(),
        placement: crate::PlacementOptions::default(),
        plan: PlanConfig { stars: 1, ..PlanConfig::default() },
        lease: LEASE,
        allows_faults: false,
        company: Company::default(),
    };
    let protocol = move || Faulty { store, fault, has_replied: false, violation: None };
    (Host::start(listener, options, protocol, |_| Companions::none()).expect("a server"), plane)
}

async fn assert_stops(fault: Fault, cause: &str) {
    let directory = tempfile::tempdir().expect("a directory");
    let (host, plane) = start(directory.path(), fault);
    let reader = Reader::open(directory.path().join("store")).expect("a reader");
    let serves = async {
        while reader.check_serving(KeyRef::new("k")).is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, serves).await.expect("the server gets a lease");

    let mut request = Vec::new();
    let header = |out: &mut Vec<u8>| Request::from(RequestBody::Status).encode_header(out);
    frame::encode_with(frame::FrameKind::Request, 1, 0, &mut request, header);
    let mut client = TcpStream::connect(host.addr()).expect("a connection");
    client.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    client.write_all(&request).expect("the request is sent");
    assert_eq!(client.read(&mut [0]).expect("the connection is closed"), 0, "the queued reply was sent");

    let mut failure = host.failure();
    let why = timeout(TIMEOUT, failure.wait_for(Option::is_some)).await.expect("a failure").expect("a reason").clone();
    assert!(why.as_ref().is_some_and(|why| why.to_string().contains(cause)), "{why:?}");
    assert!(reader.check_serving(KeyRef::new("k")).is_err(), "the mapped store still serves reads");
    let thread = host.thread.as_ref().expect("the server's thread");
    let ends = async {
        while !thread.is_finished() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, ends).await.expect("the server and its agent end without being asked");
    host.stop();
    assert!(directory.path().join("store").exists(), "the store was removed");
    assert_eq!(plane.client.leases().await.expect("the leases").len(), 1, "the lease is left to expire");
}

#[tokio::test]
async fn a_violated_invariant_stops_the_server() {
    assert_stops(Fault::ViolationInStep, "the invariant `planted` is violated").await;
    assert_stops(Fault::ViolationAtEndOfTurn, "the invariant `planted` is violated").await;
}

#[tokio::test]
async fn a_panic_in_any_task_stops_the_server() {
    assert_stops(Fault::PanicInStep, "a planted panic").await;
    assert_stops(Fault::PanicAtEndOfTurn, "a planted panic").await;
}
