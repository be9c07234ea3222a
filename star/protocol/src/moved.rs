//! Drops the objects of a star (shard) that has moved to other servers, once each of its members has confirmed a verified copy.
//!
//! The journal first records that the copy is void, so that no restart trusts a part of it. The objects are then removed in small
//! steps. `DESIGN/decisions/0049-a-moved-star-is-dropped-after-proof.md` has the safety argument.
//!
//! [`DropProgress`] decides. The replica carries out its decisions.

mod progress;

use std::time::Duration;

use star_types::{
    ids::ServerId,
    storage::MovedStar,
    store::{Store, prelude::*},
    time::Time,
    view::Standing,
};

pub use self::progress::CopyState;
use self::progress::{ASKS_PER_GRACE, has_moved};
pub(crate) use self::progress::{DropProgress, Obstacle, verify_copy};
use crate::{
    context::{Context, Facts, Io, Shared},
    message::Body,
    replica::Replica,
};

/// How much more often a draining server asks the members, until they have confirmed their copies.
const DRAIN_SPEEDUP: u32 = 10;

/// When a server drops its copy of a star that has moved away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DropPolicy {
    /// On how many machines the star must be served. With `None`, only a copy that has moved within its machine is dropped.
    pub replicas: Option<usize>,
    /// How long all members must have confirmed their copies.
    pub grace: Duration,
}

impl DropPolicy {
    /// Returns the default for a cluster with this number of replicas.
    pub fn new(replicas: Option<usize>) -> Self {
        Self { replicas, grace: Duration::from_secs(10) }
    }
}

/// What a server has dropped of all stars.
#[derive(Debug, Default)]
pub(crate) struct Drops {
    objects: u64,
    /// When the members are asked again.
    next_round: Time,
    /// Unless their space is reclaimed: when the last of them was removed, or a star last moved since.
    reclaim_after: Option<Time>,
}

impl Drops {
    /// Returns the number of removed objects.
    pub(crate) fn objects(&self) -> u64 {
        self.objects
    }

    /// Takes the next step for the stars that have moved away.
    pub(crate) fn on_tick(&mut self, replicas: &mut [Replica], cx: &mut Context<'_, impl Io>) {
        let Some(policy) = cx.config.drop_policy else { return };
        let now = cx.now;
        let removing = replicas.iter_mut().filter(|replica| replica.moved.is_removing());
        // A join waits for its star's removal, so that goes first.
        if let Some(replica) = removing.min_by_key(|replica| !cx.facts_of(replica).is_joining()) {
            cx.touch(replica).remove_some(cx, self);
        }
        if now < self.next_round {
            return;
        }
        // A member verifies one shard at a time, and begins the next when it is asked. An operator waits for that in a drain.
        let is_drained = is_draining(cx.shared, cx.me());
        let is_awaited = |one: &Replica| awaited_confirmation(one, &cx.facts_of(one), policy).is_some();
        let pace = if replicas.iter().any(is_awaited) { DRAIN_SPEEDUP } else { 1 };
        self.next_round = now + policy.grace / ASKS_PER_GRACE / pace;
        let own_join = own_join(&*cx.store, replicas, |replica| cx.facts_of(replica));
        for replica in &mut *replicas {
            let facts = cx.facts_of(replica);
            if replica.moved.is_removing() || !has_moved(&facts) {
                continue;
            }
            let may_ask =
                replica.obstacle_to_asking(&facts, policy).or(own_join).is_none() && now < cx.shared.lease_until;
            cx.touch(replica);
            if may_ask || is_drained {
                replica.view.members.iter().for_each(|to| replica.view.send(cx, *to, Body::AskCopy));
            }
            if !may_ask {
                replica.moved.restart_grace();
                continue;
            }
            if replica.moved.may_drop(&cx.facts(&replica.view, &replica.order), policy) {
                replica.void_copy(cx);
                replica.verify(cx.shared);
            }
        }
        // Each star has values in nearly all files. So they are compacted once, when no further drop is to be expected.
        let Some(after) = self.reclaim_after else { return };
        if replicas.iter().any(|one| !one.view.is_settled() || one.moved.is_in_grace()) {
            self.reclaim_after = Some(now);
        } else if now.since(after) >= policy.grace * 3 / ASKS_PER_GRACE {
            self.reclaim_after = None;
            cx.store.reclaim_space();
        }
    }

