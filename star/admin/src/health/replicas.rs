//! Compares the shards' replicas with the number that the cluster is to keep, and reports those that differ from each other.

use star_control::{Standing, settings::Setting};
use star_core::StarId;

use super::{Problem, ProblemKind, cluster::Cluster, text::plural};
use crate::{format, status::storage::star_list};

/// Returns the cluster's setting, which is 0 for all servers. `None` while the servers may plan with different numbers.
fn configured(cluster: &Cluster<'_>) -> Option<usize> {
    let settings = cluster.status.storage.settings.as_ref().filter(|settings| settings.is_adopted)?;
    Some(*settings.values.get(Setting::Replicas.key())? as usize)
}

/// Returns the problem of stars that lack a replica although a server could hold it, as between two copies.
pub(super) fn missing(cluster: &Cluster<'_>) -> Option<Problem> {
    let (state, configured) = cluster.state.zip(configured(cluster))?;
    let usable = state.data_servers().filter(|one| one.machine.is_empty() && state.is_active(one.id)).count();
    let wanted = if configured == 0 { usable } else { configured.min(usable) };
    let lacking = state.stars.iter().filter(|view| view.members.len() < wanted);
    let stars: Vec<StarId> = lacking.map(|view| view.star).collect();
    let cause = format!("{} {} fewer than {wanted} replicas", star_list(&stars), plural(stars.len(), "has", "have"));
    let action = "wait for the copies, and if this lasts, check the servers' logs";
    (!stars.is_empty()).then(|| Problem::new(ProblemKind::FewReplicas, &[], cause, action))
}

/// Returns advice if the operator has left the cluster fewer servers than replicas.
pub(super) fn few_servers(cluster: &Cluster<'_>) -> Option<Problem> {
    let (state, configured) = cluster.state.zip(configured(cluster))?;
    let count = state.data_servers().filter(|one| one.machine.is_empty() && one.standing != Standing::Draining).count();
    let servers = format::counted(count as u64, "server");
    let cause = format!("cluster.replicas is {configured}, but only {servers} can hold a copy");
    let action = "add a server, or lower it with `star server settings --replicas N`";
    (count < configured).then(|| Problem::new(ProblemKind::FewServers, &[], cause, action))
}

/// Returns the problem of shards whose last comparison has found differences.
pub(super) fn differing(cluster: &Cluster<'_>) -> Option<Problem> {
    let scrubs = cluster.answers.values().flat_map(|own| &own.stars).filter_map(|star| star.scrub.as_ref());
    let counts: Vec<u64> = scrubs.map(|scrub| scrub.differences).filter(|count| *count > 0).collect();
    let objects = format::objects(counts.iter().copied().reduce(u64::saturating_add)?);
    let cause = format!("the replicas of {} differ in {objects}", format::counted(counts.len() as u64, "shard"));
    let action = "run `star scrub`, which repairs them or names the keys";
    Some(Problem::new(ProblemKind::ReplicasDiffer, &[], cause, action))
}
