//! Tests, with scripted message sequences, of replicas whose write-ahead logs have gaps: replay, repair from other servers' entries,
//! resuming and rejoining. Also tests rejoining with a full disk, or beside a slow one.

mod disaster;
mod moved;
mod references;
mod snapshots;
mod values;

use star_types::{
    ErrorCode,
    message::RequestBody,
    view::{Held, LogEnd, Replayed},
};

use super::*;
use crate::message::{SalvagedBatch, SalvagedHead};

const B: ServerId = ServerId(1);
const ALL: [&[u16]; 3] = [&[0, 1, 2], &[], &[]];

fn from(server: ServerId, epoch: u64, body: Body, tail: &[u8]) -> Input<Message, Control> {
    let message = Message { star: StarId(0), epoch: Epoch(epoch), body, tail: Bytes::copy_from_slice(tail) };
    Input::Message { from: server, message }
}

/// The state of [`view`] after a change.
fn state(
    incarnation: u64,
    epoch: u64,
    roles: [&[u16]; 3],
    change: impl FnOnce(&mut ClusterState),
) -> Input<Message, Control> {
    let Input::Control(Control::Cluster(state)) = view(incarnation, epoch, roles) else {
        panic!("expected a cluster state")
    };
    let mut state = ClusterState::clone(&state);
    change(&mut state);
    Input::Control(Control::Cluster(state.into()))
}

/// The write with this seq. It sets `k<seq>` to "value".
fn write(seq: u64) -> (WriteHead, Stamp) {
    let id = WriteId { origin: A, number: seq };
    let head = WriteHead {
        id,
        request_id: RequestId::Unnamed,
        key: Key::new(format!("k{seq}")),
        operation: Operation::Set(StoredEncoding::Raw),
        condition: Condition::Always,
        value_bytes: 5,
        behind: 0,
        modified: Modified::NONE,
        uses_reserve: false,
        pass_on: PassOn::No,
    };
    (head, Stamp { write: id, outcome: Outcome::Written(Version(1)), repeat: false })
}

/// Server c with a lease and three committed writes, each in a batch of its own. Returns the batch of the second.
fn with_three_writes(bug: Option<JournalBug>) -> (Server, usize) {
    after_three_writes(Server::start(1, Vec::new(), bug))
}

fn after_three_writes(mut c: Server) -> (Server, usize) {
    let lease = Input::Control(Control::Lease { until: Time(u64::MAX) });
    c.turn(vec![
        state(1, 1, ALL, |_| {}),
        lease,
        from_leader(1, Body::Install { from: Seq(0), stamps: Vec::new() }, b""),
    ]);
    let second = c.disk.len() + 1;
    for seq in 1..=3 {
        let (head, stamp) = write(seq);
        c.turn(vec![from_leader(1, Body::Write(head), b"value"), stamp_from_leader(Seq(seq), stamp)]);
        c.turn(vec![commit(seq)]);
    }
    (c, second)
}

#[test]
fn the_replayed_keys_are_those_after_the_snapshot() {
    let (mut c, _) = with_three_writes(None);
    c.node.store_mut().want_snapshot(StarId(0));
    c.turn(vec![Input::Tick]);
    let snapshots = c.node.store_mut().take_snapshots();
    let (head, stamp) = write(4);
    c.turn(vec![from_leader(1, Body::Write(head), b"value"), stamp_from_leader(Seq(4), stamp)]);
    let keys = |snapshots: &[Snapshot], disk: &[Vec<u8>]| -> Vec<Key> {
        let states = snapshots.iter().map(|snapshot| &*snapshot.state);
        Recovered::replayed_keys(states, disk.iter().map(Vec::as_slice)).map(|(_, key)| key).collect()
    };
    assert_eq!(keys(&[], &c.disk), ["k1", "k2", "k3", "k4"].map(Key::new));
    assert_eq!(keys(&snapshots, &c.disk), [Key::new("k4")]);
    assert_eq!(keys(&[], &with_a_partial_copy(None).disk), [Key::new("k")]);
}

