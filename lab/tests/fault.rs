//! `star fault`. `star/cli/tests/faults.rs` tests what the faults do.

use serde_json::json;
use star_test_support::{Cluster, Place};

#[test]
fn the_server_refuses_unless_its_configuration_allows_faults() {
    let place = Place::new(1);
    let mut servers = Cluster::serve(&place);
    let elsewhere = Place::new(1);
    for refused in [
        place.run(&["fault", "fail-process", "--at", "a"]).expect(1),
        elsewhere.run(&["--connect", place.addrs[0].as_str(), "fault", "fail-process", "--at", "a"]).expect(1),
    ] {
        assert!(refused.stderr.contains("DISABLED") && refused.stderr.contains("[faults] allow"), "{refused:#?}");
    }
    assert_eq!(servers.process("a").try_wait().expect("a state"), None, "it runs");
}

#[test]
fn a_link_is_cut_and_mended() {
    let place = Place::new(2).with("[faults]\nallow = true");
    let _servers = Cluster::serve(&place);
    for (command, links) in [("fail-link", json!(["b"])), ("fix-link", json!([]))] {
        let answer = place.run(&["fault", command, "--at", "a", "b", "--json"]).expect(0).json();
        assert_eq!(answer["server"]["failed_links"], links);
    }
}
