//! Tests of the invariants that real servers check. Each corrupts a replica, and expects that nothing is then sent, applied or logged.

use super::*;
use crate::{invariants::Invariant, order::Order};

type Node = StarNode<MemoryStore>;

/// Returns server c with write 1 committed, and write 2, which deletes its key, ready.
fn about_to_commit() -> Server {
    let mut c = ready_for_a_write(None);
    let id = WriteId { origin: A, number: 2 };
    let stamp = Stamp { write: id, outcome: Outcome::Written(Version(2)), repeat: false };
    c.turn(vec![commit(1), from_leader(1, Body::Write(delete(id)), b""), stamp_from_leader(Seq(2), stamp)]);
    assert_eq!((c.node.replicas[0].order.committed(), c.node.replicas[0].order.ready()), (Seq(1), Seq(2)));
    c.effects.clear();
    c
}

fn delete(id: WriteId) -> WriteHead {
    WriteHead {
        id,
        request_id: RequestId::Unnamed,
        key: Key::new("k"),
        operation: Operation::Delete,
        condition: Condition::Always,
        value_bytes: 0,
        behind: 0,
        modified: Modified::NONE,
        uses_reserve: false,
        pass_on: PassOn::No,
    }
}

/// Corrupts the node, and delivers `input`, then the commit of write 2, and a view that would be logged.
#[track_caller]
fn assert_caught(invariant: Invariant, input: Input<Message, Control>, corrupt: impl FnOnce(&mut Node)) {
    let mut c = about_to_commit();
    let batches = c.disk.len();
    // The version floor may rise just before a missing write is noticed. It is only a bound, so that is safe.
    let progress = |node: &Node| node.store().noted(StarId(0)).map(|note| (note.epoch, note.ready, note.committed));
    let recorded = progress(&c.node);
    corrupt(&mut c.node);
    c.turn(vec![input, commit(2), view(1, 2, [&[0, 2], &[], &[]])]);
    assert_eq!(c.node.violation().map(|violation| violation.invariant), Some(invariant));
    assert!(c.node.violated_invariant().is_some_and(|error| error.to_string().contains(&invariant.to_string())));
    assert!(c.node.check().is_err(), "the simulator would see it");
    assert_eq!(c.effects, []);
    assert_eq!(c.value("k"), Some(&b"never"[..]));
    assert_eq!(progress(&c.node), recorded);
    assert_eq!(c.disk.len(), batches);
    c.node.store_mut().take_checkpoint();
    assert_eq!(c.node.into_store().take_checkpoint(), None);
}

#[test]
fn an_intact_server_commits_and_logs() {
    let mut c = about_to_commit();
    let batches = c.disk.len();
    c.turn(vec![commit(2), view(1, 2, [&[0, 2], &[], &[]])]);
    assert_eq!((c.node.violation(), c.value("k")), (None, None));
    assert!(c.disk.len() > batches && !c.effects.is_empty());
}

#[test]
fn seqs_out_of_order_are_caught() {
    assert_caught(Invariant::SeqOrder, commit(2), |node| node.replicas[0].order.corrupt_ready(Seq(3)));
    assert_caught(Invariant::SeqOrder, from_leader(1, Body::MemoryLow, b""), |node| {
        node.replicas[0].order.corrupt_ready(Seq(0));
    });
}

#[test]
fn a_decrease_of_committed_is_caught() {
    assert_caught(Invariant::CommittedMonotonic, commit(2), |node| node.replicas[0].order = Order::default());
}

#[test]
fn a_decrease_of_the_epoch_is_caught() {
    assert_caught(Invariant::EpochMonotonic, commit(2), |node| {
        node.replicas[0].view.set_epochs(Epoch(0), Epoch(0), None);
    });
}

#[test]
fn a_dirty_key_without_a_write_is_caught() {
    assert_caught(Invariant::DirtyKeysBounded, commit(1), |node| {
        node.replicas[0].dirty.record(Seq(1), &Key::new("other"), Operation::Delete, Version(1));
    });
}

#[test]
fn a_commit_without_its_write_is_caught() {
    assert_caught(Invariant::CommittedWriteHeld, commit(2), |node| {
        node.replicas[0].buffer.forget(&WriteId { origin: A, number: 2 });
    });
}

#[test]
fn leaked_buffer_bytes_are_caught() {
    assert_caught(Invariant::BufferAccounting, commit(1), |node| node.shared.own.bytes += 1);
}

#[test]
fn a_violation_in_the_last_event_of_a_turn_withholds_its_ack_and_its_records() {
    let mut c = about_to_commit();
    let batches = c.disk.len();
    let id = WriteId { origin: A, number: 3 };
    let stamp = Stamp { write: id, outcome: Outcome::NotFound, repeat: false };
    for input in [from_leader(1, Body::Write(delete(id)), b""), stamp_from_leader(Seq(3), stamp)] {
        c.node.step(Time::ZERO, input, &mut c.effects);
    }
    assert_eq!(c.node.replicas[0].order.ready(), Seq(3));
    c.node.replicas[0].order.corrupt_ready(Seq(4));
    c.turn(Vec::new());
    assert_eq!(c.node.violation().map(|violation| violation.invariant), Some(Invariant::SeqOrder));
    assert_eq!((c.effects.len(), c.disk.len()), (0, batches));
}

#[test]
fn stale_and_impossible_messages_violate_nothing() {
    let mut c = about_to_commit();
    let stamps = vec![Stamp { write: WriteId { origin: A, number: 9 }, outcome: Outcome::NotFound, repeat: false }];
    c.turn(vec![
        commit(1 << 60),
        stamp_from_leader(Seq(1 << 60), stamps[0]),
        view(1, 3, [&[0, 2], &[], &[]]),
        view(1, 2, [&[0, 1, 2], &[], &[]]),
        from_leader(3, Body::Install { from: Seq(0), stamps }, b""),
    ]);
    assert_eq!(c.node.check(), Ok(()));
}
