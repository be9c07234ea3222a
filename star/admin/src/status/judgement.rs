//! The one judgement that `star status`, the console and the metrics show.

use star_core::health::Assessment;

use super::{ClusterStatus, security, storage::Storage};

/// Judges a cluster by everything that is known of it.
pub fn judge(cluster: &ClusterStatus, storage: &Storage) -> Assessment {
    let mut health = cluster.assess();
    storage.improve_advice(&mut health);
    for problem in security::expiring_certificates(&cluster.servers).chain(storage.gateways.problems()) {
        health.add(problem);
    }
    health
}
