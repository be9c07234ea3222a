//! Tests how the leader finds out whether all members have space for a write, on a network that the test controls.

use star::protocol::{Body, Message};

use star_core::{
    ErrorCode, Key, StarId,
    message::ResponseBody,
    protocol::{Hosted, Input},
    store::prelude::*,
};

use crate::support::{Net, node};

/// Three servers, of which each leads one star.
fn cluster(capacities: [u64; 3]) -> Net {
    let mut net = Net::new(3, 3, 0);
    net.nodes = (0..).zip(capacities).map(|(id, bytes)| node(id, 1, 3, bytes)).collect();
    (0..3).for_each(|star| net.view(star, &[0, 1, 2], star, &[], &[]));
    net.tell_all();
    net.settle(2);
    net
}

/// Sends a write to the leader of `star`.
fn set(net: &mut Net, star: u16, request: u64, bytes: usize) {
    let mut keys = (0..1000).map(|number| format!("{request}-{number}"));
    let key = keys.find(|key| Key::new(key.as_str()).star(3) == StarId(star)).expect("a key of the star");
    net.set(star, request, &key, vec![1; bytes], &key);
}

fn is_written(net: &Net, request: u64) -> bool {
    match net.answer(request).expect("no write waits for ever").0 {
        ResponseBody::Written { .. } => true,
        ResponseBody::Error(failure) if failure.code == ErrorCode::NoSpace && failure.message.contains("memory") => {
            false
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn empty_stores_take_a_value_of_nearly_their_size_even_if_responses_are_lost() {
    let mut net = cluster([10_000; 3]);
    let mut lost = 0;
    net.loses = Box::new(move |_, _, message| {
        let is_response = matches!(message.body, Body::Space { .. });
        lost += u32::from(is_response);
        is_response && lost <= 3
    });
    set(&mut net, 0, 1, 9_000);
    net.settle(100);
    assert!(is_written(&net, 1));
}

#[test]
fn leaders_that_compete_for_the_same_space_block_no_star() {
    for sizes in [[4_000, 4_000, 4_000], [5_000, 3_000, 3_000], [3_000, 3_000, 5_000], [9_000, 9_000, 100]] {
        for is_reversed in [false, true] {
            let mut net = cluster([10_000; 3]);
            (0..).zip(sizes).for_each(|(star, bytes)| set(&mut net, star, star.into(), bytes));
            if is_reversed {
                net.wire.make_contiguous().sort_by_key(|(from, to, _)| (to + 3 - from) % 3);
            }
            net.settle(100);
            let written = (0..).zip(sizes).filter(|(request, _)| is_written(&net, *request));
            let bytes: usize = written.map(|(_, bytes)| bytes).sum();
            assert!(net.nodes.iter().all(|node| node.store().usage().used_bytes == bytes as u64), "{sizes:?}");
        }
    }
}

#[test]
fn after_a_warning_a_write_that_one_member_cannot_hold_is_refused() {
    let mut net = cluster([100_000, 100_000, 1_000]);
    let epoch = net.state.stars[0].epoch;
    let message = Message { star: StarId(0), epoch, body: Body::MemoryLow, tail: bytes::Bytes::new() };
    net.step(0, Input::Message { from: star_core::ServerId(2), message });
    set(&mut net, 0, 1, 2_000);
    set(&mut net, 0, 2, 500);
    net.settle(5);
    assert!(!is_written(&net, 1) && is_written(&net, 2));
}

#[test]
fn a_member_without_space_for_a_stamped_write_offers_to_leave() {
    let mut net = cluster([100_000, 100_000, 1_000]);
    set(&mut net, 0, 1, 2_000);
    net.settle(250);
    let troubled = |net: &Net| net.nodes.iter().map(|node| node.disk_trouble().is_some()).collect::<Vec<_>>();
    assert_eq!((net.answer(1), troubled(&net)), (None, vec![false, false, true]));
    net.view(0, &[0, 1], 0, &[], &[]);
    net.tell_all();
    net.settle(5);
    assert!(is_written(&net, 1));
    assert_eq!(troubled(&net), [false; 3]);
}