/// Server c in its second incarnation. It has lost the batch of the second write.
fn with_a_gap(bug: Option<JournalBug>) -> (Server, Replayed) {
    let (Server { disk, .. }, lost) = with_three_writes(bug);
    let config = NodeConfig { is_durable: true, journal_bug: bug, ..NodeConfig::new(C, "c", Incarnation(2), 1) };
    let log = disk.iter().enumerate().map(|(at, batch)| (at != lost).then_some(batch.as_slice()));
    let (node, found) = StarNode::try_recover(Time::ZERO, config, MemoryStore::new(1, 1 << 20), [].into_iter(), log)
        .expect("the journal is readable");
    (Server { node, effects: Vec::new(), disk }, found.logs[&StarId(0)])
}

impl Server {
    /// Takes what the server has sent since the last call.
    fn sent(&mut self) -> Vec<(ServerId, Body, Bytes)> {
        let sent = self.effects.extract_if(.., |effect| matches!(effect, Effect::Send { .. }));
        sent.filter_map(|effect| match effect {
            Effect::Send { to, message } => Some((to, message.body, message.tail)),
            Effect::Reply { .. } => None,
        })
        .collect()
    }

    fn get(&mut self, key: &str) {
        let request = RequestBody::Get { key: Key::new(key) }.into();
        self.turn(vec![Input::Request { token: Token { connection: 1, request: 1 }, request }]);
    }

    /// Takes the last answer to a client: the value, or the error's code.
    fn answer(&mut self) -> Option<Result<Bytes, ErrorCode>> {
        self.effects.extract_if(.., |effect| matches!(effect, Effect::Reply { .. })).last().map(|effect| match effect {
            Effect::Reply { body: ResponseBody::Error(failure), .. } => Err(failure.code),
            Effect::Reply { value, .. } => Ok(value),
            Effect::Send { .. } => unreachable!("only replies were taken"),
        })
    }

    fn finish_snapshot(&mut self) {
        assert_eq!(self.node.store_mut().take_snapshots().len(), 1);
        self.node.store_mut().finish_requested_snapshot(StarId(0));
        self.turn(vec![Input::Tick]);
    }
}

/// The star has no members. Server c was its last holder, and its log ended with the third write.
fn lost() -> Input<Message, Control> {
    state(2, 5, [&[], &[], &[]], |state| {
        let held = Held { end: Some(LogEnd::new(Epoch(1), Seq(3), Seq(2))), is_exact: true, ..Held::default() };
        state.servers[2].held.insert(StarId(0), held);
        state.stars[0].last_holders = vec![C];
    })
}

#[test]
fn a_gap_ends_the_replay_and_the_end_of_the_log_is_still_known() {
    let (c, replayed) = with_a_gap(None);
    assert!(replayed.is_damaged());
    assert_eq!(replayed.end().map(|end| end.ready), Some(Seq(3)));
    assert_eq!(c.node.claims()[0].log.map(|log| log.ready), Some(Seq(1)));
    assert_eq!(c.value("k3"), None);
}

#[test]
fn another_servers_record_fills_a_gap() {
    let (mut c, _) = with_a_gap(None);
    c.turn(vec![lost()]);
    c.turn(vec![Input::Tick]);
    let asked = c.sent().into_iter().find_map(|(to, body, _)| match body {
        Body::AskFragments { after } if to == A => Some(after),
        _ => None,
    });
    let reported = |c: &Server| c.node.offers().first().and_then(|offer| offer.claim?.log).map(|log| log.ready);
    assert_eq!(reported(&c), Some(Seq(1)), "the third write alone is of no use");
    let (head, stamp) = write(2);
    let writes = vec![SalvagedHead { seq: Seq(2), epoch: Epoch(1), stamp, head: Some(head), value_bytes: 5 }];
    let batch = SalvagedBatch { after: asked.expect("a request"), writes, commits: Vec::new(), is_last: true };
    c.turn(vec![from(A, 5, Body::Fragments(batch), b"value"), Input::Tick]);
    assert_eq!(reported(&c), None, "a restart would not find the repair yet");
    c.finish_snapshot();
    assert_eq!(reported(&c), Some(Seq(3)));
    assert_eq!(c.value("k2"), Some(&b"value"[..]));
}

