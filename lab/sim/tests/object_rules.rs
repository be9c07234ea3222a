//! Scripts for the rules of chunks and expiry that random seeds rarely reach. Each must pass, and must fail with its planted bug.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use star_control::{ClusterState, ServerRecord, Standing, View};
use star_core::{
    ids::{Epoch, Incarnation, RequestId, ServerId},
    key::Key,
    message::{Condition, ObjectRequest, ObjectResponse, ReadPart, Request, RequestBody, ResponseBody, WriteOptions},
    object::{Expiry, Run},
    protocol::{Effect, Input, Protocol, TICK_MS, Token},
    store::{Encoding, MemoryStore, prelude::*},
    time::Time,
};
use star_protocol::{Bug, Control, IndexBug, Message, NodeConfig, ObjectBug};
use star_sim::{campaign::Star, subject::Subject, world::settings::MS};

const VALUE: Bytes = Bytes::from_static(b"value");
const HOUR_MS: u64 = 3_600_000;
/// The lifetime of objects, and the delay of garbage collection.
const SHORT_MS: u64 = 100;

/// Three servers of one star. Server 0 leads it at first.
pub(crate) struct Net {
    pub(crate) nodes: Vec<Star>,
    pub(crate) state: ClusterState,
    now_ms: u64,
    /// What each wall clock showed at the start.
    clocks_ms: [u64; 3],
    /// Whether the reports of clocks get lost.
    drops_clocks: bool,
    /// The undelivered messages, each with its sender and its receiver.
    pub(crate) wire: Vec<(u16, u16, Message)>,
    /// The links whose messages stay on the wire.
    pub(crate) stalled: Vec<(u16, u16)>,
    requests: u64,
    pub(crate) responses: BTreeMap<u64, (ResponseBody, Bytes)>,
}

impl Net {
    fn new(object_bug: Option<ObjectBug>, drops_clocks: bool) -> Self {
        Self::of(drops_clocks, |config| Star::new(NodeConfig { object_bug, ..config }, MemoryStore::new(1, 1 << 20)))
    }

    pub(crate) fn with_bug(bug: Option<Bug>) -> Self {
        Self::of(false, |config| Star::new(NodeConfig { bug, ..config }, MemoryStore::new(1, 1 << 20)))
    }

    pub(crate) fn with_keys_on_disk(index_bug: Option<IndexBug>) -> Self {
        Self::of(false, |config| {
            Star::new(NodeConfig { index_bug, ..config }, MemoryStore::new(1, 1 << 20).with_keys_on_disk())
        })
    }

    fn of(drops_clocks: bool, node: impl Fn(NodeConfig) -> Star) -> Self {
        let (incarnation, garbage_delay) = (Incarnation(1), Duration::from_millis(SHORT_MS));
        let config = |id| NodeConfig { garbage_delay, ..NodeConfig::new(ServerId(id), "", incarnation, 1) };
        let record = |id| ServerRecord { id: ServerId(id), incarnation, ..ServerRecord::default() };
        let mut net = Self {
            nodes: (0..3).map(|id| node(config(id))).collect(),
            state: ClusterState { servers: (0..3).map(record).collect(), ..ClusterState::new("x-1", 1) },
            now_ms: 1_000,
            clocks_ms: [2 * HOUR_MS; 3],
            drops_clocks,
            wire: Vec::new(),
            stalled: Vec::new(),
            requests: 0,
            responses: BTreeMap::new(),
        };
        net.elect(0);
        (0..3).for_each(|id| net.step(id, Input::Control(Control::Lease { until: Time(u64::MAX) })));
        net.deliver();
        net
    }

