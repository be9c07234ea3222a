//! `star chaos --status`: the status reports what clients experience, and writes recover. Bugs in either are found.

use serde_json::Value;
use star_test_support::{Place, Run, star};

/// Runs `star chaos --status` on three servers, with a bug planted in every process.
fn run(args: &[&str], bug: Option<&str>) -> Value {
    let place = Place::new(1);
    let mut command = star(place.path(), &[&["chaos", "--json", "--servers", "3", "--status"], args].concat());
    // The logs of a run that failed stay there.
    command.env("TMPDIR", place.path()).envs(bug.map(|bug| ("STAR_PLANTED_BUG", bug)));
    let report = Run::of(&command.output().expect("the program runs")).expect(i32::from(bug.is_some())).json();
    assert_eq!(report["passed"], bug.is_none(), "{report:#}");
    report
}

fn assert_found(bug: &str, args: &[&str], kind: &str, text: &str) {
    let report = run(args, Some(bug));
    let finding = &report["findings"][0];
    assert_eq!(finding["kind"], kind, "{report:#}");
    assert!(finding["text"].as_str().is_some_and(|all| all.contains(text)), "{report:#}");
}

#[test]
fn the_status_is_true_with_full_memory() {
    assert_true_with(&["memory"]);
}

#[test]
fn writes_recover_when_large_packets_are_dropped_in_network_namespaces() {
    let report = run(&["size", "--seconds", "1", "--seed", "1"], None);
    let fault = &report["faults"][0];
    assert!(fault["target"].as_str().is_some_and(|target| target.starts_with("to follower")), "{report:#}");
    assert!(fault["packets"].as_u64() > Some(0) && fault["due_checks"].as_u64() > Some(0), "{report:#}");
    assert_eq!(report["had_to_recover"], true, "{report:#}");
}

fn assert_true_with(names: &[&str]) {
    let report = run(&[&names.join(",")], None);
    let faults = report["faults"].as_array().expect("faults");
    assert_eq!(faults.len(), names.len(), "{report:#}");
    for fault in faults {
        assert!(fault["due_checks"].as_u64() > Some(0) && fault["well_after_ms"].is_u64(), "{report:#}");
    }
}

#[test]
fn a_status_that_ignores_full_stores_is_found() {
    assert_found("status-ignores-full-stores", &["memory"], "missed_trouble", "All is well");
}

#[test]
fn the_status_mode_refuses_the_flags_of_other_modes() {
    let refused = Place::new(1).run(&["chaos", "--status", "--faults", "kill"]).expect(2);
    assert!(refused.stderr.contains("cannot be used with"), "{refused:#?}");
    for (args, text) in [(["size", "--control", "redis"], "Redis"), (["thin,memory", "--servers", "3"], "too much")] {
        let refused = Place::new(1).run(&[&["chaos", "--status"][..], &args[..]].concat()).expect(2);
        assert!(refused.stderr.contains(text), "{refused:#?}");
    }
}

mod soak {
    use super::*;

    #[test]
    fn a_status_that_ignores_gateways_is_found() {
        assert_found("status-ignores-gateways", &["gateway"], "missed_trouble", "at gateway");
    }

    #[test]
    fn a_status_that_ignores_slow_servers_is_found() {
        // Without a demotion no copy is missing, so only the latency shows the trouble.
        let args = ["slow", "--set", "replication.demote_slow_servers=false"];
        assert_found("status-ignores-slow-servers", &args, "missed_trouble", "All is well");
    }

    #[test]
    fn a_status_that_keeps_reporting_full_stores_is_found() {
        assert_found("status-keeps-full-stores", &["memory"], "not_well_after_repair", "memory");
    }

    #[test]
    fn the_status_is_true_with_a_slow_server_and_with_full_memory() {
        assert_true_with(&["slow", "memory"]);
    }

    #[test]
    fn writes_that_never_recover_are_found_in_network_namespaces() {
        assert_found("late-peers-unreported", &["size-link"], "writes_not_recovered", "a write to shard");
    }
}
