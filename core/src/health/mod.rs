//! Judges a cluster from its servers' statuses: whether it serves, how many servers may still fail, and what an operator should do.
//!
//! [`assess`] is a pure function, so a command, a metrics endpoint and a web page can all give the same answer.

mod advice;
mod cluster;
mod copies;
mod faults;
mod outages;
mod problem;
mod quorum;
mod slow;
#[cfg(test)]
mod tests;
mod text;
mod tolerance;
mod upgrade;

use std::collections::BTreeMap;

use serde::Serialize;

use self::{cluster::Cluster, quorum::Quorum, tolerance::Tolerance};
pub use self::{
    cluster::newest_state,
    problem::{Problem, ProblemKind},
};
pub use self::{problem::Detail, text::list};
use crate::{network::Cause, status::ServerStatus};

/// The result of one status request.
#[derive(Clone, Copy, Debug)]
pub struct Probe<'a> {
    /// The server's name, or its address if the name is unknown.
    pub name: &'a str,
    /// Its response; `None` if it gave none.
    pub status: Option<&'a ServerStatus>,
    /// Whether its store file has been removed. Only a process on its machine can detect that.
    pub has_lost_store: bool,
    /// Why it runs and gave no status, for example because it refused the key.
    pub refusal: Option<&'a str>,
    /// The kind of that refusal.
    pub cause: Cause,
    /// How its address leads to another server, if it does.
    pub wrong_address: Option<&'a str>,
    /// Whether it is known to be ready, as by [`ServerStatus::readiness_with`].
    pub is_ready: bool,
    /// Whether it gave no status because it is still loading its journal. Only a process on its machine can detect that.
    pub is_loading: bool,
    /// Whether the request has timed out. Unlike a refused connection, that does not show that the process has ended.
    pub has_timed_out: bool,
}

impl<'a> Probe<'a> {
    /// Creates a probe of a server whose store file is not known to be lost.
    pub fn new(name: &'a str, status: Option<&'a ServerStatus>) -> Self {
        Self {
            name,
            status,
            has_lost_store: false,
            refusal: None,
            cause: Cause::Other,
            wrong_address: None,
            is_ready: false,
            is_loading: false,
            has_timed_out: false,
        }
    }
}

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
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
}

impl Assessment {
    /// Returns whether there is a problem of this kind.
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind)
    }

    /// Adds a problem that [`assess`] cannot see, in its place by urgency, or adds advice. It must not be an outage.
    pub fn add(&mut self, problem: Problem) {
        debug_assert_ne!(problem.kind.level(), Level::Unavailable);
        if problem.kind.level() == Level::Ok {
            return self.advice.push(problem);
        }
        let place = self.problems.partition_point(|known| known.rank() <= problem.rank());
        if place == 0 {
            self.level = Level::Degraded;
            self.summary = format!("Degraded: {problem}.");
        }
        self.problems.insert(place, problem);
    }

    /// Replaces the advice for each problem for which `advise` returns one, also in the summary.
    pub fn replace_advice(&mut self, mut advise: impl FnMut(&Problem) -> Option<String>) {
        for (number, problem) in self.problems.iter_mut().enumerate() {
            let Some(action) = advise(problem) else { continue };
            if let Some(start) = self.summary.rfind(&problem.action).filter(|_| number == 0) {
                self.summary.replace_range(start..start + problem.action.len(), &action);
            }
            problem.action = action;
        }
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
    faults::detect(&cluster, quorum.as_ref(), &mut problems);
    problems.extend(copies::below_minimum(&cluster));
    problems.sort_by(|one, other| (one.rank(), &one.servers).cmp(&(other.rank(), &other.servers)));
    explain_outage_by_address(&mut problems);
    upgrade::explain_outage(&mut problems);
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
        advice: advice::find(&cluster),
        voters: reported.map(|name| ((*name).to_owned(), cluster.votes(name))).collect(),
        zones,
        witnesses: cluster.witnesses().into_iter().map(str::to_owned).collect(),
    }
}