#[test]
fn a_repair_continues_after_a_restart_in_the_same_epoch() {
    let lost_with_more = || {
        state(2, 5, [&[], &[], &[]], |state| {
            let held = Held { end: Some(LogEnd::new(Epoch(1), Seq(9), Seq(9))), is_exact: true, ..Held::default() };
            state.servers[0].held.insert(StarId(0), held);
            state.stars[0].last_holders = vec![A];
        })
    };
    let mut c = with_three_writes(None).0;
    c.turn(vec![lost_with_more()]);
    let mut c = c.restart(2, None);
    c.turn(vec![lost_with_more(), Input::Tick]);
    assert!(c.sent().iter().any(|(_, body, _)| matches!(body, Body::AskFragments { .. })));
}

#[test]
fn damaged_files_of_a_star_that_others_serve_are_replaced_without_a_new_epoch() {
    let (mut c, _) = with_a_gap(None);
    c.turn(vec![state(2, 1, [&[0, 1], &[], &[]], |_| {}), Input::Tick]);
    assert_eq!(c.node.store_mut().take_snapshots().len(), 1);
}

#[test]
fn the_prefix_of_a_damaged_log_counts_only_after_its_snapshot() {
    let (mut c, _) = with_a_gap(None);
    assert!(!c.node.claims()[0].whole);
    c.turn(vec![state(2, 5, [&[], &[], &[]], |state| {
        let held = Held { end: Some(LogEnd::new(Epoch(1), Seq(1), Seq(1))), is_exact: true, ..Held::default() };
        state.servers[0].held.insert(StarId(0), held);
        state.stars[0].last_holders = vec![A];
    })]);
    c.turn(vec![Input::Tick]);
    c.finish_snapshot();
    assert!(c.node.offers()[0].claim.is_some_and(|claim| claim.whole && claim.committed == Seq(1)));
}

#[test]
fn a_learner_on_a_full_disk_applies_deletes_and_takes_values_later() {
    let (mut c, _) = with_three_writes(None);
    c.node.store_mut().set_disk_full(true);
    c.turn(vec![state(1, 2, [&[0, 1], &[], &[2]], |_| {})]);
    // Server a still has k1. It has deleted k2 and k3, and written k4.
    let answer = |c: &mut Server| {
        c.turn(vec![Input::Tick]);
        let (ask, since) = c.sent().into_iter().rev().find_map(|(_, body, _)| match body {
            Body::CatchUp { ask, since, .. } => Some((ask, since)),
            _ => None,
        })?;
        let object = |key: &str| {
            let object = ChangedObject {
                version: Version(1),
                encoding: StoredEncoding::Raw,
                modified: Modified::NONE,
                content: Content::Value { bytes: 5 },
            };
            Changed { seq: Seq(0), key: Key::new(key), object: Some(object) }
        };
        let changes = Changes {
            next: Since::Writes { after: Seq(6), objects_after: Seq(6) },
            committed: Seq(6),
            forgotten: Seq(0),
            version_floor: Version(0),
            objects: vec![object("k1"), object("k4")],
            remembered: Vec::new(),
            evicted: Evicted::default(),
            log: None,
        };
        c.turn(vec![from(A, 2, Body::Changes { ask, changes }, b"valuevalue")]);
        Some(since)
    };
    let keys = |c: &Server| ["k1", "k2", "k3", "k4"].map(|key| c.value(key).is_some());
    let all_keys = Some(Since::Objects { begun: None, after: None });
    assert!(matches!(answer(&mut c), Some(Since::Writes { .. })));
    assert_eq!(answer(&mut c), all_keys);
    assert_eq!(keys(&c), [true, false, false, false]);
    c.node.step(Time::ZERO + std::time::Duration::from_mins(1), Input::Tick, &mut c.effects);
    assert_eq!((answer(&mut c), c.node.may_advance()), (None, Vec::new()));

    c.node.store_mut().set_disk_full(false);
    c.node.step(Time::ZERO + std::time::Duration::from_mins(2), Input::Tick, &mut c.effects);
    assert_eq!(answer(&mut c), all_keys);
    assert_eq!(keys(&c), [true, false, false, true]);
    assert_eq!(c.node.may_advance().len(), 1);

    c.sent();
    c.node.store_mut().set_disk_full(true);
    c.node.step(Time::ZERO + std::time::Duration::from_mins(3), Input::Tick, &mut c.effects);
    assert_eq!((answer(&mut c), c.node.may_advance()), (None, Vec::new()), "it does not poll on a full disk");
    c.turn(vec![state(1, 3, [&[0, 1], &[], &[2]], |_| {})]);
    assert!(matches!(answer(&mut c), Some(Since::Writes { .. })), "it asks again in the next view");
}

