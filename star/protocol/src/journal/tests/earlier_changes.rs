//! Tests of the changed keys that a restarted server still knows from before its snapshot.

use super::*;

/// Returns the snapshots and the batches of server c, which has committed one write and then taken a snapshot in the last batch.
fn with_a_snapshot() -> (Vec<Snapshot>, Vec<Vec<u8>>) {
    let mut c = ready_for_a_write(None);
    c.turn(vec![commit(1)]);
    assert_eq!(c.value("k"), Some(&b"never"[..]), "it is committed");
    c.node.store_mut().want_snapshot(StarId(0));
    c.turn(Vec::new());
    (c.node.store_mut().take_snapshots(), c.disk)
}

#[test]
fn a_replica_that_is_just_behind_a_snapshot_needs_no_scan_after_a_restart() {
    let (snapshots, disk) = with_a_snapshot();
    assert_eq!(snapshots.len(), 1);
    let mut c = Server::start_from(&snapshots, 2, disk, None);
    let since = Since::Writes { after: Seq(0), objects_after: Seq(0) };
    c.turn(vec![
        view(2, 4, [&[0, 1, 2], &[], &[]]),
        from_leader(4, Body::Install { from: Seq(1), stamps: Vec::new() }, b""),
        from_leader(4, Body::CatchUp { ask: 1, value_bytes_max: 0, since, kept: Vec::new(), last_kept: Seq(0) }, b""),
    ]);
    let part = c.effects.iter().find_map(|effect| match effect {
        Effect::Send { message: Message { body: Body::Changes { changes, .. }, .. }, .. } => Some(changes),
        _ => None,
    });
    let objects = &part.expect("a part of changes").objects;
    let changed: Vec<_> = objects.iter().map(|one| (one.seq, one.key.as_str())).collect();
    assert_eq!(changed, [(Seq(1), "k")]);
}

#[test]
fn writes_before_a_gap_are_not_taken_for_the_last_ones_of_a_snapshot() {
    let (snapshots, disk) = with_a_snapshot();
    let mut log: Vec<_> = disk.iter().map(|batch| Some(batch.as_slice())).collect();
    log.insert(disk.len() - 1, None);
    let config = NodeConfig { is_durable: true, ..NodeConfig::new(C, "c", Incarnation(2), 1) };
    let mut store = MemoryStore::new(1, 1 << 20);
    store.restore(&snapshots[0]);
    let states = snapshots.iter().map(|one| &*one.state);
    let (node, _) = StarNode::try_recover(Time::ZERO, config, store, states, log.into_iter()).unwrap();
    assert_eq!(node.replicas()[0].changes.horizon(), Seq(1));
}
