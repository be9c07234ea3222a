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
use star_core::{ids::Seq, protocol::Effects, space::Copies, storage::MovedStar, time::Time, view::Standing};

pub(crate) use self::progress::DropProgress;
use self::progress::{ASKS_PER_GRACE, Obstacle, has_moved, verify_copy};
pub use self::{bug::DropBug, progress::CopyState};
use crate::{
    context::{Context, Facts, Io},
    journal::Attachment,
    message::Body,
    message::Message,
    node::StarNode,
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

    fn remove_some(&mut self, cx: &mut Context<'_, impl Io>) {
        let count = cx.store.drop_objects(self.star, cx.config.part_entries);
        cx.shared.drops.objects += count as u64;
        cx.shared.drops.reclaim_after = Some(cx.now);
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

impl<S: Store> StarNode<S> {
    /// Takes the next step for the stars that have moved away. Runs on every tick.
    pub(crate) fn drop_moved_stars<E: Effects<Message>>(&mut self, effects: &mut E) {
        let Some(policy) = self.config.drop_policy else { return };
        let now = self.shared.now;
        let removing = (0..self.replicas.len()).filter(|star| self.replicas[*star].moved.is_removing());
        // A join waits for its star's removal, so that goes first.
        if let Some(star) = removing.min_by_key(|star| !self.facts(&self.replicas[*star]).is_joining()) {
            let (replica, mut cx) = self.parts(star, effects);
            replica.remove_some(&mut cx);
        }
        if now < self.shared.drops.next_round {
            return;
        }
        // A member verifies one shard at a time, and begins the next when it is asked. An operator waits for that in a drain.
        let is_drained = self.is_draining();
        let is_awaited = |one: &Replica| self.awaited_confirmation(one, policy).is_some();
        let pace = if self.replicas.iter().any(is_awaited) { DRAIN_SPEEDUP } else { 1 };
        self.shared.drops.next_round = now + policy.grace / ASKS_PER_GRACE / pace;
        let own_join = self.own_join();
        for star in 0..self.replicas.len() {
            let replica = &self.replicas[star];
            let facts = self.facts(replica);
            if replica.moved.is_removing() || !has_moved(&facts) {
                continue;
            }
            let may_ask = replica.obstacle_to_asking(&facts, policy).or(own_join).is_none() && self.has_lease(now);
            let (replica, mut cx) = self.parts(star, effects);
            if may_ask || is_drained {
                replica.view.members.iter().for_each(|to| replica.send(&mut cx, *to, Body::AskCopy));
            }
            if !may_ask {
                replica.moved.restart_grace();
                continue;
            }
            if replica.moved.may_drop(&cx.facts(replica.star, &replica.view, replica.order.committed()), policy) {
                replica.void_copy(&mut cx);
                replica.verify(cx.shared);
            }
        }
        // Each star has values in nearly all files. So they are compacted once, when no further drop is to be expected.
        let Some(after) = self.shared.drops.reclaim_after else { return };
        if self.replicas.iter().any(|one| !one.view.is_settled() || one.moved.is_in_grace()) {
            self.shared.drops.reclaim_after = Some(now);
        } else if now.since(after) >= policy.grace * 3 / ASKS_PER_GRACE {
            self.shared.drops.reclaim_after = None;
            self.store.reclaim_space();
        }
    }

    /// Returns how many objects of moved stars this server has removed since it started.
    pub fn moved_objects_dropped(&self) -> u64 {
        self.shared.drops.objects
    }

    fn is_draining(&self) -> bool {
        let me = self.shared.cluster.as_deref().and_then(|cluster| cluster.server(self.config.me));
        me.is_some_and(|me| me.standing == Standing::Draining)
    }

    /// Returns the member whose confirmation the drain of this server waits for.
    fn awaited_confirmation(&self, replica: &Replica, policy: DropPolicy) -> Option<Obstacle> {
        let facts = self.facts(replica);
        let waits = self.is_draining() && !replica.moved.is_removing() && has_moved(&facts);
        waits.then(|| replica.moved.unconfirmed(&facts, policy)).flatten()
    }

    /// Returns the obstacle if joins come before drops. A join that lacks space needs the drop first.
    fn own_join(&self) -> Option<Obstacle> {
        let is_joining = |one: &Replica| self.facts(one).is_joining() && !one.copy.learner.join().has_stalled();
        (self.store.has_disk_room() && self.replicas.iter().any(is_joining)).then_some(Obstacle::OwnJoin)
    }

    /// Returns the stars that are to be dropped, each with the reason why it is still here.
    pub(crate) fn moved_stars(&self) -> Vec<MovedStar> {
        let (Some(policy), Some(cluster)) = (self.config.drop_policy, self.shared.cluster.as_deref()) else {
            return Vec::new();
        };
        let own_join = self.own_join();
        let is_drained = self.is_draining();
        let describe = |one: &Replica| {
            let facts = self.facts(one);
            let obstacle = one.obstacle_to_asking(&facts, policy).or(own_join);
            let reason = match obstacle.or_else(|| one.moved.unconfirmed(&facts, policy)) {
                _ if one.moved.is_removing() => "they are being removed".to_owned(),
                Some(Obstacle::UnknownReplicas) if is_drained => {
                    "a drained server keeps them while the cluster has no fixed number of replicas".to_owned()
                }
                Some(_) if !is_drained && cluster.is_demoted(self.config.me) => {
                    "it is demoted, and keeps them for its return".to_owned()
                }
                Some(obstacle) => obstacle.describe(cluster),
                None => format!("the grace period of {} s has not ended", policy.grace.as_secs()),
            };
            let unconfirmed = self.awaited_confirmation(one, policy).map(|obstacle| obstacle.describe(cluster));
            MovedStar { star: one.star, reason, unconfirmed }
        };
        self.replicas.iter().filter(|replica| has_moved(&self.facts(replica))).map(describe).collect()
    }

    /// Describes this server's copies to its host, which measures their sizes for the planner.
    pub(crate) fn describe_copies(&mut self) -> Copies<'_, S> {
        Copies {
            store: &self.store,
            roles: self.replicas.iter().map(|replica| replica.moved.role(&replica.view, self.config.me)).collect(),
            bytes_per_second: self.config.copy_bytes_per_second,
            is_paused: &mut self.shared.copy_pace.is_paused,
        }
    }
}
