//! How servers come into views: as learners, then as joining members, then as serving ones. Every step is an epoch of its own.

use std::collections::BTreeSet;

use star_core::ids::{Epoch, ServerId, StarId};

use super::{
    Goal, ask_to_leave, chronicled, leave::stops, machines, moves::may_begin, named, reach::reaches_all_that_stay,
};
use crate::view::ClusterState;

/// Whether a server may get new replicas. It gets none while a star waits for its disk, because the mount would hide them.
pub(super) fn takes_replicas(state: &ClusterState, id: ServerId) -> bool {
    state.is_active(id) && state.server(id).is_some_and(|server| !server.lacks_journal())
}

/// Makes learners of living servers, where a star has fewer members than it should. Where that is only because members
/// are to be drained, few stars at a time: they have their copies meanwhile. One server of a machine is enough. Learners come from
/// the zones with the fewest members. An absent server that is still expected counts as a member, and is preferred when it returns.
pub(super) fn add_learners(state: &mut ClusterState, goal: &Goal<'_>, alive: &BTreeSet<ServerId>) {
    let Goal { replicas, zones, threads, placement } = goal;
    let able: Vec<ServerId> = alive.iter().copied().filter(|id| state.is_active(*id)).collect();
    for star in 0..state.stars.len() {
        let view = &state.stars[star];
        let awaited = goal.awaited(state, view, alive);
        let wanted = machines(state, able.iter().chain(&awaited).copied()).min(replicas.unwrap_or(usize::MAX)).max(1);
        let stays = |id: &ServerId| !view.leaving.contains(id);
        let has =
            machines(state, named(view).filter(|id| stays(id) && !stops(state, *id)).chain(awaited.iter().copied()));
        let active: Vec<ServerId> = named(view).filter(|id| stays(id) && state.is_active(*id)).chain(awaited).collect();
        // There is nothing to learn where nobody lives who has the objects.
        if machines(state, active.iter().copied()) >= wanted || !view.holders().any(|id| alive.contains(&id)) {
            continue;
        }
        let lacking = wanted.saturating_sub(has);
        let loads = placement.loads(state);
        let former = placement.former_members(state, view, *replicas);
        let present: BTreeSet<ServerId> = named(view).collect();
        let is_alone = |id: ServerId| !active.iter().any(|other| state.share_machine(*other, id));
        let fits =
            |id: &ServerId| takes_replicas(state, *id) && is_alone(*id) && reaches_all_that_stay(state, view, *id);
        let mut candidates: Vec<ServerId> = alive.difference(&present).copied().filter(fits).collect();
        candidates.retain(|id| view.learners.iter().all(|learner| state.reach(*learner, *id)));
        candidates.retain(|id| goal.has_space(state, view, *id));
        let mut learners: Vec<ServerId> = Vec::new();
        while learners.len() < lacking.max(1) {
            let planned = [active.as_slice(), &learners].concat();
            let rank = |id: &ServerId| {
                let is_misplaced = threads.is_misplaced(view.star, *id);
                (zones.count(&planned, *id), !former.contains(id), is_misplaced, loads.of_taker(*id), *id)
            };
            let Some(learner) = candidates.iter().copied().min_by_key(rank) else { break };
            // The star waits for the best server. With another one, it would move again.
            let is_busy = lacking == 0 && !may_begin(state, view, learner, goal, alive);
            if is_busy || placement.spaces.unmeasured.contains(&learner) {
                break;
            }
            learners.push(learner);
            candidates.retain(|id| state.reach(learner, *id) && !state.share_machine(learner, *id));
        }
        if !learners.is_empty() {
            let view = &mut state.stars[star];
            view.epoch = view.epoch.next();
            view.learners.extend(learners);
            view.learners.sort();
        }
    }
}

