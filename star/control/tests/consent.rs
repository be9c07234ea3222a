//! `--lose-objects` accepts the losses that a server finds at its start, and no later ones.

use std::sync::Arc;

use star_control::{Standing, StoreFacts};
use star_core::{Epoch, ServerId};

use crate::single_agent::Harness;

/// Starts server a with the flag. Only b holds the star, and fails after `served_ms`. Returns whether the star is reset.
fn is_reset_after(served_ms: u64) -> bool {
    let mut harness = Harness::new(None);
    let state = Arc::make_mut(&mut harness.state);
    state.servers[0].standing = Standing::Draining;
    state.stars[0].members = vec![ServerId(1)];
    state.stars[0].leader = ServerId(1);
    harness.agent.know_store(StoreFacts { lose_objects: true, ..StoreFacts::default() });
    harness.run_for(served_ms);
    assert_eq!(harness.state.stars[0].members, [ServerId(1)]);

    harness.leased = vec!["a"];
    Arc::make_mut(&mut harness.state).servers[0].standing = Standing::Active;
    harness.revision = harness.revision.next();
    harness.run_for(30_000);
    harness.state.stars[0].founded != Epoch(1)
}

#[test]
fn the_flag_ends_once_all_stars_have_been_served_for_a_while() {
    assert!(is_reset_after(1_000), "a server that fails together with this one still holds a lease at first");
    assert!(!is_reset_after(10_000));
}
