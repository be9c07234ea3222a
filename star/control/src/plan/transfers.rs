//! Bounds the moves that run at once, for each receiver and each source. Copies that restore a star's replicas count, but never wait.

use std::collections::BTreeSet;

use star_core::ids::ServerId;

use super::{Goal, fit::MoveBug};
use crate::view::{ClusterState, View};

/// How many stars a server receives at once. They share its rate limit, so the second only fills the pauses between the steps of a move.
pub(super) const INCOMING_MAX: usize = 2;

/// How many copies a server sends at once. The serving members of a star share each of its copies equally.
pub(super) const OUTGOING_MAX: usize = 4;

/// The units of one copy. Most numbers of members divide it.
const SHARES: usize = 60;

fn receivers(view: &View) -> impl Iterator<Item = &ServerId> {
    view.learners.iter().chain(&view.joining)
}

/// Counts the stars that a server is receiving. One without a running holder sends nothing.
pub(super) fn incoming(state: &ClusterState, id: ServerId, alive: &BTreeSet<ServerId>) -> usize {
    let views = state.stars.iter().filter(|view| receivers(view).any(|receiver| *receiver == id));
    views.filter(|view| view.holders().any(|holder| alive.contains(&holder))).count()
}

/// Returns whether `receiver` and the members of a star can take part in another move now. An empty star needs no bandwidth.
pub(super) fn may_begin(
    state: &ClusterState,
    view: &View,
    receiver: ServerId,
    goal: &Goal<'_>,
    alive: &BTreeSet<ServerId>,
) -> bool {
    let share = |view: &View| SHARES / view.serving().count().max(1);
    let outgoing = |source: ServerId| -> usize {
        state.stars.iter().filter(|view| view.serves(source)).map(|view| receivers(view).count() * share(view)).sum()
    };
    goal.placement.spaces.has_bug(MoveBug::ReceiverUnbounded)
        || goal.placement.spaces.is_empty_star(view.star)
        || incoming(state, receiver, alive) < INCOMING_MAX
            && view.serving().all(|source| outgoing(source) + share(view) <= OUTGOING_MAX * SHARES)
}
