//! Scripts for the rules of view changes that random seeds rarely reach. With its planted bug, each ends in a stale read.

use std::mem;

use star_control::View;
use star_core::{
    ids::{RequestId, ServerId},
    key::Key,
    message::{Condition, RequestBody, ResponseBody},
};
use star_protocol::Bug;

use crate::object_rules::{Net, get, put};

/// Runs a script that returns a write, and then reads at server 2. Only with the bug may that miss an acknowledged write.
#[track_caller]
fn check(bug: Bug, script: impl Fn(&mut Net) -> u64) {
    for planted in [None, Some(bug)] {
        let mut net = Net::with_bug(planted);
        let write = script(&mut net);
        let is_acknowledged = net.responses.contains_key(&write) && net.is_written(write);
        let read = net.ask(2, get());
        let is_missing = matches!(net.responses.get(&read), Some((ResponseBody::NotFound, _)));
        assert_eq!(is_acknowledged && is_missing, planted.is_some(), "{planted:?}: {:?}", net.responses);
        if planted.is_none() {
            net.resume_links();
            promote_if_asked(&mut net);
            net.settle();
            assert!(net.is_stored(write), "{:?}", net.responses);
        }
    }
}

fn write_at(net: &mut Net, server: u16) -> u64 {
    net.ask(server, put(None, Vec::new(), Condition::Always))
}

/// Installs the next view, which differs from the current one by `change`.
fn change_view(net: &mut Net, change: impl FnOnce(&mut View)) {
    let mut view = net.state.stars[0].clone();
    view.epoch = view.epoch.next();
    change(&mut view);
    net.install(view);
    net.deliver();
}

/// Lets server 2 serve once it asks for that, as the planner does.
fn promote_if_asked(net: &mut Net) {
    if !net.nodes[2].may_advance().is_empty() {
        change_view(net, |view| view.joining.clear());
    }
}

#[test]
fn an_ack_of_an_earlier_epoch_commits_nothing() {
    check(Bug::EpochMissingFromAcks, |net| {
        net.stalled = vec![(0, 1), (2, 0)];
        let write = write_at(net, 0);
        let late_acks: Vec<_> = mem::take(&mut net.wire).into_iter().filter(|(from, ..)| *from == 2).collect();

        // Server 2 drops the write, because the new leader lacks it.
        net.stalled = vec![(1, 0)];
        net.elect(1);
        net.deliver();
        net.wire.clear();

        // The first leader still has it.
        net.stalled = vec![(0, 2)];
        net.elect(0);
        net.deliver();
        net.wire.extend(late_acks);
        net.settle();
        write
    });
}

#[test]
fn an_order_of_an_earlier_epoch_is_not_installed() {
    check(Bug::StaleInstallAccepted, |net| {
        // Server 1 lacks this write.
        net.stalled = vec![(0, 1)];
        let delete = RequestBody::Delete {
            key: Key::new("other"),
            condition: Condition::Always,
            request_id: RequestId::Unnamed,
        };
        net.ask(0, delete.into());
        net.wire.clear();
        net.stalled = vec![(0, 1), (0, 2)];
        net.elect(0);
        net.deliver();
        let late_installs: Vec<_> = mem::take(&mut net.wire).into_iter().filter(|(_, to, _)| *to == 2).collect();

        // The next leader gives the same seq to another write.
        net.stalled = vec![(1, 0), (1, 2)];
        net.elect(1);
        net.deliver();
        let write = write_at(net, 1);
        net.wire.extend(late_installs);
        net.stalled = vec![(1, 2)];
        net.settle();
        write
    });
}

#[test]
fn a_joining_member_serves_only_with_all_values_up_to_its_base() {
    check(Bug::BaseIgnored, |net| {
        change_view(net, |view| {
            view.members.retain(|id| *id != ServerId(2));
            view.learners.push(ServerId(2));
        });
        net.settle();

        // Server 0 commits a write. Server 1 does not learn of the commit, and the learner not of the write.
        net.stalled = vec![(0, 2), (1, 2), (1, 0)];
        let write = write_at(net, 0);
        net.stalled = vec![(0, 2), (1, 2), (0, 1)];
        net.deliver();
        net.wire.clear();

        // So the stamp reaches server 2 in the order of the next leader, but its request for the value stalls.
        net.stalled = vec![(0, 2), (1, 2)];
        change_view(net, |view| {
            view.leader = ServerId(1);
            view.members.push(ServerId(2));
            view.joining = mem::take(&mut view.learners);
        });
        net.stalled = vec![(2, 0), (2, 1)];
        net.deliver();
        promote_if_asked(net);
        write
    });
}
