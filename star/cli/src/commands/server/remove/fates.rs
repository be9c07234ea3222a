//! Reports what becomes of the shards that a removed server held last.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::{Value, json};
use star_control::{
    ClusterState, ControlPlane, Plane, Standing, View,
    plan::{alive, awaited, last_members},
};
use star_core::{Clock, Epoch, ServerId};

use super::{LOOK_EVERY, listed, state};

/// How long the command waits for the running servers to report their copies, and to resume the shards.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The shards that a removal has left without members, by number.
#[derive(Debug, Default)]
pub(super) struct Fates(BTreeMap<u16, Orphan>);

/// One such shard.
#[derive(Debug)]
struct Orphan {
    founded: Epoch,
    /// The servers that the minimum of copies has left with every acknowledged write.
    second_copies: BTreeSet<ServerId>,
    fate: Fate,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    /// It has resumed from a second copy.
    Intact,
    /// It was reset, and the server of a second copy had no write either.
    Empty,
    /// It has resumed from a copy that may lack acknowledged writes.
    Older,
    /// It was reset, and had no second copy.
    Lost,
    /// It waits for the servers with these names, which are down.
    Awaits(String),
    /// It has no members yet.
    Undecided,
}

impl Fates {
    /// Finds the shards from the states before and after the removal.
    pub(super) fn of(before: &ClusterState, after: &ClusterState) -> Self {
        let is_removed =
            |state: &ClusterState, id| state.server(id).is_none_or(|one| one.standing == Standing::Removed);
        let is_target = |id: ServerId| is_removed(after, id) && !is_removed(before, id);
        let has_minimum = before.min_copies > 1 && before.relies_on_journals();
        let orphan = |old: &View| {
            let mut second_copies = last_members(old, |id| has_minimum && !is_target(id));
            second_copies.retain(|id| !is_removed(after, *id));
            (old.star.0, Orphan { founded: old.founded, second_copies, fate: Fate::Undecided })
        };
        let held = |old: &View| old.holders().chain(old.last_holders.iter().copied()).any(is_target);
        let views = before.stars.iter().zip(&after.stars).filter(|(old, new)| new.is_lost() && held(old));
        Self(views.map(|(old, _)| orphan(old)).collect())
    }

