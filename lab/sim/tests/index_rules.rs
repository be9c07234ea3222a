//! Scripts for a damaged key index, which the random worlds do not have.

use star_control::View;
use star_core::{
    error::ErrorCode,
    ids::ServerId,
    key::Key,
    message::{Condition, ResponseBody},
    protocol::Hosted,
    store::{KeyIndex, prelude::*},
    time::Time,
};
use star_protocol::IndexBug;

use crate::object_rules::{Net, get, put};

/// Returns whether a member with a damaged index has an intact copy after it was a learner. The `stalled` links deliver late.
fn is_repaired(bug: Option<IndexBug>, stalled: &[(u16, u16)]) -> bool {
    let mut net = Net::with_keys_on_disk(bug);
    let key = Key::new("k");
    let write = net.ask(0, put(None, Vec::new(), Condition::Always));
    net.settle();
    assert!(net.is_written(write));
    net.nodes[2].store_mut().damage_key(&key, Time(1));
    let read = net.ask(2, get());
    net.settle();
    assert!(matches!(&net.responses[&read].0, ResponseBody::Error(failure) if failure.code == ErrorCode::NotServing));
    assert_eq!(net.nodes[2].copy_report().damaged_copies, [(key.star(1), net.state.stars[0].epoch)]);
    assert_eq!(net.nodes[2].disk_trouble(), None, "it would leave its intact stars too");

    net.stalled = stalled.to_vec();
    let view = &net.state.stars[0];
    let members = [0, 1].map(ServerId).into_iter().collect();
    net.install(View {
        epoch: view.epoch.next(),
        members,
        learners: [ServerId(2)].into_iter().collect(),
        ..view.clone()
    });
    net.settle();
    net.resume_links();
    let store = net.nodes[2].store();
    store.damaged_since(key.star(1)).is_none() && store.header_of(&key).is_some()
}

#[test]
fn a_leader_that_cannot_leave_refuses_writes_to_unreadable_keys() {
    let mut net = Net::with_keys_on_disk(None);
    net.nodes[0].store_mut().damage_key(&Key::new("k"), Time(1));
    let write = net.ask(1, put(None, Vec::new(), Condition::IfAbsent));
    net.settle();
    assert!(!net.responses.contains_key(&write), "it waits for another leader first");
    (0..20).for_each(|_| net.settle());
    assert!(matches!(net.responses[&write].0, ResponseBody::Error(_)));
}

#[test]
fn a_member_with_a_damaged_index_refuses_reads_and_copies_the_star_again() {
    assert!(is_repaired(None, &[]));
    assert!(!is_repaired(Some(IndexBug::DamagedCopyKept), &[]));
}

#[test]
fn a_late_reply_for_the_damaged_copy_does_not_complete_the_new_one() {
    let to_learner = [(0, 2), (1, 2)];
    assert!(is_repaired(None, &to_learner));
    assert!(!is_repaired(Some(IndexBug::RequestNumbersReused), &to_learner));
}
