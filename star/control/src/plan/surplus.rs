//! Chooses the member that each moving star gives up, so that the loads are as even as the moves in flight allow.
//!
//! This is an optimal semi-matching of stars to members. It stays optimal when one star gives up its member, so moves may end in any order.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
};

use star_core::ids::{ServerId, StarId};

use super::{Goal, named, placement::Loads};
use crate::view::{ClusterState, View};

/// A star with a member or learner too many.
struct Choice {
    star: StarId,
    candidates: Vec<ServerId>,
    chosen: ServerId,
}

/// The cluster once each star with a surplus has given up one member.
pub(super) struct Projection<'p> {
    pub(super) loads: Loads<'p>,
    choices: Vec<Choice>,
}

/// Returns those of `servers` that share a machine with another one.
pub(super) fn neighbours(state: &ClusterState, servers: &[ServerId]) -> Vec<ServerId> {
    let has_neighbour = |id: &ServerId| servers.iter().any(|one| one != id && state.share_machine(*one, *id));
    servers.iter().copied().filter(has_neighbour).collect()
}

/// Returns the active servers of which a star can give up one: of one machine, or else of the zones with the most members.
fn candidates(state: &ClusterState, view: &View, goal: &Goal<'_>, wanted: usize) -> Vec<ServerId> {
    let staying: Vec<ServerId> = named(view).filter(|id| !view.leaving.contains(id) && state.is_active(*id)).collect();
    let is_misplaced = |id: &ServerId| goal.threads.is_misplaced(view.star, *id);
    let members = match neighbours(state, &staying) {
        neighbours if neighbours.iter().any(is_misplaced) => neighbours.into_iter().filter(is_misplaced).collect(),
        neighbours if !neighbours.is_empty() => neighbours,
        _ if staying.len() > wanted => staying,
        _ => return Vec::new(),
    };
    let largest = goal.zones.largest_count(&members);
    members.iter().copied().filter(|id| goal.zones.count(&members, *id) == largest).collect()
}

impl<'p> Projection<'p> {
    /// Gives up the member with the most stars for its size. Among equals, the leader stays.
    pub(super) fn new(state: &ClusterState, goal: &Goal<'p>, wanted: usize) -> Self {
        let mut loads = goal.placement.loads(state);
        let mut choices = Vec::new();
        for view in &state.stars {
            let candidates = candidates(state, view, goal, wanted);
            let rank = |id: &ServerId| (Reverse(loads.of_giver(*id)), *id == view.leader, Reverse(*id));
            if let Some(chosen) = candidates.iter().copied().min_by_key(rank) {
                loads.change(chosen, -1);
                choices.push(Choice { star: view.star, candidates, chosen });
            }
        }
        let mut projection = Self { loads, choices };
        let servers: Vec<ServerId> = state.servers.iter().map(|server| server.id).collect();
        while servers.iter().any(|start| projection.improve(*start)) {}
        projection
    }

    /// Returns the member that a star gives up.
    pub(super) fn leaver(&self, star: StarId) -> Option<ServerId> {
        self.choices.iter().find(|choice| choice.star == star).map(|choice| choice.chosen)
    }

    /// Looks for an alternating path: `start` keeps a star, and one with a higher load gives one up instead.
    fn improve(&mut self, start: ServerId) -> bool {
        // For each server that is reached: the choice that would pass to it.
        let mut reached = BTreeMap::from([(start, usize::MAX)]);
        let mut queue = VecDeque::from([start]);
        while let Some(server) = queue.pop_front() {
            if self.loads.of_giver(server) > self.loads.of_taker(start) {
                self.loads.change(start, 1);
                self.loads.change(server, -1);
                let mut next = server;
                while next != start {
                    next = std::mem::replace(&mut self.choices[reached[&next]].chosen, next);
                }
                return true;
            }
            for (index, choice) in self.choices.iter().enumerate().filter(|(_, choice)| choice.chosen == server) {
                let new: Vec<ServerId> =
                    choice.candidates.iter().copied().filter(|id| !reached.contains_key(id)).collect();
                reached.extend(new.iter().map(|id| (*id, index)));
                queue.extend(new);
            }
        }
        false
    }
}
