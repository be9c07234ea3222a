//! Tests of a star that resumes from a damaged log after a disaster.

use super::*;

#[test]
fn after_a_disaster_only_the_uncommitted_writes_of_a_damaged_log_get_new_versions() {
    let (mut c, lost_batch) = with_three_writes(None);
    let (head, stamp) = write(4);
    c.turn(vec![from_leader(1, Body::Write(head), b"value"), stamp_from_leader(Seq(4), stamp)]);
    let config = NodeConfig { is_durable: true, ..NodeConfig::new(C, "c", Incarnation(2), 1) };
    let log = c.disk.iter().enumerate().map(|(at, batch)| (at != lost_batch).then_some(batch.as_slice()));
    let (node, _) = StarNode::try_recover(Time::ZERO, config, MemoryStore::new(1, 1 << 20), [].into_iter(), log)
        .expect("the journal is readable");
    let mut c = Server { node, effects: Vec::new(), disk: c.disk.clone() };
    c.turn(vec![lost()]);
    c.turn(vec![state(2, 6, [&[2], &[], &[]], |state| {
        state.recovery.get_or_insert_default().generation = 1024;
        let view = &mut state.stars[0];
        view.leader = C;
        view.resumed = Some(Resumed { epoch: Epoch(6), seq: Seq(1) });
        view.may_lack_writes = true;
    })]);
    let version = |key| c.node.store().get(&Key::new(key)).object.expect("an object").version;
    // The record that commits the first write was in the lost batch. The third is known to be committed.
    let floor = Version::of_generation(1024).0;
    assert_eq!(["k1", "k3", "k4"].map(version), [floor + 1, 1, floor + 4].map(Version));
}