    fn step(&mut self, id: u16, input: Input<Message, Control>) {
        let (node, now) = (&mut self.nodes[usize::from(id)], Time(self.now_ms * MS));
        let mut effects: Vec<Effect<Message>> = Vec::new();
        node.set_wall_clock(now, self.clocks_ms[usize::from(id)] + self.now_ms);
        node.step(now, input, &mut effects);
        node.end_turn(now, &mut effects);
        node.check().expect("the server's invariants hold");
        for effect in effects {
            match effect {
                Effect::Send { message, .. } if self.drops_clocks && Star::reported_time_ms(&message).is_some() => {}
                Effect::Send { to, message } => self.wire.push((id, to.0, message)),
                Effect::Reply { token, body, value } => drop(self.responses.insert(token.request, (body, value))),
            }
        }
    }

    pub(crate) fn deliver(&mut self) {
        while let Some(at) = self.wire.iter().position(|(from, to, _)| !self.stalled.contains(&(*from, *to))) {
            let (from, to, message) = self.wire.remove(at);
            self.step(to, Input::Message { from: ServerId(from), message });
        }
    }

    /// Ticks until every short delay has passed.
    pub(crate) fn settle(&mut self) {
        for _ in 0..3 * SHORT_MS / TICK_MS {
            self.deliver();
            self.now_ms += TICK_MS;
            (0..3).for_each(|id| self.step(id, Input::Tick));
        }
        self.deliver();
    }

    fn pass_seconds(&mut self, seconds: u64) {
        let end_ms = self.now_ms + seconds * 1000;
        while self.now_ms < end_ms {
            self.settle();
        }
    }

    pub(crate) fn resume_links(&mut self) {
        self.stalled.clear();
        self.settle();
    }

    pub(crate) fn elect(&mut self, leader: u16) {
        let (epoch, members) = (self.state.stars[0].epoch.next(), (0..3).map(ServerId).collect());
        self.install(View { epoch, founded: Epoch(1), members, leader: ServerId(leader), ..View::default() });
    }

    pub(crate) fn install(&mut self, view: View) {
        self.state.stars[0] = view;
        (0..3).for_each(|id| self.step(id, Input::Control(Control::Cluster(Arc::new(self.state.clone())))));
    }

    /// Sends a request, delivers the messages that follow, and returns the request's number.
    pub(crate) fn ask(&mut self, id: u16, request: Request) -> u64 {
        self.requests += 1;
        self.step(id, Input::Request { token: Token { connection: 0, request: self.requests }, request });
        self.deliver();
        self.requests
    }

    pub(crate) fn is_written(&self, request: u64) -> bool {
        matches!(self.responses[&request].0, ResponseBody::Written { .. })
    }

    /// Returns whether a write has succeeded, and its object can be read.
    pub(crate) fn is_stored(&mut self, write: u64) -> bool {
        let read = self.ask(2, get());
        self.is_written(write) && self.responses[&read].1 == VALUE
    }
}

/// Sets the key at one server, and returns the time that all servers then have for it.
fn time_of_set(net: &mut Net, server: u16) -> Option<u64> {
    let key = Key::new("k");
    let body = RequestBody::Set {
        key: key.clone(),
        encoding: Encoding::Raw,
        condition: Condition::Always,
        request_id: RequestId::Unnamed,
    };
    let write = net.ask(server, Request { body, value: VALUE });
    assert!(net.is_written(write));
    let time_at = |node: &Star| node.store().header_of(&key).expect("an object").modified.ms();
    assert!(net.nodes.iter().all(|node| time_at(node) == time_at(&net.nodes[0])));
    time_at(&net.nodes[0])
}

pub(crate) fn get() -> Request {
    RequestBody::Get { key: Key::new("k") }.into()
}

pub(crate) fn put(ttl_ms: Option<u64>, runs: Vec<Run>, condition: Condition) -> Request {
    let options = ttl_ms.map_or_default(|ttl| WriteOptions::default().ttl(Duration::from_millis(ttl)));
    let value = if runs.is_empty() { VALUE } else { Bytes::new() };
    ObjectRequest::Put { key: Key::new("k"), options, runs, condition, request_id: RequestId::Unnamed }
        .with_value(value)
}

