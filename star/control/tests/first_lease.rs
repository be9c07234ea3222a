//! Tests that a server which restarts from its journal (write-ahead log) is not removed from its stars (shards) before it has had time to
//! get its first lease. Random simulations rarely reach this case.

use std::{collections::BTreeSet, sync::Arc};

use star_control::{agent::Bug, plan::register_restarted};
use star_core::ServerId;

use crate::single_agent::{Harness, record};

/// Returns whether b is still a member `millis` after it has registered. It never acquires a lease.
fn is_member_after(millis: u64, bug: Option<Bug>) -> bool {
    let mut harness = Harness::new(bug);
    harness.run_for(500);
    let (restarted, _) = register_restarted(&harness.state, &record(1, "b", 2), &BTreeSet::new()).expect("b is known");
    harness.revision = harness.revision.next();
    harness.state = Arc::new(restarted);
    harness.leased = vec!["a"];
    harness.run_for(millis);
    harness.state.stars[0].is_member(ServerId(1))
}

#[test]
fn a_restarted_server_stays_a_member_until_its_first_lease_is_due() {
    assert!(!is_member_after(400, Some(Bug::NewcomerTakenOut)), "this scenario exposes the planted bug");
    assert!(is_member_after(400, None));
    assert!(!is_member_after(1_000, None), "by then it has a lease, or has stopped");
}