/// Returns the state in which the stalled joins of `me` start again; `None` if nothing changes. `stalled` names their epochs.
///
/// A learner gets a new epoch, in which every member starts its part again. A joining member blocks writes, so it leaves, and returns as
/// a learner. Both keep their data. A star with a failed member stays as it is, because the planner changes its view anyway, or must wait.
pub(crate) fn restarted_joins(
    state: &ClusterState,
    me: ServerId,
    stalled: &[(StarId, Epoch)],
    alive: &BTreeSet<ServerId>,
) -> Option<ClusterState> {
    let mut next = None;
    for (star, epoch) in stalled {
        let star = usize::from(star.0);
        let Some(view) = state.stars.get(star).filter(|view| view.epoch == *epoch) else { continue };
        if view.serving().next().is_none() || !view.members.iter().all(|id| alive.contains(id)) {
            continue;
        }
        if view.learners.contains(&me) {
            next.get_or_insert_with(|| state.clone()).stars[star].epoch = epoch.next();
        } else if view.joining.contains(&me) && !view.leaving.contains(&me) {
            ask_to_leave(next.get_or_insert_with(|| state.clone()), star, &BTreeSet::from([me]));
        }
    }
    next.map(|next| chronicled(state, next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        plan::{PlanConfig, advanced, plan, tests::cluster},
        view::View,
    };

    fn view(star: u16, members: &[u16], leader: u16) -> View {
        View {
            star: StarId(star),
            epoch: Epoch(5),
            founded: Epoch(1),
            members: members.iter().copied().map(ServerId).collect(),
            leader: ServerId(leader),
            ..View::default()
        }
    }

    fn state(stars: Vec<View>) -> ClusterState {
        ClusterState { stars, ..cluster(5, 1) }
    }

    fn wanted() -> PlanConfig {
        PlanConfig { stars: 1, initial_servers: usize::MAX, replicas: None, follow_alive: true }
    }

    fn alive(count: u16) -> BTreeSet<ServerId> {
        (0..count).map(ServerId).collect()
    }

    #[test]
    fn a_server_that_is_alive_and_missing_comes_in_by_three_steps() {
        let start = state(vec![view(0, &[0, 1], 0)]);
        let learning = plan(&start, &wanted(), &alive(3)).expect("a plan");
        assert_eq!(learning.stars[0].learners, vec![ServerId(2)]);
        assert_eq!(learning.stars[0].epoch, Epoch(6));
        assert_eq!(plan(&learning, &wanted(), &alive(3)), None, "then it is the learner's turn");
        let ready = [(StarId(0), Epoch(6))];
        let joining = advanced(&learning, ServerId(2), &ready, &alive(5)).expect("a step");
        assert_eq!(joining.stars[0].members, vec![ServerId(0), ServerId(1), ServerId(2)]);
        assert_eq!((&joining.stars[0].joining, &joining.stars[0].learners), (&vec![ServerId(2)], &vec![]));
        assert_eq!(
            advanced(&joining, ServerId(2), &ready, &alive(5)),
            None,
            "what is said of an older epoch counts no more"
        );
        let serving = advanced(&joining, ServerId(2), &[(StarId(0), Epoch(7))], &alive(5)).expect("a step");
        assert_eq!(serving.stars[0].serving().count(), 3);
        assert_eq!(serving.stars[0].epoch, Epoch(8));
        assert_eq!(advanced(&serving, ServerId(2), &[(StarId(0), Epoch(8))], &alive(5)), None);
    }

    #[test]
    fn a_stalled_join_starts_again_only_in_its_epoch_and_while_all_members_run() {
        let me = ServerId(2);
        let learns = View { learners: vec![me], ..view(0, &[0, 1], 0) };
        let joins = View { joining: vec![me], ..view(1, &[0, 1, 2], 0) };
        let start = state(vec![learns.clone(), joins.clone(), view(2, &[0, 1, 2], 0)]);
        let stalled = |epoch| [0, 1, 2].map(|star| (StarId(star), Epoch(epoch)));
        let next = restarted_joins(&start, me, &stalled(5), &alive(3)).expect("a change");
        let without_past = |star: usize| View { past: Vec::new(), ..next.stars[star].clone() };
        assert_eq!(without_past(0), View { epoch: Epoch(6), ..learns });
        assert_eq!(without_past(1), View { epoch: Epoch(6), leaving: vec![me], ..joins });
        assert_eq!(next.stars[2], start.stars[2], "it serves there");
        assert_eq!(restarted_joins(&start, me, &stalled(4), &alive(3)), None);
        assert_eq!(restarted_joins(&start, me, &stalled(5), &BTreeSet::from([ServerId(0), me])), None);
    }

    #[test]
    fn nobody_else_can_be_advanced() {
        let start = state(vec![View { learners: vec![ServerId(2)], ..view(0, &[0, 1], 0) }]);
        for other in [0, 1, 3] {
            assert_eq!(advanced(&start, ServerId(other), &[(StarId(0), Epoch(5))], &alive(5)), None);
        }
    }

    #[test]
    fn no_more_learners_than_the_wanted_replicas() {
        let wanted = PlanConfig { replicas: Some(3), ..wanted() };
        let start = state(vec![view(0, &[0, 1], 0), view(1, &[2, 3], 2)]);
        let next = plan(&start, &wanted, &alive(5)).expect("a plan");
        // The server that is in no view yet comes first.
        assert_eq!(next.stars[0].learners, vec![ServerId(4)]);
        assert_eq!(next.stars[1].learners.len(), 1);
    }
}
