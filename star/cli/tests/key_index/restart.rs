//! Tests a restarted server that has not yet read whether the cluster wants a key index.

use star_test_support::{Signal, wait_until};

use super::{filled, index, small_place};

/// With the index off, the full store would answer its first writes with `NO_SPACE`, which clients do not retry.
#[test]
fn an_existing_index_is_on_until_the_control_plane_says_otherwise() {
    let place = small_place(2);
    let mut running = filled(&place);
    place.run(&["index", "off"]).expect(0);
    running.stop_all(Signal::KILL);

    // One of two servers has no control plane.
    running.start("a", &[]);
    let is_enabled = || index(&place.addrs[0])["is_enabled"].as_bool();
    wait_until("the server has loaded its store", || is_enabled().is_some());
    assert_eq!(is_enabled(), Some(true));

    running.start("b", &[]);
    wait_until("the server follows the cluster", || is_enabled() == Some(false));
}