    /// Waits until each shard has members again, or waits for a server that is down.
    pub(super) async fn follow(&mut self, plane: &Plane) {
        let began = Clock.now();
        while self.0.values().any(|orphan| orphan.fate == Fate::Undecided) && Clock.now().since(began) < WAIT_MAX {
            // The removal has succeeded, so a failed read only leaves the shards undecided.
            if let Ok((_, state)) = state(plane).await
                && let Ok(leases) = plane.leases().await
            {
                self.update(&state, &alive(&state, &leases));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    fn update(&mut self, state: &ClusterState, alive: &BTreeSet<ServerId>) {
        for (shard, orphan) in self.0.iter_mut().filter(|(_, orphan)| orphan.fate == Fate::Undecided) {
            let Some(view) = state.stars.get(usize::from(*shard)) else { continue };
            let down = &awaited(state, usize::from(*shard), alive) - alive;
            // The first view after a resumption has only the server that it resumed from.
            let mut earlier = view.past.iter().map(|past| &past.members);
            let source = earlier.find(|members| !members.is_empty()).unwrap_or(&view.members);
            orphan.fate = match view.founded > orphan.founded {
                _ if view.is_lost() && down.is_empty() => Fate::Undecided,
                _ if view.is_lost() => Fate::Awaits(state.names(down.iter().copied())),
                true if orphan.second_copies.is_empty() => Fate::Lost,
                true => Fate::Empty,
                false if source.iter().all(|id| orphan.second_copies.contains(id)) => Fate::Intact,
                false => Fate::Older,
            };
        }
    }

    fn shards(&self, has_fate: impl Fn(&Fate) -> bool) -> Vec<u16> {
        self.0.iter().filter(|(_, orphan)| has_fate(&orphan.fate)).map(|(shard, _)| *shard).collect()
    }

    /// Adds the lists of shards to the command's JSON object.
    pub(super) fn add_to_json(&self, line: &mut Value) {
        line["lost"] = json!(self.shards(|fate| matches!(fate, Fate::Older | Fate::Lost)));
        line["resumed"] = json!(self.shards(|fate| *fate == Fate::Intact));
        line["empty"] = json!(self.shards(|fate| *fate == Fate::Empty));
        line["waiting"] = json!(self.shards(|fate| matches!(fate, Fate::Awaits(_) | Fate::Undecided)));
    }

    /// Returns one line for each fate. `name` is the removed server's.
    pub(super) fn sentences(&self, name: &str) -> Vec<String> {
        let sentence = |fate: &Fate| {
            let outcome = match fate {
                Fate::Intact => "resume from their second copy, which has every acknowledged write".to_owned(),
                Fate::Empty => "start empty: their second copy has no object".to_owned(),
                Fate::Older => format!("resume from an older copy: writes that only server {name} had are lost"),
                Fate::Lost => format!("start empty: writes that only server {name} had are lost"),
                Fate::Awaits(names) => {
                    format!("wait for {names}, which may have their latest copy: start or remove those servers")
                }
                Fate::Undecided => "have no server yet: `star status` says what they wait for".to_owned(),
            };
            format!("shards {} {outcome}", listed(&self.shards(|other| other == fate)))
        };
        self.0.values().map(|orphan| &orphan.fate).collect::<BTreeSet<_>>().into_iter().map(sentence).collect()
    }
}

#[cfg(test)]
mod tests {
    use star_control::{
        Claim, PlanConfig,
        plan::{chronicled, ended_lives, plan, removed},
    };
    use star_core::Seq;

    use super::{
        super::tests::{D, cluster},
        *,
    };

    /// Removes server d, lets the `alive` servers plan, and returns the state and the command's report.
    fn without_d(state: &ClusterState, alive: &[u16]) -> (ClusterState, Vec<String>) {
        let alive = alive.iter().copied().map(ServerId).collect();
        let next = removed(state, D, true).expect("it may be removed").expect("that is a change");
        assert_eq!(ended_lives(state, &next, None), ["d"], "no other server ends");
        let mut fates = Fates::of(state, &next);
        let wanted = PlanConfig { stars: 4, initial_servers: 4, replicas: Some(2), follow_alive: true };
        let next = plan(&next, &wanted, &alive).unwrap_or(next);
        next.check().expect("a sound state");
        fates.update(&next, &alive);
        (next, fates.sentences("d"))
    }

    #[test]
    fn a_shard_that_only_the_removed_server_had_starts_empty_on_the_running_servers() {
        let (next, report) = without_d(&cluster(), &[0, 1]);
        assert_eq!(report, ["shards 0 start empty: writes that only server d had are lost"]);
        assert_eq!(next.stars[0].members, [ServerId(0), ServerId(1)], "although server c is down");
        assert_eq!((&next.stars[1].members, next.stars[1].founded), (&vec![ServerId(0)], Epoch(1)));
        assert_eq!(next.stars[3], cluster().stars[3], "server c may still bring its objects");
    }

    #[test]
    fn without_running_servers_a_shard_waits() {
        assert_eq!(
            without_d(&cluster(), &[]).1,
            ["shards 0 have no server yet: `star status` says what they wait for"]
        );
    }

    #[test]
    fn only_a_copy_of_the_last_other_member_is_reported_as_complete() {
        let report = |copy_at: usize, alive: &[u16]| {
            let mut before = ClusterState { min_copies: 2, ..cluster() };
            before.servers.iter_mut().for_each(|server| server.journals = true);
            let mut state = before.clone();
            before.stars[0] = View { epoch: Epoch(4), members: vec![ServerId(1), D], ..before.stars[0].clone() };
            let claim =
                Claim { founded: Epoch(1), epoch: Epoch(4), committed: Seq(7), whole: true, ..Claim::default() };
            state.servers[copy_at].doubtful = vec![claim];
            without_d(&chronicled(&before, state), alive).1.concat()
        };
        assert!(report(1, &[0, 1]).ends_with("which has every acknowledged write"));
        assert!(report(0, &[0]).starts_with("shards 0 wait for b,"));
        assert!(report(0, &[0, 1]).ends_with("are lost"));
    }
}