fn put_short_lived(net: &mut Net) {
    let write = net.ask(0, put(Some(SHORT_MS), Vec::new(), Condition::Always));
    assert!(net.is_written(write));
}

#[track_caller]
fn check(bug: ObjectBug, is_right: impl Fn(&mut Net) -> bool) {
    check_from_start(bug, false, is_right);
}

/// With `drops_clocks`, the servers have just started, and know only their own clocks.
#[track_caller]
fn check_from_start(bug: ObjectBug, drops_clocks: bool, is_right: impl Fn(&mut Net) -> bool) {
    assert!(is_right(&mut Net::new(None, drops_clocks)), "the script fails without a bug");
    assert!(!is_right(&mut Net::new(Some(bug), drops_clocks)), "the script does not find {bug:?}");
}

fn increment(net: &mut Net, server: u16, ttl_ms: Option<u64>) -> u64 {
    let options = ttl_ms.map_or_default(|ttl| WriteOptions::default().ttl(Duration::from_millis(ttl)));
    net.ask(server, ObjectRequest::increment(Key::new("k"), 1, options, RequestId::Unnamed))
}

fn have_sums(net: &Net, requests: [u64; 2], sums: [i64; 2]) -> bool {
    requests.map(|request| net.responses[&request].0.clone()) == sums.map(|sum| ObjectResponse::Number(sum).into())
}

#[test]
fn an_increment_continues_from_an_uncommitted_one() {
    check(ObjectBug::UpdateIgnoresUncommitted, |net| {
        net.stalled = vec![(2, 0)];
        let requests = [increment(net, 0, None), increment(net, 1, None)];
        net.resume_links();
        have_sums(net, requests, [1, 2])
    });
}

#[test]
fn a_new_leader_computes_an_increment_again() {
    check(ObjectBug::OutdatedUpdateAccepted, |net| {
        net.stalled = vec![(0, 1), (0, 2)];
        // The old leader's result reaches the new one before the origin's request does.
        let late = increment(net, 2, None);
        net.elect(1);
        let early = increment(net, 1, None);
        net.resume_links();
        have_sums(net, [early, late], [1, 2])
    });
}

#[test]
fn a_counter_expires_although_it_has_uncommitted_writes() {
    check(ObjectBug::DueObjectUpdated, |net| {
        net.stalled = vec![(2, 0)];
        let first = increment(net, 0, Some(SHORT_MS));
        net.settle();
        let second = increment(net, 0, Some(HOUR_MS));
        net.resume_links();
        have_sums(net, [first, second], [1, 1])
    });
}

/// Lets server 0 stamp a delete that nobody receives. Server 1 then leads, stamps `write`, and gets the delete afterwards.
fn survives_a_late_delete(net: &mut Net, write: Request) -> bool {
    net.stalled = vec![(0, 1), (0, 2)];
    net.settle();
    net.elect(1);
    let write = net.ask(1, write);
    net.resume_links();
    net.is_stored(write)
}

#[test]
fn a_former_leader_does_not_delete_a_chunk_that_has_got_a_reference() {
    check(ObjectBug::ReferencesNotRechecked, |net| {
        let (key, run, request_id) = (Key::new("k"), Run::new(1.into(), VALUE.len() as u64, 8), RequestId::Unnamed);
        net.ask(0, ObjectRequest::PutChunk { key, run: run.id, index: 0, request_id }.with_value(VALUE));
        survives_a_late_delete(net, put(None, vec![run], Condition::Always))
    });
}

/// Writes an object of one chunk, lets `reader` read its runs, and replaces it. Returns whether the chunk still exists at that moment.
fn keeps_replaced_chunk(net: &mut Net, run: u128, reader: Option<u16>) -> bool {
    let (key, run, request_id) = (Key::new("k"), Run::new(run.into(), VALUE.len() as u64, 8), RequestId::Unnamed);
    net.ask(1, ObjectRequest::PutChunk { key: key.clone(), run: run.id, index: 0, request_id }.with_value(VALUE));
    net.ask(1, put(None, vec![run], Condition::Always));
    if let Some(id) = reader {
        let part = ReadPart::BytesOrRuns((..).into());
        net.ask(id, ObjectRequest::Read { key: key.clone(), part, if_version: None }.into());
    }
    net.ask(1, put(None, Vec::new(), Condition::Always));
    let read = net.ask(2, ObjectRequest::ReadChunk { key, run: run.id, index: 0, range: (..).into() }.into());
    net.responses[&read].1 == VALUE
}

