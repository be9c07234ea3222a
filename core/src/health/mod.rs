//! Judges a cluster from its servers' statuses: whether it serves, how many servers may still fail, and what an operator should do.
//!
//! [`assess`] is a pure function, so a command, a metrics endpoint and a web page can all give the same answer.

mod cluster;
mod faults;
mod outages;
mod quorum;
mod space;
#[cfg(test)]
mod tests;
mod text;
mod tolerance;

use std::{collections::BTreeMap, fmt};

use serde::Serialize;

pub use self::cluster::newest_state;
use self::{cluster::Cluster, quorum::Quorum, tolerance::Tolerance};
use crate::status::ServerStatus;

/// The result of one status request.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Probe<'a> {
    /// The server's name, or its address if the name is unknown.
    pub name: &'a str,
    /// Its response; `None` if it gave none.
    pub status: Option<&'a ServerStatus>,
    /// Whether its store file has been removed. Only a process on its machine can detect that.
    pub has_lost_store: bool,
    /// Why it runs and gave no status: it refused the key, or its certificate is not trusted.
    pub refusal: Option<&'a str>,
    /// How its address leads to another server, if it does.
    pub wrong_address: Option<&'a str>,
    /// Whether it is known to be ready, as by [`ServerStatus::readiness_with`].
    pub is_ready: bool,
    /// Whether it gave no status because it is still loading its journal. Only a process on its machine can detect that.
    pub is_loading: bool,
}

impl<'a> Probe<'a> {
    /// Creates a probe of a server whose store file is not known to be lost.
    pub fn new(name: &'a str, status: Option<&'a ServerStatus>) -> Self {
        Self {
            name,
            status,
            has_lost_store: false,
            refusal: None,
            wrong_address: None,
            is_ready: false,
            is_loading: false,
        }
    }
}

/// The state of a cluster in one word. A greater level is worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Level {
    /// There is no problem.
    Ok,
    /// Every star is served, but there is a problem.
    Degraded,
    /// At least one star is not served.
    Unavailable,
}

/// The class of a [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ProblemKind {
    /// No server responds.
    NoAnswer,
    /// The cluster has not finished its start.
    Starting,
    /// Too few voters of the embedded control plane work.
    NoMajority,
    /// No server holds a lease, for another or an unknown reason.
    NoControlPlane,
    /// Some stars have no running replica.
    Unserved,
    /// A server is down.
    Down,
    /// A server runs, but its port cannot be reached.
    Blocked,
    /// A server does not respond, but the cluster has not noticed a failure.
    Silent,
    /// A server belongs to another cluster.
    OtherCluster,
    /// A server's control-plane member has failed, is rejected, or does not vote.
    Member,
    /// A server's journal is damaged, or its disk is slow or nearly full.
    Disk,
    /// A server's store file has been removed.
    StoreFile,
    /// A server holds no lease.
    NoLease,
    /// A server cannot reach other running servers.
    Link,
    /// A server does not serve all of its stars yet.
    Joining,
    /// The control plane has one voter, although there are servers for three.
    OneVoter,
    /// A server reports trouble with the control plane, but still holds its lease.
    Warning,
    /// A server refuses the key or is not trusted, or cannot use its key folder.
    Keys,
    /// A server's name resolves to another server.
    Address,
    /// A server's memory is full, and writes have been refused.
    StoreFull,
    /// Stars have too few replicas, and no other server has space for them.
    FewReplicas,
}

impl ProblemKind {
    /// Returns the level of a cluster that has this problem.
    pub fn level(self) -> Level {
        match self {
            Self::NoAnswer | Self::Starting | Self::NoMajority | Self::NoControlPlane | Self::Unserved => {
                Level::Unavailable
            }
            _ => Level::Degraded,
        }
    }
}

/// One thing that is wrong, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Problem {
    /// Its class.
    pub kind: ProblemKind,
    /// The servers that need attention, if particular ones do.
    pub servers: Vec<String>,
    /// What is wrong.
    pub cause: String,
    /// What to do.
    pub action: String,
}

impl Problem {
    fn new(kind: ProblemKind, servers: &[&str], cause: impl Into<String>, action: impl AsRef<str>) -> Self {
        let servers = servers.iter().map(ToString::to_string).collect();
        Self { kind, servers, cause: cause.into(), action: action.as_ref().trim_end_matches('.').to_owned() }
    }

    /// Returns the sort key of its urgency. The variants of [`ProblemKind`] are in that order, except those added after a release.
    fn rank(&self) -> (ProblemKind, ProblemKind) {
        let is_late = matches!(self.kind, ProblemKind::Keys | ProblemKind::Address);
        (if is_late { ProblemKind::Blocked } else { self.kind }, self.kind)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.action)
    }
}

/// The judgement of a cluster. The write threads of a server count as one server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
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
    /// The voters of the embedded control plane, and whether each one works. Empty if no server reports voters.
    pub voters: BTreeMap<String, bool>,
    /// The servers of each zone.
    pub zones: BTreeMap<String, Vec<String>>,
    /// The servers that only vote, and hold no star.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub witnesses: Vec<String>,
}

impl Assessment {
    /// Returns whether there is a problem of this kind.
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind)
    }
}

/// Replaces the advice for an outage if names lead to the wrong servers or to none. Those servers may well run.
fn explain_outage_by_address(problems: &mut [Problem]) {
    let Some(address) = problems.iter().find(|problem| problem.kind == ProblemKind::Address).map(ToString::to_string)
    else {
        return;
    };
    let is_total = |kind| matches!(kind, ProblemKind::NoAnswer | ProblemKind::NoMajority | ProblemKind::NoControlPlane);
    if let Some(outage) = problems.first_mut().filter(|problem| is_total(problem.kind)) {
        outage.action = address;
    }
}

/// Judges a cluster. Probe every server of [`newest_state`]: one without a response counts as failed.
///
/// ```
/// use star_core::health::{Level, Probe, assess};
///
/// let health = assess(&[Probe::new("a", None)]);
/// assert_eq!(health.level, Level::Unavailable);
/// assert!(health.summary.starts_with("Unavailable: no server answers"));
/// ```
pub fn assess(probes: &[Probe<'_>]) -> Assessment {
    let cluster = Cluster::new(probes);
    let quorum = Quorum::of(&cluster);
    let mut problems = outages::find(&cluster, quorum.as_ref());
    faults::add(&cluster, quorum.as_ref(), &mut problems);
    problems.sort_by(|one, other| (one.rank(), &one.servers).cmp(&(other.rank(), &other.servers)));
    explain_outage_by_address(&mut problems);
    let level = problems.first().map_or(Level::Ok, |problem| problem.kind.level());
    let tolerance = Tolerance::of(&cluster, quorum.as_ref());
    let serves = level != Level::Unavailable;
    let zones = cluster.zones();
    let reported = quorum.iter().filter(|quorum| quorum.is_reported).flat_map(|quorum| &quorum.voters);
    Assessment {
        level,
        summary: text::summary(&cluster, quorum.as_ref(), &tolerance, problems.first()),
        servers_may_fail: if serves { tolerance.servers } else { 0 },
        zone_may_fail: (zones.len() > 1).then(|| serves && tolerance.zone_limit.is_none()),
        problems,
        voters: reported.map(|name| ((*name).to_owned(), cluster.votes(name))).collect(),
        zones,
        witnesses: cluster.witnesses().into_iter().map(str::to_owned).collect(),
    }
}
