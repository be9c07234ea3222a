//! Tests that no server leaves its stars (shards) to a dead one, whose lease a new leader of the control plane has extended.

use std::sync::Arc;

use star_core::ServerId;

use crate::single_agent::Harness;

const A: ServerId = ServerId(0);
const B: ServerId = ServerId(1);

/// Returns the agent of a, whose link to b has just broken. Since b leads the star, a would be the one to leave.
fn with_broken_link() -> Harness {
    let mut harness = Harness::new(None);
    Arc::make_mut(&mut harness.state).stars[0].leader = B;
    harness.renewing = vec!["a", "b"];
    harness.run_for(1_000);
    harness.report.cut.insert(B, harness.now);
    harness
}

#[test]
fn a_dead_server_is_removed_however_long_its_lease_lasts() {
    let mut harness = with_broken_link();
    harness.renewing = vec!["a"];
    harness.run_for(3_000);
    assert_eq!(harness.state.stars[0].leaving, []);
    harness.leased = vec!["a"];
    harness.run_for(200);
    assert_eq!(harness.state.stars[0].members, [A]);
}

#[test]
fn a_server_that_renews_its_lease_is_reported_without_a_further_delay() {
    let mut harness = with_broken_link();
    harness.run_for(1_100);
    assert_eq!(harness.state.stars[0].leaving, [A]);
}