#[test]
fn with_consent_the_writes_after_a_gap_are_kept() {
    let (mut c, _) = with_a_gap(None);
    c.turn(vec![lost()]);
    c.turn(vec![state(2, 6, [&[2], &[], &[]], |state| {
        let view = &mut state.stars[0];
        view.leader = C;
        view.resumed = Some(Resumed { epoch: Epoch(6), seq: Seq(1) });
        view.may_lack_writes = true;
    })]);
    assert_eq!(["k1", "k2", "k3"].map(|key| c.value(key).is_some()), [true, false, true]);
}

/// The star has resumed from server a in epoch 4, at the third write.
fn resumed_elsewhere(state: &mut ClusterState) {
    let view = &mut state.stars[0];
    view.resumed = Some(Resumed { epoch: Epoch(4), seq: Seq(3) });
    view.resumed_order = Some(Epoch(1));
}

fn resumes_at(seq: u64) -> Input<Message, Control> {
    state(2, 7, [&[2], &[], &[]], |state| {
        state.stars[0].leader = C;
        state.stars[0].resumed = Some(Resumed { epoch: Epoch(7), seq: Seq(seq) });
    })
}

#[test]
fn a_reported_log_outlives_a_resumption_from_another_server() {
    let mut c = with_three_writes(None).0.restart(2, None);
    let claims = c.node.claims();
    c.turn(vec![state(2, 5, [&[0], &[], &[]], |state| {
        resumed_elsewhere(state);
        state.servers[2].doubtful = claims;
    })]);
    c.turn(vec![resumes_at(3)]);
    assert_eq!(c.node.claims()[0].committed, Seq(3));
    assert!(c.node.replicas()[0].serves(C) && c.value("k3").is_some());
}

#[test]
fn a_resumption_leaves_no_dirty_key_of_the_writes_that_it_cuts() {
    let (mut c, _) = with_three_writes(None);
    let (head, stamp) = write(4);
    c.turn(vec![from_leader(1, Body::Write(head), b"value"), stamp_from_leader(Seq(4), stamp)]);
    let mut c = c.restart(2, None);
    c.turn(vec![resumes_at(3), Input::Control(Control::Lease { until: Time(u64::MAX) })]);
    assert!(c.node.replicas()[0].serves(C));
    assert_eq!(c.node.store().look_up(&Key::new("k4")), (None, false));
}

#[test]
fn a_holder_that_did_not_record_its_resumption_repeats_it_under_another_leader() {
    let served = |order: u64| {
        let mut c = with_three_writes(None).0.restart(2, None);
        c.turn(vec![state(2, 9, [&[0, 2], &[], &[]], |state| {
            resumed_elsewhere(state);
            state.stars[0].resumed_order = Some(Epoch(order));
        })]);
        c.node.replicas()[0].serves(C).then(|| c.node.replicas()[0].order.committed())
    };
    assert_eq!(served(1), Some(Seq(3)));
    assert_eq!(served(2), None, "the star resumed from a log of another epoch");
}

#[test]
fn a_log_from_before_a_resumption_is_a_prefix_of_the_new_history() {
    let mut c = with_three_writes(None).0.restart(2, None);
    let view = state(2, 6, [&[], &[], &[]], |state| {
        resumed_elsewhere(state);
        let held = Held { end: Some(LogEnd::new(Epoch(5), Seq(3), Seq(3))), is_exact: true, ..Held::default() };
        state.servers[0].held.insert(StarId(0), held);
        state.stars[0].last_holders = vec![A];
    });
    c.turn(vec![view]);
    c.turn(vec![Input::Tick]);
    c.finish_snapshot();
    let claim = c.node.offers()[0].claim.expect("a log");
    assert_eq!((claim.epoch, claim.committed), (Epoch(5), Seq(3)));
}