    /// Counts objects that were just removed.
    pub(crate) fn record_removal(&mut self, now: Time, count: usize) {
        self.objects += count as u64;
        self.reclaim_after = Some(now);
    }
}

fn is_draining(shared: &Shared, me: ServerId) -> bool {
    let me = shared.cluster.as_deref().and_then(|cluster| cluster.server(me));
    me.is_some_and(|me| me.standing == Standing::Draining)
}

/// Returns the member whose confirmation the drain of this server waits for.
fn awaited_confirmation(replica: &Replica, facts: &Facts<'_, impl Store>, policy: DropPolicy) -> Option<Obstacle> {
    let waits = is_draining(facts.shared, facts.config.me) && !replica.moved.is_removing() && has_moved(facts);
    waits.then(|| replica.moved.unconfirmed(facts, policy)).flatten()
}

/// Returns the obstacle if joins come before drops. A join that lacks space needs the drop first.
fn own_join<'a, S: Store + 'a>(
    store: &S,
    replicas: &'a [Replica],
    facts: impl Fn(&'a Replica) -> Facts<'a, S>,
) -> Option<Obstacle> {
    let is_joining = |one| facts(one).is_joining() && !one.learner.join().has_stalled();
    (store.has_disk_room() && replicas.iter().any(is_joining)).then_some(Obstacle::OwnJoin)
}

/// Returns the stars that are to be dropped, each with the reason why it is still here.
pub(crate) fn moved_stars<'a, S: Store + 'a>(
    store: &S,
    replicas: &'a [Replica],
    facts: impl Fn(&'a Replica) -> Facts<'a, S>,
) -> Vec<MovedStar> {
    let own_join = own_join(store, replicas, &facts);
    let describe = |one: &'a Replica| {
        let facts = facts(one);
        let (policy, cluster) =
            facts.config.drop_policy.zip(facts.shared.cluster.as_deref()).filter(|_| has_moved(&facts))?;
        let is_drained = is_draining(facts.shared, facts.config.me);
        let obstacle = one.obstacle_to_asking(&facts, policy).or(own_join);
        let reason = match obstacle.or_else(|| one.moved.unconfirmed(&facts, policy)) {
            _ if one.moved.is_removing() => "they are being removed".to_owned(),
            Some(Obstacle::UnknownReplicas) if is_drained => {
                "a drained server keeps them while the cluster has no fixed number of replicas".to_owned()
            }
            Some(_) if !is_drained && cluster.is_demoted(facts.config.me) => {
                "it is demoted, and keeps them for its return".to_owned()
            }
            Some(obstacle) => obstacle.describe(cluster),
            None => format!("the grace period of {} s has not ended", policy.grace.as_secs()),
        };
        let unconfirmed = awaited_confirmation(one, &facts, policy).map(|obstacle| obstacle.describe(cluster));
        Some(MovedStar { star: one.star, reason, unconfirmed })
    };
    replicas.iter().filter_map(describe).collect()
}

/// A bug in dropping a moved star that can be planted, to prove that the checks find it.
///
/// It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropBug {
    /// A copy is dropped although some member has not confirmed its own.
    UnconfirmedMemberIgnored,
    /// A member confirms a copy with damaged values.
    DamageIgnored,
    /// A copy is dropped although the star has fewer members than it should.
    MissingReplicaIgnored,
    /// The objects are removed, but the server and its journal keep their place in the order.
    OrderKept,
    /// A server that joins again copies objects while it still removes those of the star.
    CatchUpDuringDrop,
}

impl DropBug {
    /// All of them.
    pub const ALL: [Self; 5] = [
        Self::UnconfirmedMemberIgnored,
        Self::DamageIgnored,
        Self::MissingReplicaIgnored,
        Self::OrderKept,
        Self::CatchUpDuringDrop,
    ];
}
