//! Predicts the remaining moves, by running the planner as if each copy ended at once.

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    ids::{ServerId, StarId},
    space::Space,
};

use super::{
    Placement, PlanConfig,
    fit::{Shortage, Spaces},
    named, plan_with,
};
use crate::view::{ClusterState, View};

/// The most plans of one prediction.
const PLANS_MAX: usize = 2_000;

/// A copy of a star that a server has yet to finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The star.
    pub star: StarId,
    /// The server that receives it.
    pub receiver: ServerId,
    /// The bytes that the receiver lacks.
    pub bytes: u64,
    /// Why it does not begin; `None` if it has begun, or will.
    pub shortage: Option<Shortage>,
}

/// Returns the moves that are in flight, those that will follow, and those that wait for space. `spaces` is by the servers' names.
pub fn forecast(
    state: &ClusterState,
    replicas: Option<usize>,
    alive: &BTreeSet<ServerId>,
    placement: &Placement,
    spaces: &BTreeMap<String, Space>,
) -> Vec<Move> {
    let wanted =
        PlanConfig { stars: state.stars.len() as u16, initial_servers: usize::MAX, replicas, follow_alive: true };
    let limited = Placement { spaces: Spaces::new(state, alive, spaces), ..placement.clone() };
    let describe = |(star, receiver): (StarId, ServerId), shortage| Move {
        star,
        receiver,
        bytes: limited.spaces.missing(star, receiver).bytes,
        shortage,
    };
    let (end, fitting) = run(state.clone(), &wanted, alive, &limited);
    let mut moves: Vec<Move> = fitting.into_iter().map(|copy| describe(copy, None)).collect();
    for (star, receiver) in run(end.clone(), &wanted, alive, placement).1 {
        let shortage = limited.spaces.shortage(&end, &end.stars[usize::from(star.0)], receiver, replicas);
        moves.extend(shortage.map(|shortage| describe((star, receiver), Some(shortage))));
    }
    moves
}

/// Plans until no member changes. Returns the last state, and the copies on the way there.
fn run(
    mut state: ClusterState,
    wanted: &PlanConfig,
    alive: &BTreeSet<ServerId>,
    placement: &Placement,
) -> (ClusterState, BTreeSet<(StarId, ServerId)>) {
    let mut copies = BTreeSet::new();
    for round in 0..PLANS_MAX {
        // The first plan comes before any copy ends, because it may cancel some.
        let next = plan_with(&state, wanted, alive, placement);
        let is_same = |(old, new): (&View, &View)| named(old).eq(named(new)) && old.leaving == new.leaving;
        if round > 0 && next.as_ref().is_none_or(|next| state.stars.iter().zip(&next.stars).all(is_same)) {
            break;
        }
        state = next.unwrap_or(state);
        for view in state.stars.iter_mut().filter(|view| view.serving().any(|id| alive.contains(&id))) {
            copies.extend(view.learners.iter().chain(&view.joining).map(|id| (view.star, *id)));
            let leaving = std::mem::take(&mut view.leaving);
            view.members.append(&mut view.learners);
            view.members.retain(|id| !leaving.contains(id));
            view.members.sort();
            view.joining.clear();
        }
    }
    (state, copies)
}
