//! Histories that random worlds hardly ever come to.

mod repair;

use bytes::Bytes;
use star_core::{
    catch_up::Since,
    collections::Map,
    ids::{RequestId, Version},
    key::Key,
    message::Condition,
    protocol::{Effect, Input, Protocol},
    store::{Encoding, MemoryStore, Snapshot},
    view::{Resumed, ServerRecord},
};

use super::*;
use crate::{
    Bug, Control,
    message::{Body, Changed, ChangedObject, Evicted, Operation, Outcome, PassOn, WriteId},
};

const A: ServerId = ServerId(0);
const C: ServerId = ServerId(2);

/// Server c, in one of its runs.
struct Server {
    node: StarNode<MemoryStore>,
    effects: Vec<Effect<Message>>,
    disk: Vec<Vec<u8>>,
}

impl Server {
    fn start(run: u64, disk: Vec<Vec<u8>>, bug: Option<JournalBug>) -> Self {
        Self::start_from(&[], run, disk, bug)
    }

    fn start_from(snapshots: &[Snapshot], run: u64, disk: Vec<Vec<u8>>, bug: Option<JournalBug>) -> Self {
        let config = NodeConfig::new(C, "c", Incarnation(run), 1);
        let config = NodeConfig { is_durable: true, journal_bug: bug, ..config };
        let mut store = MemoryStore::new(1, 1 << 20);
        snapshots.iter().for_each(|snapshot| store.restore(snapshot));
        let (states, batches) = (snapshots.iter().map(|one| &*one.state), disk.iter().map(Vec::as_slice));
        let (node, _) = StarNode::recover(Time::ZERO, config, store, states, batches).expect("its own records");
        Self { node, effects: Vec::new(), disk }
    }

    /// Takes inputs, and another turn when the disk has what was written.
    fn turn(&mut self, inputs: Vec<Input<Message, Control>>) {
        for input in inputs {
            self.node.step(Time::ZERO, input, &mut self.effects);
        }
        self.node.end_turn(Time::ZERO, &mut self.effects);
        for (number, batch) in self.node.store_mut().take_written() {
            self.disk.push(batch);
            self.node.store_mut().now_synced(number);
        }
        self.node.end_turn(Time::ZERO, &mut self.effects);
    }

    /// The power fails; what was synced is there when it is back.
    fn starts_again(self, run: u64, bug: Option<JournalBug>) -> Self {
        Self::start(run, self.disk, bug)
    }

    fn value(&self, key: &str) -> Option<&[u8]> {
        self.node.store().get(&Key::new(key)).object.map(|object| object.value)
    }
}

/// A state in which c has this run, and star 0 this view.
fn view(run: u64, epoch: u64, [members, joining, learners]: [&[u16]; 3]) -> Input<Message, Control> {
    let mut state = ClusterState::new("test-1", 1);
    for (id, name) in (0..).zip(["a", "b", "c"]) {
        let incarnation = Incarnation(if id == C.0 { run } else { 1 });
        state.servers.push(ServerRecord {
            id: ServerId(id),
            name: name.into(),
            incarnation,
            journals: true,
            ..ServerRecord::default()
        });
    }
    let [members, joining, learners] =
        [members, joining, learners].map(|ids| ids.iter().copied().map(ServerId).collect());
    let epoch = Epoch(epoch);
    state.stars[0] = View { epoch, founded: Epoch(1), leader: A, members, joining, learners, ..View::default() };
    Input::Control(Control::Cluster(state.into()))
}

/// The leader says something.
fn said(epoch: u64, body: Body, tail: &'static [u8]) -> Input<Message, Control> {
    let message = Message { star: StarId(0), epoch: Epoch(epoch), body, tail: Bytes::from_static(tail) };
    Input::Message { from: A, message }
}