#[test]
fn without_journals_a_replaced_chunk_stays_only_for_a_reader_at_any_member() {
    for reader in [0, 2] {
        check(ObjectBug::ReadersNotRecorded, |net| {
            net.settle();
            assert!(!keeps_replaced_chunk(net, 1, None));
            keeps_replaced_chunk(net, 2, Some(reader))
        });
    }
}

#[test]
fn a_former_leader_does_not_expire_a_later_object() {
    check(ObjectBug::ExpiryUnconditional, |net| {
        put_short_lived(net);
        survives_a_late_delete(net, put(None, Vec::new(), Condition::Always))
    });
}

#[test]
fn a_condition_finds_no_object_after_the_deadline() {
    check(ObjectBug::ConditionSeesDueObject, |net| {
        put_short_lived(net);
        net.now_ms += SHORT_MS;
        let write = net.ask(1, put(None, Vec::new(), Condition::IfAbsent));
        net.is_written(write)
    });
}

#[test]
fn a_read_of_a_due_object_waits_until_the_leader_knows_enough_clocks() {
    for server in [0, 1] {
        check_from_start(ObjectBug::ReadNotPostponed, true, |net| {
            let mut options = WriteOptions::default();
            options.expiry = Expiry::AtMs(HOUR_MS);
            let key = Key::new("k");
            let request_id = RequestId::Unnamed;
            let put = ObjectRequest::Put { key, options, runs: Vec::new(), condition: Condition::Always, request_id };
            net.ask(0, put.with_value(VALUE));
            let read = net.ask(server, get());
            net.drops_clocks = false;
            net.pass_seconds(2);
            net.responses[&read].0 == ResponseBody::NotFound
        });
    }
}

#[test]
fn a_member_that_learns_of_a_commit_late_does_not_return_the_due_object() {
    check(ObjectBug::UncommittedDeadlineIgnored, |net| {
        // Server 1 acks, but the commit does not reach it.
        net.stalled = vec![(1, 0)];
        let write = net.ask(2, put(Some(SHORT_MS), Vec::new(), Condition::Always));
        net.stalled = vec![(0, 1)];
        net.deliver();
        assert!(net.is_written(write));
        net.now_ms += SHORT_MS;
        let read = net.ask(1, get());
        net.resume_links();
        net.responses[&read].0 == ResponseBody::NotFound
    });
}

#[test]
fn a_server_with_a_slow_clock_waits_for_other_clocks_before_it_sets_a_deadline() {
    check_from_start(ObjectBug::DeadlineWithoutMajority, true, |net| {
        net.clocks_ms[1] -= HOUR_MS;
        let write = net.ask(1, put(Some(HOUR_MS / 2), Vec::new(), Condition::Always));
        net.drops_clocks = false;
        net.pass_seconds(2);
        net.is_stored(write)
    });
}

#[test]
fn a_write_with_a_lifetime_is_refused_if_no_clocks_arrive() {
    let mut net = Net::new(None, true);
    let write = net.ask(1, put(Some(HOUR_MS), Vec::new(), Condition::Always));
    (0..10).for_each(|_| net.settle());
    assert!(matches!(&net.responses[&write].0, ResponseBody::Error(failure) if failure.code.retry()));
}

/// Leaves the star to server 0, and writes an object that lives for half an hour.
fn put_at_lone_member(net: &mut Net) {
    let epoch = net.state.stars[0].epoch.next();
    net.install(View { epoch, founded: Epoch(1), members: vec![ServerId(0)], ..View::default() });
    net.pass_seconds(2);
    let write = net.ask(0, put(Some(HOUR_MS / 2), Vec::new(), Condition::Always));
    assert!(net.is_written(write));
}

