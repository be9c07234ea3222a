//! Tests what an agent plans while the cluster waits for a server's settings.

use std::{sync::Arc, time::Duration};

use star_control::settings::{SettingsDocument, Values};
use star_core::ServerId;

use crate::single_agent::Harness;

/// Reports the file of a server, and lets the agent plan with the result.
fn report(harness: &mut Harness, document: &mut SettingsDocument, name: &str, replicas: usize) {
    document.reconcile(&harness.state, name, &Values::new(Some(replicas), Duration::ZERO));
    for _ in 0..10 {
        harness.agent.set_settings(document.for_agent(harness.revision, &harness.state));
        harness.run_for(100);
    }
}

#[test]
fn no_member_leaves_before_all_servers_have_reported() {
    let mut harness = Harness::new(None);
    let mut document = SettingsDocument::default();
    report(&mut harness, &mut document, "a", 1);
    assert_eq!(harness.state.stars[0].serving().count(), 2);
    report(&mut harness, &mut document, "b", 1);
    assert_eq!(harness.state.stars[0].serving().count(), 1);
}

#[test]
fn learners_are_left_to_a_running_server_that_has_not_reported() {
    let mut harness = Harness::new(None);
    Arc::make_mut(&mut harness.state).stars[0].members = vec![ServerId(0)];
    let mut document = SettingsDocument::default();
    report(&mut harness, &mut document, "a", 2);
    assert_eq!(harness.state.stars[0].learners, []);
    report(&mut harness, &mut document, "b", 1);
    assert_eq!(harness.state.stars[0].learners, [ServerId(1)]);
}