/// c is ready for a write of which it does not know whether it is committed.
fn ready_for_a_write(bug: Option<JournalBug>) -> Server {
    let id = WriteId { origin: A, number: 1 };
    let head = WriteHead {
        id,
        request_id: RequestId::Unnamed,
        key: Key::new("k"),
        operation: Operation::Set(Encoding::Raw),
        condition: Condition::Always,
        value_bytes: 5,
        behind: 0,
        pass_on: PassOn::No,
    };
    let stamp = Stamp { write: id, outcome: Outcome::Written(Version(1)), repeat: false };
    let mut c = Server::start(1, Vec::new(), bug);
    c.turn(vec![
        view(1, 1, [&[0, 1, 2], &[], &[]]),
        said(1, Body::Install { from: Seq(0), stamps: Vec::new() }, b""),
        said(1, Body::Write(head), b"never"),
        said(1, Body::Stamps { first: Seq(1), stamps: vec![stamp] }, b""),
    ]);
    c
}

/// The write is never finished: the others go on without c, and give its number to another write. c comes back to join again. All of
/// that number and before is committed, it hears.
fn applies_what_never_was(bug: Option<JournalBug>) -> bool {
    let mut c = ready_for_a_write(bug).starts_again(2, bug);
    c.turn(vec![view(2, 4, [&[0, 1, 2], &[2], &[]]), said(4, Body::Install { from: Seq(1), stamps: Vec::new() }, b"")]);
    c.value("k") == Some(b"never")
}

#[test]
fn who_joins_again_drops_what_was_not_committed() {
    assert!(applies_what_never_was(Some(JournalBug::JoiningKeepsTail)), "the history shows the mistake");
    assert!(!applies_what_never_was(None));
}

/// c has copied a part of a star, and has nothing to go on with.
fn half_a_copy(bug: Option<JournalBug>) -> Server {
    let object = ChangedObject { version: Version(7), encoding: Encoding::Raw, value_bytes: 3, is_kept: false };
    let changes = Changes {
        next: Since::Writes { after: Seq(0), objects_after: Seq(60) },
        committed: Seq(60),
        forgotten: Seq(0),
        version_floor: Version(0),
        objects: vec![Changed { seq: Seq(0), key: Key::new("k"), object: Some(object) }],
        remembered: Vec::new(),
        evicted: Evicted::default(),
    };
    let mut c = Server::start(1, Vec::new(), bug);
    c.turn(vec![view(1, 1, [&[0, 1], &[], &[2]]), said(1, Body::Changes { ask: 1, changes }, b"new")]);
    c
}

/// c has copied a part from a server that was at seq 60. After a power failure of all, the star goes on from an earlier seq. So what
/// c remembers of requests is newer than its order, until that comes to 60 again.
fn serves_with_half_a_copy(bug: Option<JournalBug>) -> bool {
    let mut c = half_a_copy(bug).starts_again(2, bug);
    assert_eq!(c.value("k"), Some(&b"new"[..]), "copies are in the journal");
    c.turn(vec![view(2, 4, [&[0, 1, 2], &[2], &[]]), said(4, Body::Install { from: Seq(0), stamps: Vec::new() }, b"")]);
    !c.node.may_advance().is_empty()
}

#[test]
fn a_restart_does_not_finish_a_copy() {
    assert!(serves_with_half_a_copy(Some(JournalBug::GoalNotInJournal)), "the history shows the mistake");
    assert!(!serves_with_half_a_copy(None));
}

/// The machine of c fails, and its journal may lack the last writes. Another start must not take it for whole before the cluster
/// knows c as a server that has lost something.
fn counts_before_it_has_a_place(bug: Option<JournalBug>) -> bool {
    let mut c = half_a_copy(bug).starts_again(2, bug);
    c.turn(Vec::new());
    let is_early = c.node.store_mut().take_settled();
    c.turn(vec![view(2, 2, [&[0, 1], &[], &[2]])]);
    assert!(is_early || c.node.store_mut().take_settled(), "now it counts");
    is_early
}

#[test]
fn a_journal_that_lacks_its_end_counts_again_when_its_server_has_a_place() {
    assert!(counts_before_it_has_a_place(Some(JournalBug::SettledBeforeJoined)), "the history shows the mistake");
    assert!(!counts_before_it_has_a_place(None));
}