/// Sets the clocks to their first time and `ahead_ms`, and returns whether the object survives that.
fn survives(net: &mut Net, ahead_ms: [u64; 3]) -> bool {
    net.clocks_ms = ahead_ms.map(|ahead_ms| 2 * HOUR_MS + ahead_ms);
    net.pass_seconds(2);
    let read = net.ask(0, get());
    net.responses[&read].1 == VALUE
}

#[test]
fn the_only_member_of_a_star_expires_by_the_clocks_of_all_servers() {
    check(ObjectBug::OnlyMembersClocks, |net| {
        put_at_lone_member(net);
        survives(net, [HOUR_MS, 0, 0]) && !survives(net, [0, HOUR_MS, HOUR_MS])
    });
}

#[test]
fn the_last_report_of_a_server_that_is_down_outvotes_a_wrong_clock() {
    check(ObjectBug::OnlyMembersClocks, |net| {
        put_at_lone_member(net);
        net.stalled = vec![(2, 0), (2, 1)];
        net.pass_seconds(10);
        net.clocks_ms[0] = HOUR_MS;
        put_short_lived(net);
        net.pass_seconds(1);
        net.nodes[0].store().header_of(&Key::new("k")).is_none()
            && net.nodes[0].cluster_time(Time(net.now_ms * MS)).reached_ms == 2 * HOUR_MS + net.now_ms
    });
}

#[test]
fn a_single_server_ignores_a_jump_unless_its_clock_was_certainly_behind() {
    check(ObjectBug::JumpFollowed, |net| {
        net.state.servers[1..].iter_mut().for_each(|server| server.standing = Standing::Removed);
        put_at_lone_member(net);
        let ignores = survives(net, [HOUR_MS, 0, 0]);
        net.nodes[0].set_earliest_time(5 * HOUR_MS / 2);
        ignores && !survives(net, [HOUR_MS, 0, 0])
    });
}

#[test]
fn one_wrong_clock_does_not_change_the_time_of_a_set() {
    for wrong_ms in [HOUR_MS, 3 * HOUR_MS] {
        let mut net = Net::new(None, false);
        net.clocks_ms[1] = wrong_ms;
        net.pass_seconds(2);
        for server in [1, 0, 2] {
            assert_eq!(time_of_set(&mut net, server), Some(2 * HOUR_MS + net.now_ms));
        }
    }
}

#[test]
fn a_later_set_at_a_server_with_delayed_reports_has_no_earlier_time() {
    check(ObjectBug::EarlierTimesIgnored, |net| {
        net.stalled = vec![(0, 1), (2, 1)];
        (0..4).for_each(|_| net.settle());
        net.resume_links();
        time_of_set(net, 0) <= time_of_set(net, 1)
    });
}

#[test]
fn a_write_fails_once_the_end_of_its_fence_is_stamped() {
    check(ObjectBug::FenceIgnored, |net| {
        let (key, request_id) = (|| Key::new("k"), || RequestId::Unnamed);
        let hold = |runs| {
            ObjectRequest::Hold { key: key(), hold: 1.into(), runs, uses_reserve: false, request_id: request_id() }
                .into()
        };
        let (mut options, condition) = (WriteOptions::default(), Condition::Always);
        options.fence = Some(1.into());
        let put = ObjectRequest::Put { key: key(), options, runs: Vec::new(), condition, request_id: request_id() };
        net.settle();
        net.ask(0, hold(vec![1.into()]));
        let early = net.ask(0, put.clone().with_value(VALUE));
        assert!(net.is_stored(early));
        net.stalled = vec![(0, 1)];
        net.ask(0, hold(Vec::new()));
        let late = net.ask(0, put.with_value(VALUE));
        net.resume_links();
        !net.is_written(late)
    });
}
