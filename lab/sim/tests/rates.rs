//! Tests the claims of the figures that `sim_rates` prints. They are here, and not beside their code, so that it runs optimized.

use star_core::ServerId;
use star_sim::rates::{latency_by_servers, reads_by_servers, reads_by_writes, writes_by_servers};

/// Two delays at the leader whatever the number of servers, where a chain takes two for each.
#[test]
fn a_write_takes_two_delays_and_the_clients_two() {
    let figure = latency_by_servers();
    for servers in ["3", "5", "7"] {
        assert!(figure.get(servers, "Star").is_some_and(|delays| delays <= 4.01), "{figure}");
    }
    assert!(figure.get("7", "CRAQ").is_some_and(|delays| delays > 10.0), "{figure}");
}

#[test]
fn reads_grow_with_the_servers_and_do_not_stop_at_dirty_keys() {
    let figure = reads_by_servers();
    let get = |servers: &str, column| figure.get(servers, column).expect("a number");
    assert!(get("7", "Star") > 2.2 * get("3", "Star"), "{figure}");
    assert!(get("7", "chain replication") < 1.1 * get("3", "chain replication"), "{figure}");
    let figure = reads_by_writes();
    let get = |writers: &str, column| figure.get(writers, column).expect("a number");
    assert!(get("4", "Star") > 1.5 * get("4", "CRAQ"), "{figure}");
}

mod soak {
    use super::*;

    /// Values go around a slow link once it is known. By the other routes, which do not, every write waits for it.
    #[test]
    fn the_route_auto_goes_around_a_slow_link() {
        let figure = writes_by_servers(Some((ServerId(0), ServerId(1))));
        let get = |servers: &str, column| figure.get(servers, column).expect("a number");
        for (servers, times) in [("3", 3.0), ("5", 4.0), ("7", 4.0)] {
            assert!(get(servers, "Star, auto") > times * get(servers, "Star, fanout"), "{figure}");
            assert!(get(servers, "Star, auto") > times * get(servers, "Star, chain"), "{figure}");
        }
    }

    /// Star's writes grow with the links, by both routes; CRAQ's do not.
    #[test]
    fn writes_grow_with_the_links() {
        let figure = writes_by_servers(None);
        let get = |servers: &str, column| figure.get(servers, column).expect("a number");
        assert!(get("5", "Star, fanout") > 3.0 * get("5", "CRAQ, 8 chains"), "{figure}");
        assert!(get("7", "Star, fanout") > 2.0 * get("3", "Star, fanout"), "{figure}");
        // Each write's chain goes along a ring of its own, and so over all links too.
        assert!(get("5", "Star, chain") > 2.0 * get("5", "CRAQ, 8 chains"), "{figure}");
        assert!(get("7", "Star, chain") > 1.5 * get("3", "Star, chain"), "{figure}");
        // Looking for slow links costs nothing that shows.
        assert!(get("5", "Star, auto") > 0.99 * get("5", "Star, fanout"), "{figure}");
        assert!(get("7", "CRAQ, 8 chains") < 1.5 * get("3", "CRAQ, 8 chains"), "{figure}");
    }
}