/// All machines have failed, and c has more than the others: the star goes on with that. Clients may know versions of writes that are
/// missing, so these are not given again, also not by a later run.
#[test]
fn a_star_goes_on_with_the_journal_that_has_most() {
    let mut c = ready_for_a_write(None).starts_again(2, None);
    let claims = c.node.claims();
    let is_known = |claim: &star_core::view::Claim| (claim.committed, claim.whole, claim.is_exact());
    assert_eq!(claims.iter().map(is_known).collect::<Vec<_>>(), [(Seq(1), true, false)]);
    // It is not known yet that a has ended, too.
    let Input::Control(Control::Cluster(mut state)) = view(2, 3, [&[0], &[], &[]]) else { panic!("it is a state") };
    std::sync::Arc::make_mut(&mut state).servers[2].doubtful = claims;
    c.turn(vec![Input::Control(Control::Cluster(state))]);
    assert!(!c.node.store_mut().take_settled());
    let Input::Control(Control::Cluster(mut state)) = view(2, 4, [&[2], &[], &[]]) else { panic!("it is a state") };
    let star = &mut std::sync::Arc::make_mut(&mut state).stars[0];
    (star.leader, star.resumed) = (C, Some(Resumed { epoch: Epoch(4), seq: Seq(1) }));
    star.may_lack_writes = true;
    c.turn(vec![Input::Control(Control::Cluster(state))]);
    assert_eq!(c.value("k"), Some(&b"never"[..]));
    assert!(c.node.store_mut().take_settled());
    let c = c.starts_again(3, None);
    assert_eq!(c.value("k"), Some(&b"never"[..]));
    let noted = c.node.store().noted(StarId(0)).expect("it has a star");
    assert!(noted.version_floor.round() > Version(0), "{noted:?}");
}

/// The run before had said that it has nothing, since the others had gone on without it, and its end came before its disk knew that.
#[test]
fn a_star_goes_on_with_what_was_offered_though_the_journal_has_more() {
    let mut c = ready_for_a_write(None).starts_again(2, None);
    let Input::Control(Control::Cluster(mut state)) = view(2, 4, [&[2], &[], &[]]) else { panic!("it is a state") };
    let star = &mut std::sync::Arc::make_mut(&mut state).stars[0];
    (star.leader, star.resumed) = (C, Some(Resumed { epoch: Epoch(4), seq: Seq(0) }));
    c.turn(vec![Input::Control(Control::Cluster(state))]);
    assert_eq!(c.value("k"), None);
    assert!(c.node.replicas()[0].serves(C), "it goes on");
}

/// c copies a star as it was at seq 60, and a snapshot is taken before it knows that it has all of it. Later another server asks c for
/// what was changed after seq 50.
fn tells_of_no_change(bug: Option<JournalBug>) -> bool {
    let part = |ask, next, objects: &[Changed]| {
        let (committed, forgotten, version_floor) = (Seq(60), Seq(0), Version(0));
        let (objects, remembered, evicted) = (objects.to_vec(), Vec::new(), Evicted::default());
        let changes = Changes { next, committed, forgotten, version_floor, objects, remembered, evicted };
        said(1, Body::Changes { ask, changes }, if ask == 1 { b"new" } else { b"" })
    };
    let after = |seq| Since::Writes { after: Seq(seq), objects_after: Seq(60) };
    let object = ChangedObject { version: Version(7), encoding: Encoding::Raw, value_bytes: 3, is_kept: false };
    let object = Changed { seq: Seq(0), key: Key::new("k"), object: Some(object) };
    let mut c = Server::start(1, Vec::new(), bug);
    c.turn(vec![view(1, 1, [&[0, 1], &[], &[2]]), part(1, after(0), &[object])]);
    c.node.store_mut().want_snapshot(StarId(0));
    c.turn(Vec::new());
    let snapshots = c.node.store_mut().take_snapshots();
    assert_eq!(snapshots.len(), 1);
    c.turn(vec![part(2, after(60), &[])]);
    assert!(!c.node.may_advance().is_empty(), "it has all of it");
    let mut c = Server::start_from(&snapshots, 2, c.disk, bug);
    let since = Since::Writes { after: Seq(50), objects_after: Seq(50) };
    c.turn(vec![
        view(2, 4, [&[0, 1, 2], &[], &[]]),
        said(4, Body::Install { from: Seq(60), stamps: Vec::new() }, b""),
        said(4, Body::CatchUp { ask: 1, since, kept: Vec::new() }, b""),
    ]);
    let mut answers = c.effects.iter().filter_map(|effect| match effect {
        Effect::Send { message: Message { body, .. }, .. } => Some(body),
        _ => None,
    });
    let answer = answers.find(|body| matches!(body, Body::Changes { .. } | Body::TooOld { .. }));
    matches!(answer.expect("an answer"), Body::Changes { .. })
}

