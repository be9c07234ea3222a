//! Drops the objects of a star (shard) that has moved to other servers, once each of its members has confirmed a verified copy.
//!
//! The journal first records that the copy is void, so that no restart trusts a part of it. The objects are then removed in small
//! steps. `DESIGN/decisions/0049-a-moved-star-is-dropped-after-proof.md` has the safety argument.
//!
//! [`DropProgress`] decides. This file passes facts to it, and carries out its decisions.

mod bug;
mod progress;

use std::time::Duration;

use star_core::store::{Store, prelude::*};
use star_core::{
    ids::{Seq, ServerId},
    storage::MovedStar,
    time::Time,
    view::Standing,
};

pub(crate) use self::progress::DropProgress;
use self::progress::{ASKS_PER_GRACE, Obstacle, has_moved, verify_copy};
pub use self::{bug::DropBug, progress::CopyState};
use crate::{
    context::{Context, Facts, Io, Shared},
    journal::Attachment,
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

impl Replica {
    /// Starts to collect confirmations again, because the view has changed.
    pub(crate) fn restart_drop(&mut self, cx: &mut Context<'_, impl Io>) {
        self.moved.on_view(&cx.facts(self.star, &self.view, self.order.committed()));
        if !self.serves(cx.me()) {
            cx.store.forget_verification(self.star);
        }
    }

    /// Returns the state of this member's copy, for a server that wants to drop its own.
    pub(crate) fn copy_state(&self, cx: &mut Context<'_, impl Io>) -> CopyState {
        let relies_on_journal = cx.shared.cluster.as_ref().is_some_and(|cluster| cluster.relies_on_journals());
        let is_imported = !relies_on_journal || cx.store.journal_usage().is_none_or(|journal| journal.counts);
        let is_complete =
            self.serves(cx.me()) && cx.lease_valid() && self.installed && self.order.committed() >= self.base;
        let is_on_disk =
            self.disk.attachment == Attachment::Attached && self.has_synced(cx.config, self.base) && is_imported;
        if is_complete && is_on_disk { verify_copy(cx.store, cx.config, self.star) } else { CopyState::Unsynced }
    }

    /// Returns why the members are not asked for their copies.
    fn obstacle_to_asking<S>(&self, facts: &Facts<'_, S>, policy: DropPolicy) -> Option<Obstacle> {
        let is_in_recovery =
            self.is_in_doubt() || self.disk.attachment != Attachment::Attached || self.disk.log_repair.is_some();
        if is_in_recovery { Some(Obstacle::Recovery) } else { self.moved.obstacle(facts, policy) }
    }

    /// Gives up the copy's place in the order, in the journal and in the store's progress record.
    fn void_copy(&mut self, cx: &mut Context<'_, impl Io>) {
        if !cx.config.has_bug(DropBug::OrderKept) {
            self.journal_reset(cx);
            self.leave(cx);
            self.clear_progress_record(cx);
            self.forget_order(cx);
            self.reset(cx);
        }
        self.moved.begin_removal();
    }

    fn remove_some(&mut self, cx: &mut Context<'_, impl Io>, drops: &mut Drops) {
        let count = cx.store.drop_objects(self.star, cx.config.part_entries);
        drops.objects += count as u64;
        drops.reclaim_after = Some(cx.now);
        if count >= cx.config.part_entries {
            return;
        }
        self.moved.end_removal();
        if cx.config.is_durable && self.disk.attachment == Attachment::Attached {
            if self.order.committed() == Seq(0) {
                // A snapshot may have been taken meanwhile. A replay must not keep the objects that it has.
                self.journal_reset(cx);
            }
            cx.store.request_snapshot(self.star);
        }
    }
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
                replica.view.members.iter().for_each(|to| replica.send(cx, *to, Body::AskCopy));
            }
            if !may_ask {
                replica.moved.restart_grace();
                continue;
            }
            if replica.moved.may_drop(&cx.facts(replica.star, &replica.view, replica.order.committed()), policy) {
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
    let is_joining = |one| facts(one).is_joining() && !one.copy.learner.join().has_stalled();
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
