//! Judges a cluster from its servers' statuses: whether it serves, how many servers may still fail, and what an operator should do.
//!
//! [`judge`] does no I/O. `star status`, the console and the metrics all show its result.

mod advice;
mod cluster;
mod faults;
mod next_step;
mod outages;
mod problem;
mod replicas;
mod slow;
#[cfg(test)]
mod tests;
mod tolerance;
mod writes;

use std::collections::BTreeMap;

use serde::Serialize;

use self::{
    cluster::Cluster,
    tolerance::{Quorum, Tolerance},
};
pub use self::{
    cluster::newest_state,
    problem::{Detail, Problem, ProblemKind},
};
use crate::status::{ClusterStatus, gateways::Gateways};

/// The state of a cluster in one word. A greater level is worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// There is no problem. There may be advice.
    Ok,
    /// Every star is served, but there is a problem.
    Degraded,
    /// At least one star is not served.
    Unavailable,
}

/// The judgement of a cluster. The write threads of a server count as one server.
#[derive(Debug, Serialize)]
pub struct Assessment {
    /// The level of the worst problem.
    pub level: Level,
    /// One sentence: all is well and what may fail, or the worst problem and what to do.
    pub summary: String,
    /// How many servers, whichever they are, may fail at once without an outage. A Redis control plane is not considered.
    pub servers_may_fail: usize,
    /// Whether any one zone may fail without an outage; `None` unless there are several zones.
    pub zone_may_fail: Option<bool>,
    /// All problems, the worst first.
    pub problems: Vec<Problem>,
    /// What an operator should know or change, although no request suffers. It does not count for `level`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<Problem>,
    /// The voters of the embedded control plane, and whether each one works. Empty if no server reports voters.
    pub voters: BTreeMap<String, bool>,
    /// The servers of each zone.
    pub zones: BTreeMap<String, Vec<String>>,
    /// The servers that only vote, and hold no star.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub witnesses: Vec<String>,
    /// For how long the oldest uncommitted write at any server has waited, in milliseconds.
    pub oldest_write_ms: u64,
    /// The S3 gateways. In an outage, a silent one is not called missing.
    #[serde(skip)]
    pub gateways: Gateways,
}

impl Assessment {
    /// Returns whether there is a problem of this kind.
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind)
    }
}

/// Judges a cluster by everything that is known of it. A server without a status counts as failed.
pub fn judge(status: &ClusterStatus) -> Assessment {
    let cluster = Cluster::new(status);
    let quorum = Quorum::of(&cluster);
    let mut problems = outages::find(&cluster, quorum.as_ref());
    let serves = problems.is_empty();
    let gateways = Gateways::of(&status.servers, serves);
    faults::detect(&cluster, quorum.as_ref(), &mut problems);
    problems.extend(replicas::below_minimum(&cluster));
    problems.extend(writes::full_stores(status));
    problems.extend(writes::at_limits(&cluster));
    problems.extend(status.storage.moves.missing_replicas());
    problems.extend(replicas::differing(&cluster));
    // Most other problems cause this one too.
    problems.extend(replicas::missing(&cluster).filter(|_| problems.is_empty()));
    problems.extend(writes::stalled(&cluster, &problems));
    let mut advice = advice::find(&cluster);
    for one in gateways.problems() {
        let list = if one.kind.level() == Level::Ok { &mut advice } else { &mut problems };
        list.push(one);
    }

    // Damage can fail any request, and its repair is the next step.
    let has_damage = cluster.answers.values().any(|own| faults::has_damage(own));
    let follows_from_damage = |kind| has_damage && matches!(kind, ProblemKind::Gateway | ProblemKind::Stalled);
    problems.sort_by_cached_key(|one| (follows_from_damage(one.kind), one.rank(), one.servers.clone()));
    next_step::improve(&cluster, &mut problems);

    let tolerance = Tolerance::of(&cluster, quorum.as_ref());
    let zones = cluster.zones();
    let reported = quorum.iter().filter(|quorum| quorum.is_reported).flat_map(|quorum| &quorum.voters);
    Assessment {
        level: problems.first().map_or(Level::Ok, |problem| problem.kind.level()),
        summary: problem::summary(&cluster, quorum.as_ref(), &tolerance, problems.first()),
        servers_may_fail: if serves { tolerance.servers } else { 0 },
        zone_may_fail: (zones.len() > 1).then(|| serves && tolerance.zone_limit.is_none()),
        problems,
        advice,
        voters: reported.map(|name| ((*name).to_owned(), cluster.votes(name))).collect(),
        zones,
        witnesses: cluster.witnesses().into_iter().map(str::to_owned).collect(),
        oldest_write_ms: cluster.answers.values().map(|own| own.oldest_write_ms()).max().unwrap_or_default(),
        gateways,
    }
}
