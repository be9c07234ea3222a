//! Determines the voters of the embedded control plane.

use std::collections::BTreeSet;

use star_core::view::Standing;

use super::cluster::Cluster;

/// The voters of the embedded control plane.
pub(super) struct Quorum<'a> {
    /// Their names; never empty.
    pub(super) voters: BTreeSet<&'a str>,
    /// False if no server reports its voters, so that `voters` is an estimate.
    pub(super) is_reported: bool,
}

impl<'a> Quorum<'a> {
    /// Returns `None` if the control plane is not embedded, or nothing is known about it.
    pub(super) fn of(cluster: &Cluster<'a>) -> Option<Self> {
        let planes = || cluster.answers.keys().filter_map(|name| Some((*name, cluster.plane(name)?)));
        if !planes().any(|(_, plane)| plane.backend == "embedded") {
            return None;
        }
        // A failed or rejected member has stopped following the log.
        let current = || planes().filter(|(_, plane)| matches!(plane.role.as_str(), "member" | "client"));
        let best = current().filter(|(_, plane)| !plane.voters.is_empty()).max_by_key(|(name, plane)| {
            let agreeing = current().filter(|(_, other)| other.voters == plane.voters).count();
            (cluster.has_lease(name), plane.leader.as_deref() == Some(*name), agreeing)
        });
        let voters = match best {
            Some((_, plane)) => plane.voters.iter().map(String::as_str).collect(),
            None => estimate(cluster),
        };
        (!voters.is_empty()).then_some(Self { voters, is_reported: best.is_some() })
    }

    pub(super) fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }
}

/// Estimates the 1, 3 or 5 voters from the servers' roles, for when no working member has a log.
///
/// A server that does not respond counts as a voter if it can be one, so the estimate never promises too much.
fn estimate<'a>(cluster: &Cluster<'a>) -> BTreeSet<&'a str> {
    let has_member = |name: &&str| cluster.role(name).is_some_and(|role| role != "client");
    let mut voters: BTreeSet<&str> =
        cluster.answers.keys().copied().filter(has_member).map(|name| cluster.machine(name)).collect();
    let records = cluster.state.into_iter().flat_map(|state| &state.servers);
    let removed = records.filter(|record| record.standing == Standing::Removed).map(|record| record.name.as_str());
    let unknown: Vec<&str> =
        cluster.silent().into_iter().chain(removed).filter(|name| cluster.machine(name) == *name).collect();
    let size = [5, 3, 1].into_iter().find(|size| *size <= voters.len() + unknown.len()).unwrap_or_default();
    let missing = size.saturating_sub(voters.len());
    voters.extend(unknown.into_iter().take(missing));
    voters
}
