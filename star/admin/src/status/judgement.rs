//! The one judgement that `star status`, the console and the metrics show.

use star_core::health::{Assessment, ProblemKind};

use super::{ClusterStatus, security, storage::Storage};

/// Judges a cluster by everything that is known of it.
pub fn judge(cluster: &ClusterStatus, storage: &Storage) -> Assessment {
    let mut health = cluster.assess();
    storage.improve_advice(&mut health);
    let mut journals = cluster.servers.iter().filter_map(|line| line.own.as_ref()?.journal);
    let has_damage = journals.any(|journal| journal.damaged_values + journal.damaged_files > 0);
    for problem in security::expiring_certificates(&cluster.servers).chain(storage.gateways.problems()) {
        // Damage can fail requests at every gateway, and its repair is the next step.
        if has_damage && problem.kind == ProblemKind::Gateway && health.has(ProblemKind::Disk) {
            health.problems.push(problem);
        } else {
            health.add(problem);
        }
    }
    health
}
