//! Compares the servers' write-ahead logs after all replicas of a star (shard) have stopped, before any of them serves again.
//!
//! A log may have been truncated without a trace. So a restarted server first publishes where its logs end ([`publish_logs`]), and waits
//! for the others. The first server to register then keeps only those with the longest logs as holders ([`keep_longest_logs`]).

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    ids::{Epoch, Seq, ServerId, StarId},
    view::{Held, LogEnd, Replayed, Returning},
};

use crate::{
    plan::{ensure_leader, take_out},
    view::{ClusterState, ServerRecord, View},
};

/// The maximum number of log ends of one kind in the cluster document. It keeps the document far below the control plane's size limit.
pub(super) const LOG_ENDS_MAX: usize = 8192;

/// Returns whether a star has members, but none of its serving members is running.
fn is_unserved(view: &View, running: &BTreeSet<ServerId>) -> bool {
    !view.members.is_empty() && !view.serving().any(|id| running.contains(&id))
}

/// Returns whether some star is about to resume from journals. `running`: servers that were seen to renew their leases.
pub fn needs_comparison(state: &ClusterState, running: &BTreeSet<ServerId>) -> bool {
    state.stars.iter().any(|view| is_unserved(view, running))
}

/// Returns the state in which server `me` has published its logs of the unserved stars.
pub fn publish_logs(
    state: &ClusterState,
    me: ServerId,
    logs: &BTreeMap<StarId, Replayed>,
    running: &BTreeSet<ServerId>,
) -> ClusterState {
    let others = state.present().filter(|server| server.id != me).filter_map(|server| server.returning.as_ref());
    let slots = LOG_ENDS_MAX.saturating_sub(others.map(|returning| returning.logs.len()).sum());
    let unserved = state.stars.iter().filter(|view| is_unserved(view, running));
    let returning = Returning {
        logs: unserved.filter_map(|view| Some((view.star, *logs.get(&view.star)?))).take(slots).collect(),
        ..Returning::default()
    };
    let mut next = state.clone();
    let record = &mut next.servers[usize::from(me.0)];
    // Logs that were compared stay marked as compared, as long as the journal is unchanged.
    let is_same = |known: &Returning| known.logs.iter().all(|(star, log)| logs.get(star) == Some(log));
    let has_all = |known: &Returning| returning.logs.keys().all(|star| known.logs.contains_key(star));
    if !record.returning.as_ref().is_some_and(|known| is_same(known) && has_all(known)) {
        record.returning = Some(returning);
    }
    next
}

/// Returns the servers whose logs the restarted server `me` still waits for.
pub fn servers_yet_to_publish(state: &ClusterState, me: ServerId, running: &BTreeSet<ServerId>) -> Vec<ServerId> {
    if state.server(me).and_then(|me| me.returning.as_ref()).is_some_and(|returning| returning.is_compared) {
        return Vec::new();
    }
    // A star may have stopped after a server published its other logs.
    let is_complete = |id: ServerId, published: &Returning| {
        let mut held = state.stars.iter().filter(|view| is_unserved(view, running) && view.is_member(id));
        published.logs.is_empty() || held.all(|view| published.logs.contains_key(&view.star))
    };
    let has_published =
        |server: &ServerRecord| server.returning.as_ref().is_some_and(|published| is_complete(server.id, published));
    let is_missing = |server: &&ServerRecord| !has_published(server) && !running.contains(&server.id);
    state.data_servers().filter(is_missing).map(|server| server.id).collect()
}

/// Compares the published logs of each unserved star. A holder with a shorter log must join again. A holder whose log ends before a
/// write that another server has committed is removed from the view.
///
/// `alive`: servers with a lease. Their published logs are out of date.
pub(super) fn keep_longest_logs(
    state: &ClusterState,
    running: &BTreeSet<ServerId>,
    alive: &BTreeSet<ServerId>,
) -> ClusterState {
    let mut next = state.clone();
    for (star, view) in state.stars.iter().enumerate().filter(|(_, view)| is_unserved(view, running)) {
        let floor = state.committed_floor(view);
        let log_of = |id: ServerId| match state.server(id)?.returning.as_ref()?.logs.get(&view.star)? {
            Replayed::Intact(end) if !alive.contains(&id) => Some((id, in_current_history(*end, view))),
            _ => None,
        };
        let (logs, truncated): (Vec<_>, Vec<_>) =
            view.holders().filter_map(log_of).partition(|(_, end)| end.ready >= floor);
        let longest = logs.iter().map(|(_, end)| *end).max_by_key(|end| end.rank());
        let shorter: Vec<_> = logs.iter().filter(|(_, end)| Some(end.rank()) < longest.map(LogEnd::rank)).collect();
        // A shorter log may have been truncated too, so it does not prove where the committed writes end.
        let superseded = shorter.iter().filter_map(|(id, _)| Some((*id, longest?)));
        for (id, end) in truncated.iter().copied().chain(superseded) {
            let record = &mut next.servers[usize::from(id.0)];
            if record.durable {
                let held = Held { incarnation: record.incarnation, end: Some(end), is_exact: true, floor };
                record.held.insert(view.star, held);
            }
        }
        if !shorter.is_empty() {
            demote(&mut next, star, shorter.iter().map(|(id, _)| *id));
        }
        if !truncated.is_empty() {
            take_out(&mut next, star, &truncated.iter().map(|(id, _)| *id).collect());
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

/// Returns the end of a holder's log in the star's current history.
///
/// A holder that has installed no view since the star was created has an empty log, whatever it held before. A copy from another server
/// has no epoch, and counts unchanged.
pub(super) fn in_current_history(end: LogEnd, view: &View) -> LogEnd {
    let is_earlier = (Epoch(1)..view.founded).contains(&end.epoch);
    if view.resumed.is_none() && is_earlier { LogEnd::default() } else { end }
}

/// Demotes holders to joining members, in a new epoch. At least one other holder remains.
fn demote(state: &mut ClusterState, star: usize, holders: impl Iterator<Item = ServerId>) {
    let view = &mut state.stars[star];
    view.epoch = view.epoch.next();
    view.joining.extend(holders);
    view.joining.sort();
    // No holder is running, so none is in the process of leaving, and one of them has to serve.
    view.leaving.clear();
    ensure_leader(state, star);
}

/// Records, for each absent server, the epoch and seq at which a star resumes without it.
fn record_missed(state: &mut ClusterState, view: &View, ready: Seq, alive: &BTreeSet<ServerId>) {
    if state.servers.iter().map(|server| server.missed.len()).sum::<usize>() >= LOG_ENDS_MAX {
        return;
    }
    let has_log = |published: &Returning| published.logs.contains_key(&view.star);
    let is_absent =
        |server: &&ServerRecord| !server.returning.as_ref().is_some_and(has_log) && !alive.contains(&server.id);
    for id in state.data_servers().filter(is_absent).map(|server| server.id).collect::<Vec<_>>() {
        state.servers[usize::from(id.0)].missed.entry(view.star).or_insert((view.epoch.next(), ready));
    }
}

/// Returns the stars in which a late server has committed writes that the other servers lacked when they resumed.
pub fn diverged_stars(state: &ClusterState, record: &ServerRecord, logs: &BTreeMap<StarId, Replayed>) -> Vec<StarId> {
    let has_more = |(star, (epoch, ready)): (&StarId, &(_, Seq))| {
        let view = state.stars.get(usize::from(star.0))?;
        let log = logs.get(star)?.reached();
        ((view.history()..*epoch).contains(&log.epoch) && log.committed > *ready).then_some(*star)
    };
    record.missed.iter().filter_map(has_more).collect()
}