/// Server c reads only the batches before `lost`, and begins the snapshot that attaches the star again. Returns that snapshot.
fn attach_from_prefix(disk: Vec<Vec<u8>>, lost: usize, incarnation: u64) -> (Server, Vec<Snapshot>) {
    let config = NodeConfig { is_durable: true, ..NodeConfig::new(C, "c", Incarnation(incarnation), 1) };
    let log = disk[..lost].iter().map(|batch| Some(batch.as_slice())).chain([None]);
    let (node, _) = StarNode::try_recover(Time::ZERO, config, MemoryStore::new(1, 1 << 20), [].into_iter(), log)
        .expect("the journal is readable");
    let mut c = Server { node, effects: Vec::new(), disk };
    c.turn(vec![state(incarnation, 2, [&[0, 1], &[], &[]], |_| {}), Input::Tick]);
    let snapshots = c.node.store_mut().take_snapshots();
    (c, snapshots)
}

#[test]
fn a_snapshot_supersedes_the_records_of_an_earlier_repair_from_the_same_prefix() {
    let (c, lost) = with_three_writes(None);
    let (c, _) = attach_from_prefix(c.disk, lost, 3);
    let (c, snapshots) = attach_from_prefix(c.disk, lost, 1 << 16);
    let c = Server::start_from(&snapshots, 1 << 20, c.disk, None);
    assert!(c.node.claims()[0].whole, "the last snapshot and its log are intact");
}

#[test]
fn the_records_of_a_later_repair_do_not_continue_an_earlier_snapshot() {
    let (c, lost) = with_three_writes(None);
    let (c, snapshots) = attach_from_prefix(c.disk, lost, 2);
    let (mut c, _) = attach_from_prefix(c.disk, lost, 3);
    let hidden = c.disk.len() - 1;
    c.turn(vec![state(3, 3, [&[0, 1], &[], &[]], |_| {})]);
    let config = NodeConfig { is_durable: true, ..NodeConfig::new(C, "c", Incarnation(4), 1) };
    let log = c.disk.iter().enumerate().map(|(at, batch)| (at != hidden).then_some(batch.as_slice()));
    let states = snapshots.iter().map(|snapshot| &*snapshot.state);
    let (_, found) = StarNode::try_recover(Time::ZERO, config, MemoryStore::new(1, 1 << 20), states, log)
        .expect("the journal is readable");
    assert!(found.logs[&StarId(0)].is_damaged());
}

#[test]
fn a_gap_that_hides_an_entire_incarnation_does_not_break_the_lineage() {
    let mut second = with_three_writes(None).0.restart(2, None);
    let hidden = second.disk.len();
    second.turn(vec![state(2, 4, ALL, |_| {})]);
    let hidden = hidden..second.disk.len();
    let mut third = second.restart(3, None);
    third.turn(vec![Input::Tick]);
    let config = NodeConfig { is_durable: true, ..NodeConfig::new(C, "c", Incarnation(4), 1) };
    let log = third.disk.iter().enumerate().map(|(at, batch)| (!hidden.contains(&at)).then_some(batch.as_slice()));
    let (_, found) = StarNode::try_recover(Time::ZERO, config, MemoryStore::new(1, 1 << 20), [].into_iter(), log)
        .expect("the journal is readable");
    assert_eq!(found.runs.last_chunk(), Some(&[Incarnation(2), Incarnation(3)]));
}

/// Server c has copied what its damaged log lacks, and no snapshot has that yet.
fn joins_before_its_snapshot(bug: Option<JournalBug>) -> bool {
    let (mut c, _) = with_a_gap(bug);
    let next = Since::Writes { after: Seq(3), objects_after: Seq(1) };
    let committed = Seq(3);
    let objects = Vec::new();
    let remembered = Vec::new();
    let evicted = Evicted::default();
    let changes = Changes {
        next,
        committed,
        forgotten: Seq(0),
        version_floor: Version(0),
        objects,
        remembered,
        evicted,
        log: None,
    };
    c.turn(vec![
        state(2, 5, [&[0, 1], &[], &[2]], |_| {}),
        from_leader(5, Body::Changes { ask: 1, changes }, b""),
        Input::Tick,
    ]);
    let is_early = !c.node.may_advance().is_empty();
    c.finish_snapshot();
    assert!(!c.node.may_advance().is_empty(), "now it may join");
    is_early
}

