//! [`Shard`]: a subscription's state of one shard, and the choice of its server.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use star_core::{Clock, ErrorCode, StarId, Time};

use crate::{
    ClientError,
    directory::{Directory, Server},
    servers::Servers,
};

/// How long a shard stays at a server, and avoids one that has failed. So a subscription returns to the preferred one.
const CHOICE_LASTS: Duration = Duration::from_secs(30);
/// After this many failed polls, a gap is reported although some members could not be asked.
const SEARCH_FAILURES_MAX: u32 = 6;
/// After this many `NOT_SERVING`, a shard is polled alone. One shard without a server must not block the others.
const REFUSALS_MAX: u32 = 3;

/// One shard of a subscription.
#[derive(Debug)]
pub(super) struct Shard {
    pub(super) star: StarId,
    /// Whether it is in a poll, or its last response is not consumed yet.
    pub(super) is_busy: bool,
    /// Its server, and when that was chosen.
    server: Option<(Arc<Server>, Time)>,
    /// Why its last poll was not accepted. A new shard has an empty one.
    retry: Option<Retry>,
}

/// What has happened since a shard's last accepted response.
#[derive(Debug, Default)]
struct Retry {
    failures: u32,
    refusals: u32,
    failing_since: Option<Time>,
    /// The names of the servers that have a gap at the cursor.
    lacking: Vec<String>,
}

impl Retry {
    /// Returns whether other members are still asked for the changes of a gap.
    fn is_searching(&self) -> bool {
        !self.lacking.is_empty() && self.failures < SEARCH_FAILURES_MAX
    }
}

/// When each server has last failed a poll.
#[derive(Debug, Default)]
pub(super) struct FailedServers(BTreeMap<String, Time>);

impl FailedServers {
    pub(super) fn record(&mut self, server: &Server, now: Time) {
        self.0.retain(|_, at| now.since(*at) < CHOICE_LASTS);
        self.0.insert(server.name.clone(), now);
    }

    /// Returns a rank that is lowest for a healthy server, and then for the one whose failure is oldest.
    fn rank(&self, server: &Server, now: Time) -> (Option<Time>, bool) {
        let failed_at = self.0.get(&server.name).copied().filter(|at| now.since(*at) < CHOICE_LASTS);
        (failed_at, server.health.is_silent())
    }
}

impl Shard {
    pub(super) fn new(star: StarId) -> Self {
        Self { star, is_busy: false, server: None, retry: Some(Retry::default()) }
    }

    pub(super) fn server(&self) -> Option<&Arc<Server>> {
        self.server.as_ref().map(|(server, _)| server)
    }

    /// Returns whether its last response was accepted. Only then does its next poll wait for changes.
    pub(super) fn is_settled(&self) -> bool {
        self.retry.is_none()
    }

    pub(super) fn failures(&self) -> u32 {
        self.retry.as_ref().map_or(0, |retry| retry.failures)
    }

    /// Returns whether its next responses may confirm a gap soon.
    pub(super) fn may_report_gap(&self) -> bool {
        !self.is_settled() && self.failures() <= SEARCH_FAILURES_MAX
    }

    /// Returns whether two shards can share a poll.
    pub(super) fn goes_with(&self, other: &Self) -> bool {
        let is_alone = |shard: &Self| shard.retry.as_ref().is_some_and(|retry| retry.refusals >= REFUSALS_MAX);
        self.server().map(Arc::as_ptr) == other.server().map(Arc::as_ptr)
            && self.is_settled() == other.is_settled()
            && !is_alone(self)
            && !is_alone(other)
    }

    /// Records an accepted response, which the caller has yet to consume.
    pub(super) fn record_response(&mut self, now: Time) {
        self.is_busy = true;
        self.retry = None;
        self.server.take_if(|(_, chosen_at)| now.since(*chosen_at) >= CHOICE_LASTS);
    }

    /// Records that a server lacks changes. Returns whether another member is to be asked for them.
    pub(super) fn record_gap(&mut self, server: &Server, directory: &Directory) -> bool {
        let retry = self.retry.get_or_insert_default();
        retry.failing_since = None;
        retry.lacking.push(server.name.clone());
        self.server = None;
        retry.is_searching() && directory.members(self.star).any(|member| !retry.lacking.contains(&member.name))
    }

    /// Records a failed poll. Returns since when no server has responded, unless one with a gap is left to return to.
    pub(super) fn record_failure(&mut self, error: &ClientError, now: Time) -> Option<Time> {
        self.server = None;
        let retry = self.retry.get_or_insert_default();
        let was_searching = retry.is_searching();
        retry.failures = retry.failures.saturating_add(1);
        retry.refusals = retry.refusals.saturating_add(error.has_code(ErrorCode::NotServing).into());
        (!was_searching).then(|| *retry.failing_since.get_or_insert(now))
    }

    /// Records that the caller has received an error.
    pub(super) fn restart_timeout(&mut self) {
        if let Some(retry) = &mut self.retry {
            retry.failing_since = None;
        }
    }

    /// Returns the equally good servers for its next poll: at least one.
    fn candidates<'a>(&self, directory: &'a Directory, failed: &FailedServers, now: Time) -> Vec<&'a Arc<Server>> {
        let lacking = self.retry.as_ref().filter(|retry| retry.is_searching()).map_or_default(|retry| &*retry.lacking);
        let mut servers: Vec<_> = directory.members(self.star).filter(|one| !lacking.contains(&one.name)).collect();
        if servers.is_empty() {
            servers.extend(directory.members(self.star));
        }
        if servers.is_empty() {
            servers.extend(directory.all());
        }
        let ranked: Vec<_> = servers.into_iter().map(|server| (failed.rank(server, now), server)).collect();
        let best = ranked.iter().map(|(rank, _)| *rank).min();
        ranked.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, server)| server).collect()
    }
}

/// Gives each idle shard a server, as few different ones as a greedy cover finds. Among equals, one of this machine comes first, and
/// otherwise the one at the index `first`.
pub(super) fn choose_servers(shards: &mut [Shard], servers: &Servers, failed: &FailedServers, first: usize) {
    let needs_server = |shard: &Shard| !shard.is_busy && shard.server.is_none();
    if !shards.iter().any(needs_server) {
        return;
    }
    let now = Clock.now();
    let directory = servers.directory();
    directory.look_after_silent();
    let all = directory.all();
    let local = servers.of_this_machine(None).and_then(|(local, _)| all.iter().position(|one| one.name == local.name));
    let (before, from) = all.split_at(local.unwrap_or(first % all.len()));
    let mut open: Vec<_> = shards
        .iter_mut()
        .filter(|shard| needs_server(shard))
        .map(|shard| (shard.candidates(&directory, failed, now), shard))
        .collect();
    let includes = |candidates: &[&Arc<Server>], server| candidates.iter().any(|one| Arc::ptr_eq(one, server));
    while !open.is_empty() {
        let share = |server| open.iter().filter(|(candidates, _)| includes(candidates, server)).count();
        // `max_by_key` takes the last of equals.
        let best = from.iter().chain(before).rev().max_by_key(|server| share(server)).expect("at least one server");
        for (_, shard) in open.extract_if(.., |(candidates, _)| includes(candidates, best)) {
            shard.server = Some((Arc::clone(best), now));
        }
    }
}
