//! After a full stop, servers compare their logs before any of them serves.
//!
//! A log may have lost its end without a trace. So a restarted server first publishes where its logs end ([`posted`]), and waits for
//! the others. The first one to register then leaves only the longest logs in the role of holders ([`compared`]).

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    ids::{Epoch, Seq, ServerId, StarId},
    view::{Held, LogEnd, Replayed, Returning},
};

use super::{lead_by_one_that_serves, leaderships, take_out};
use crate::view::{ClusterState, ServerRecord, View};

/// The most log ends of one kind in a document, so that it stays far below what a control plane accepts.
pub(super) const ENDS_MAX: usize = 8192;

/// Whether a star has members, and none of those that serve it is running.
fn is_stopped(view: &View, running: &BTreeSet<ServerId>) -> bool {
    !view.members.is_empty() && !view.serving().any(|id| running.contains(&id))
}

/// Whether some star is about to resume from journals. `running`: servers that were seen to renew their leases.
pub fn needs_comparison(state: &ClusterState, running: &BTreeSet<ServerId>) -> bool {
    state.stars.iter().any(|view| is_stopped(view, running))
}

/// The state in which a server has published its logs of the stars that nobody serves.
pub fn posted(
    state: &ClusterState,
    me: ServerId,
    logs: &BTreeMap<StarId, Replayed>,
    running: &BTreeSet<ServerId>,
) -> ClusterState {
    let others = state.present().filter(|server| server.id != me).filter_map(|server| server.returning.as_ref());
    let space = ENDS_MAX.saturating_sub(others.map(|returning| returning.logs.len()).sum());
    let stopped = state.stars.iter().filter(|view| is_stopped(view, running));
    let mut returning = Returning::default();
    returning.logs = stopped.filter_map(|view| Some((view.star, *logs.get(&view.star)?))).take(space).collect();
    let mut next = state.clone();
    let record = &mut next.servers[usize::from(me.0)];
    // What was compared stays so, as long as the journal is the same.
    let is_same = |known: &Returning| known.logs.iter().all(|(star, log)| logs.get(star) == Some(log));
    let has_all = |known: &Returning| returning.logs.keys().all(|star| known.logs.contains_key(star));
    if !record.returning.as_ref().is_some_and(|known| is_same(known) && has_all(known)) {
        record.returning = Some(returning);
    }
    next
}

/// The servers whose logs a restarted server still waits for.
pub fn not_posted(state: &ClusterState, me: ServerId, running: &BTreeSet<ServerId>) -> Vec<ServerId> {
    if state.server(me).and_then(|me| me.returning.as_ref()).is_some_and(|returning| returning.is_compared) {
        return Vec::new();
    }
    // A star may have stopped after a server published its other logs.
    let is_complete = |id: ServerId, post: &Returning| {
        let mut held = state.stars.iter().filter(|view| is_stopped(view, running) && view.is_member(id));
        post.logs.is_empty() || held.all(|view| post.logs.contains_key(&view.star))
    };
    let has_posted = |server: &ServerRecord| server.returning.as_ref().is_some_and(|post| is_complete(server.id, post));
    let is_missing = |server: &&ServerRecord| !has_posted(server) && !running.contains(&server.id);
    state.present().filter(is_missing).map(|server| server.id).collect()
}

/// Compares the published logs of each star that nobody serves. A holder with a shorter log must join again. One whose log ends
/// before a write that another server has committed is taken out. `alive`: servers with a lease, whose posts are out of date.
pub(super) fn compared(state: &ClusterState, running: &BTreeSet<ServerId>, alive: &BTreeSet<ServerId>) -> ClusterState {
    let mut next = state.clone();
    for (star, view) in state.stars.iter().enumerate().filter(|(_, view)| is_stopped(view, running)) {
        let floor = state.committed_floor(view);
        let log_of = |id: ServerId| match state.server(id)?.returning.as_ref()?.logs.get(&view.star)? {
            Replayed::Intact(end) if !alive.contains(&id) => Some((id, of_history(*end, view))),
            _ => None,
        };
        let (logs, cut): (Vec<_>, Vec<_>) = view.holders().filter_map(log_of).partition(|(_, end)| end.ready >= floor);
        let longest = logs.iter().map(|(_, end)| *end).max_by_key(|end| end.rank());
        let shorter: Vec<_> = logs.iter().filter(|(_, end)| Some(end.rank()) < longest.map(LogEnd::rank)).collect();
        // A shorter log may have been cut too, so it does not prove where the commits end.
        let outdone = shorter.iter().filter_map(|(id, _)| Some((*id, longest?)));
        for (id, end) in cut.iter().copied().chain(outdone) {
            let record = &mut next.servers[usize::from(id.0)];
            if record.durable {
                let mut held = Held::default();
                (held.incarnation, held.end, held.is_exact, held.floor) = (record.incarnation, Some(end), true, floor);
                record.held.insert(view.star, held);
            }
        }
        if !shorter.is_empty() {
            demote(&mut next, star, shorter.iter().map(|(id, _)| *id));
        }
        if !cut.is_empty() {
            take_out(&mut next, star, &cut.iter().map(|(id, _)| *id).collect());
        }
        if let Some(longest) = longest {
            record_missed(&mut next, view, longest.ready, alive);
        }
    }
    for returning in next.servers.iter_mut().filter_map(|server| server.returning.as_mut()) {
        returning.is_compared = true;
    }
    next
}

/// A holder that has installed no view since the star was created has an empty log, whatever it held before. A copy from another
/// server has no epoch, and counts as it is.
pub(super) fn of_history(end: LogEnd, view: &View) -> LogEnd {
    let is_earlier = (Epoch(1)..view.founded).contains(&end.epoch);
    if view.resumed.is_none() && is_earlier { LogEnd::default() } else { end }
}

/// Makes joining members of holders, in a new epoch. At least one other holder stays.
fn demote(state: &mut ClusterState, star: usize, holders: impl Iterator<Item = ServerId>) {
    let view = &mut state.stars[star];
    view.epoch = view.epoch.next();
    view.joining.extend(holders);
    view.joining.sort();
    // No holder runs, so none is on its way out, and one of them has to serve.
    view.leaving.clear();
    let led = leaderships(state);
    lead_by_one_that_serves(state, star, &led);
}

/// Records for each absent server from where a star resumes without it.
fn record_missed(state: &mut ClusterState, view: &View, ready: Seq, alive: &BTreeSet<ServerId>) {
    if state.servers.iter().map(|server| server.missed.len()).sum::<usize>() >= ENDS_MAX {
        return;
    }
    let has_log = |post: &Returning| post.logs.contains_key(&view.star);
    let is_absent =
        |server: &&ServerRecord| !server.returning.as_ref().is_some_and(has_log) && !alive.contains(&server.id);
    for id in state.present().filter(is_absent).map(|server| server.id).collect::<Vec<_>>() {
        state.servers[usize::from(id.0)].missed.entry(view.star).or_insert((view.epoch.next(), ready));
    }
}

/// The stars of which a late server has committed writes that the others lacked when they resumed.
pub fn diverged(state: &ClusterState, record: &ServerRecord, logs: &BTreeMap<StarId, Replayed>) -> Vec<StarId> {
    let has_more = |(star, (epoch, ready)): (&StarId, &(_, Seq))| {
        let (view, log) = (state.stars.get(usize::from(star.0))?, logs.get(star)?.reached());
        ((view.history()..*epoch).contains(&log.epoch) && log.committed > *ready).then_some(*star)
    };
    record.missed.iter().filter_map(has_more).collect()
}