#[test]
fn a_repaired_replica_joins_only_after_its_snapshot() {
    assert!(joins_before_its_snapshot(Some(JournalBug::AckBeforeAttached)), "the test detects the planted bug");
    assert!(!joins_before_its_snapshot(None));
}

/// Server c joins and has the base on disk. The leader has not said that the holders have it too.
fn joining(bug: Option<JournalBug>) -> Server {
    let (mut c, _) = with_three_writes(bug);
    c.turn(vec![
        state(1, 2, [&[0, 1, 2], &[2], &[]], |_| {}),
        from_leader(2, Body::Install { from: Seq(3), stamps: Vec::new() }, b""),
    ]);
    c
}

#[test]
fn a_joining_member_becomes_a_holder_only_when_all_holders_have_synced_its_epoch() {
    let planted = joining(Some(JournalBug::PromotedBeforeHoldersSync));
    assert!(!planted.node.may_advance().is_empty(), "the test detects the planted bug");
    let mut c = joining(None);
    assert!(c.node.may_advance().is_empty());
    c.turn(vec![section(A, 2, Kind::Commit(Commit { seq: Seq(3), holders_have_base: true }), b"")]);
    assert_eq!(c.node.may_advance(), [(StarId(0), Epoch(2))]);
}

fn a_joins_under_c(has_disk_trouble: bool) -> Input<Message, Control> {
    state(1, 2, [&[0, 1, 2], &[0], &[]], |state| {
        state.stars[0].leader = C;
        state.servers[1].disk_trouble = has_disk_trouble;
    })
}

/// Server c leads, a joins, and the disk of b has not synced the base yet.
fn leading_beside_a_slow_disk() -> Server {
    let (mut c, _) = with_three_writes(None);
    let report = |server| from(server, 2, Body::Report { ready: Seq(3), committed: Seq(3) }, b"");
    c.turn(vec![a_joins_under_c(false), report(A), report(B), ack(A, 3), ack(B, 0)]);
    assert!(!announces_base(&c));
    c
}

fn ack(from: ServerId, seq: u64) -> Input<Message, Control> {
    section(from, 2, Kind::Ack { seq: Seq(seq), wants_commits: false }, b"")
}

fn announces_base(leader: &Server) -> bool {
    sent_sections(&leader.effects)
        .any(|sent| sent == (A, Kind::Commit(Commit { seq: Seq(3), holders_have_base: true })))
}

#[test]
fn the_leader_announces_the_base_when_each_holder_has_it_or_has_a_failing_disk() {
    for input in [ack(B, 3), a_joins_under_c(true)] {
        let mut c = leading_beside_a_slow_disk();
        c.turn(vec![input]);
        assert!(announces_base(&c));
    }
}

#[test]
fn a_joining_member_and_its_leader_ask_again_for_a_lost_acknowledgement() {
    let requests = [
        (joining(None), A, Body::Hello { acked: Seq(3) }),
        (leading_beside_a_slow_disk(), B, Body::Poll { sent: Seq(3) }),
    ];
    for (mut c, peer, request) in requests {
        c.effects.clear();
        for seconds in [1, 2] {
            c.node.step(Time::ZERO + std::time::Duration::from_secs(seconds), Input::Tick, &mut c.effects);
        }
        let is_request = |effect: &Effect<Message>| matches!(effect, Effect::Send { to, message } if *to == peer && message.body == request);
        assert!(c.effects.iter().any(is_request), "{request:?}");
    }
}

#[test]
fn a_holder_that_learns_of_a_commit_beyond_its_log_stops_serving() {
    let mut c = with_three_writes(None).0.restart(2, None);
    c.turn(vec![state(2, 4, ALL, |_| {}), from_leader(4, Body::Install { from: Seq(4), stamps: Vec::new() }, b"")]);
    assert!(!c.node.replicas()[0].serves(C) && c.node.failure().is_some());
    let config = NodeConfig { is_durable: true, ..NodeConfig::new(C, "c", Incarnation(3), 1) };
    let store = MemoryStore::new(1, 1 << 20);
    let batches = c.disk.iter().map(Vec::as_slice);
    let (_, found) = StarNode::try_recover(Time::ZERO, config, store, [].into_iter(), batches.map(Some))
        .expect("the journal is readable");
    assert_eq!(found.logs[&StarId(0)].end(), None, "the next start does not trust the log either");
}
