//! Tests that compaction returns the space of deleted values, and takes little more space meanwhile.

use std::{
    fs,
    thread::sleep,
    time::{Duration, Instant},
};

use star_core::{StarId, store::prelude::*};
use star_test_support::time_limit;

use crate::{
    beyond_memory::server::{Server, VALUE_BYTES},
    common::{STARS, mix},
};

const KEYS: u64 = 2_000;

fn value_bytes(server: &Server) -> u64 {
    // The store may remove a file meanwhile.
    server.state.files("values-").iter().map(|file| fs::metadata(file).map_or(0, |found| found.len())).sum()
}

#[test]
fn after_a_random_half_is_deleted_the_space_returns_in_short_rounds() {
    let mut server = Server::new();
    server.fill(KEYS as usize, 1);
    // The first snapshots store all values, and the second ones leave no log that would ask for more.
    for star in (0..STARS).chain(0..STARS).map(StarId) {
        server.store.request_snapshot(star);
        server.idle_until("a snapshot", |server| server.store.has_requested_snapshot(star));
    }
    let before = value_bytes(&server);
    for number in (0..KEYS).filter(|number| mix(*number).is_multiple_of(2)) {
        server.delete(&format!("key-{number}"));
    }
    let live = (server.state.known.len() * VALUE_BYTES) as u64;

    // A round ends by asking for the snapshots that free its files.
    let begin = Instant::now();
    while server.store.wants_snapshot().is_none() {
        assert!(begin.elapsed() < time_limit(), "no round ends");
        sleep(Duration::from_micros(200));
        server.store.take_fetched();
    }
    let moved = value_bytes(&server).saturating_sub(before);
    assert!(moved < live / 4, "the first round has moved {moved} of {live} bytes");

    server.idle_until("the space is back", |server| value_bytes(server) < live * 3 / 2);
    server.stop().start().read_all();
}
