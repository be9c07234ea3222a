//! Servers inside the test's process, for tests that are not about time.

use star::StarCluster;
use star_core::config::Config;
use star_test_support::LONG_LEASE;

/// Starts servers that each hold all objects.
pub(crate) async fn cluster(servers: usize) -> StarCluster {
    StarCluster::start_with_lease(servers, None, LONG_LEASE).await.expect("the cluster starts")
}

/// Starts servers with so many replicas of each star.
pub(crate) async fn spread_cluster(servers: usize, replicas: usize) -> StarCluster {
    StarCluster::start_with_lease(servers, Some(replicas), LONG_LEASE).await.expect("the cluster starts")
}

/// Returns the default configuration with the long lease.
pub(crate) fn config() -> Config {
    let mut config = Config::default();
    config.control.lease_ttl_ms = LONG_LEASE.as_millis() as u64;
    config
}