#[test]
fn what_was_copied_before_a_snapshot_is_newer_than_its_order() {
    assert!(tells_of_no_change(Some(JournalBug::CopiesTakenForOld)), "the history shows the mistake");
    assert!(!tells_of_no_change(None));
}

#[test]
fn nothing_is_acknowledged_before_it_is_on_disk() {
    let acked = |effects: &[Effect<Message>]| -> Map<ServerId, Seq> {
        let ack = |effect: &Effect<Message>| match effect {
            Effect::Send { to, message: Message { body: Body::Ack { ready, .. }, .. } } => Some((*to, *ready)),
            _ => None,
        };
        effects.iter().filter_map(ack).collect()
    };
    let mut c = Server::start(1, Vec::new(), None);
    let install = said(1, Body::Install { from: Seq(0), stamps: vec![] }, b"");
    for input in [view(1, 1, [&[0, 1, 2], &[], &[]]), install] {
        c.node.step(Time::ZERO, input, &mut c.effects);
    }
    let stamp = Stamp { write: WriteId { origin: A, number: 1 }, outcome: Outcome::NoSpace, repeat: false };
    c.node.step(Time::ZERO, said(1, Body::Stamps { first: Seq(1), stamps: vec![stamp] }, b""), &mut c.effects);
    c.node.end_turn(Time::ZERO, &mut c.effects);
    assert_eq!(acked(&c.effects).get(&A).copied().unwrap_or_default(), Seq(0));
    c.turn(Vec::new());
    assert_eq!(acked(&c.effects).get(&A), Some(&Seq(1)));
}

/// c has told clients of a write that a has yet to apply, and learns the star again from a.
fn learns_from_an_older_source(bug: Option<Bug>) -> bool {
    let mut c = ready_for_a_write(None);
    c.node.config.bug = bug;
    let ack = |from| {
        let Input::Message { message, .. } = said(1, Body::Ack { ready: Seq(1), hurry: false }, b"") else { panic!() };
        Input::Message { from: ServerId(from), message }
    };
    c.turn(vec![ack(0), ack(1)]);
    assert_eq!(c.value("k"), Some(&b"never"[..]), "it is committed");
    c.turn(vec![view(1, 2, [&[0, 1], &[], &[2]])]);
    let asked = c.effects.iter().rev().find_map(|effect| match effect {
        Effect::Send { message: Message { body: Body::CatchUp { ask, .. }, .. }, .. } => Some(*ask),
        _ => None,
    });
    let (ask, next) = (asked.expect("a question"), Since::Writes { after: Seq(0), objects_after: Seq(0) });
    let (committed, forgotten, version_floor) = (Seq(0), Seq(0), Version(0));
    let (objects, remembered, evicted) = (Vec::new(), Vec::new(), Evicted::default());
    let changes = Changes { next, committed, forgotten, version_floor, objects, remembered, evicted };
    c.turn(vec![said(2, Body::Changes { ask, changes }, b"")]);
    !c.node.may_advance().is_empty()
}

#[test]
fn who_has_told_of_a_write_learns_from_nobody_who_has_yet_to_apply_it() {
    assert!(learns_from_an_older_source(Some(Bug::OlderSourceTaken)), "the history shows the mistake");
    assert!(!learns_from_an_older_source(None));
}
