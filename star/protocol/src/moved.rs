//! Drops the objects of a star (shard) that has moved to other servers, once each of its members has confirmed a verified copy.
//!
//! The journal first records that the copy is void, so that no restart trusts a part of it. The objects are then removed in small
//! steps. `DESIGN/decisions/0049-a-moved-star-is-dropped-after-proof.md` has the safety argument.

mod bug;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use star_core::{
    ClusterState,
    ids::{Seq, ServerId},
    protocol::Effects,
    storage::MovedStar,
    store::{Store, first_keys},
    time::Time,
    view::ServerRecord,
};

pub use self::bug::DropBug;
use crate::{
    cold_keys::has_cold_keys,
    config::NodeConfig,
    context::Context,
    extension::{Extension, LEVEL},
    journal::Attachment,
    message::Message,
    node::StarNode,
    replica::Replica,
};

/// The members are asked this many times in a grace period. A confirmation counts for three of those intervals.
const ASKS_PER_GRACE: u32 = 10;

/// With this many damaged values, a member confirms no star at all.
const DAMAGED_KEYS_MAX: usize = 1024;

/// When a server drops its copy of a star that has moved away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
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

/// A member's reply to a server that wants to drop its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CopyState {
    /// It has every committed write on disk, and has read back all values.
    Verified,
    Verifying,
    Damaged,
    /// Its copy may be incomplete, or not on disk.
    Unsynced,
}

/// The progress of dropping one star.
#[derive(Debug, Default)]
pub(crate) struct Moved {
    /// The latest reply of each member in this epoch.
    replies: BTreeMap<ServerId, (CopyState, Time)>,
    /// Since when all members have confirmed their copies.
    confirmed_since: Option<Time>,
    /// Whether the copy is void, and some of its objects remain.
    is_removing: bool,
    /// Whether all its objects come from a catch-up that has not made this server a member.
    pub(crate) is_partial: bool,
}

/// What a server has dropped of all stars.
#[derive(Debug, Default)]
pub(crate) struct Drops {
    objects: u64,
    next_ask: Time,
    /// Unless their space is reclaimed: when the last of them was removed, or a star last moved since.
    reclaim_after: Option<Time>,
}

impl Moved {
    pub(crate) fn record_reply(&mut self, now: Time, from: ServerId, state: CopyState) {
        self.replies.insert(from, (state, now));
    }
}

/// Why a copy is kept for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    /// A recovery may still need it.
    Recovery,
    FewReplicas,
    /// No number of replicas is known to be enough.
    UnknownReplicas,
    ViewChange,
    /// The server is joining other stars, and may get this one back next.
    OwnJoin,
    /// This member cannot confirm, or its disk is less durable.
    Unfit(ServerId),
    Unconfirmed(ServerId, Option<CopyState>),
}

impl Obstacle {
    fn describe(self, cluster: &ClusterState) -> String {
        let name = |id: ServerId| cluster.names(std::iter::once(id));
        match self {
            Self::Recovery => "a recovery may need this copy".to_owned(),
            Self::FewReplicas => "the other servers have fewer replicas than configured".to_owned(),
            Self::UnknownReplicas => {
                "the cluster has not adopted its number of replicas yet, or keeps one on every server".to_owned()
            }
            Self::ViewChange => "members are still joining or leaving".to_owned(),
            Self::OwnJoin => "this server is joining other stars first".to_owned(),
            Self::Unfit(id) => format!("{} runs an older release, or keeps no journal on a disk", name(id)),
            Self::Unconfirmed(id, Some(CopyState::Verifying)) => format!("{} is verifying its copy", name(id)),
            Self::Unconfirmed(id, Some(CopyState::Damaged)) => format!("{} has damaged values", name(id)),
            Self::Unconfirmed(id, _) => format!("{} has not confirmed its copy", name(id)),
        }
    }
}

impl Replica {
    /// Starts to collect confirmations again, because the view has changed.
    pub(crate) fn restart_drop<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let is_new = self.view.learners.contains(&cx.me()) && (self.moved.is_removing || !self.has_objects(cx.store));
        let is_partial = is_new || (self.moved.is_partial && !self.view.is_member(cx.me()));
        self.moved = Moved { is_removing: self.moved.is_removing, is_partial, ..Moved::default() };
        if !self.serves(cx.me()) {
            cx.store.forget_verification(self.star);
        }
    }

    /// Returns whether a catch-up must wait, because it would lose the objects that it copies.
    pub(crate) fn awaits_drop(&self, config: &NodeConfig) -> bool {
        self.moved.is_removing && !config.has_bug(DropBug::CatchUpDuringDrop)
    }

    pub(crate) fn on_ask_copy<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, from: ServerId) {
        let state = self.copy_state(cx);
        self.send_extension(cx, from, &Extension::Copy(state));
    }

    fn copy_state<S: Store, E: Effects<Message>>(&self, cx: &mut Context<'_, S, E>) -> CopyState {
        let relies_on_journal = cx.shared.cluster.as_ref().is_some_and(|cluster| cluster.relies_on_journals());
        let is_imported = !relies_on_journal || cx.store.journal_usage().is_none_or(|journal| journal.counts);
        let is_complete = self.serves(cx.me()) && cx.lease_valid() && self.installed && self.committed >= self.base;
        let is_on_disk =
            self.disk.attachment == Attachment::Attached && self.has_synced(cx.config, self.base) && is_imported;
        if !is_complete || !is_on_disk {
            return CopyState::Unsynced;
        }
        let is_verified = cx.store.verify_star(self.star, cx.config.copy_bytes_per_second);
        let damaged = cx.store.damaged_keys(None, DAMAGED_KEYS_MAX);
        let is_damaged =
            damaged.len() == DAMAGED_KEYS_MAX || damaged.iter().any(|key| key.star(cx.config.stars) == self.star);
        if is_damaged && !cx.config.has_bug(DropBug::DamageIgnored) {
            CopyState::Damaged
        } else if is_verified {
            CopyState::Verified
        } else {
            CopyState::Verifying
        }
    }

    /// Returns whether this server has objects of a star whose view does not name it.
    fn has_moved(&self, me: ServerId, store: &impl Store) -> bool {
        let is_named = self.view.is_member(me) || self.view.learners.contains(&me);
        self.view.exists() && !is_named && self.has_objects(store)
    }

    fn has_objects(&self, store: &impl Store) -> bool {
        has_cold_keys(store, self.star) || !first_keys(store, self.star, 1).is_empty()
    }

    /// Returns why the members are not even asked.
    fn obstacle_in_view(&self, config: &NodeConfig, cluster: &ClusterState, policy: DropPolicy) -> Option<Obstacle> {
        let view = &self.view;
        let Some(me) = cluster.server(config.me) else { return Some(Obstacle::Recovery) };
        let is_offered = me.claims.iter().chain(&me.doubtful).any(|claim| claim.star == self.star);
        let is_needed =
            is_offered || me.held.contains_key(&self.star) || !view.last_holders.is_empty() || self.is_in_doubt();
        if is_needed
            || view.members.is_empty()
            || self.disk.attachment != Attachment::Attached
            || self.disk.log_repair.is_some()
        {
            return Some(Obstacle::Recovery);
        }
        // A partial copy never counted as a replica, so it waits only for the proofs of the members.
        if !view.is_settled() && !self.moved.is_partial {
            return Some(Obstacle::ViewChange);
        }
        let members = || view.members.iter().filter_map(|id| cluster.server(*id));
        let machines: BTreeSet<&str> = members().map(ServerRecord::machine_name).collect();
        let is_replicated =
            machines.contains(me.machine_name()) || policy.replicas.is_some_and(|wanted| machines.len() >= wanted);
        if !is_replicated && !self.moved.is_partial && !config.has_bug(DropBug::MissingReplicaIgnored) {
            return Some(if policy.replicas.is_some() { Obstacle::FewReplicas } else { Obstacle::UnknownReplicas });
        }
        members()
            .find(|member| member.level < LEVEL || (me.durable && !member.durable))
            .map(|member| Obstacle::Unfit(member.id))
    }

    /// Returns a member without a recent confirmation.
    fn unconfirmed(&self, now: Time, config: &NodeConfig, policy: DropPolicy) -> Option<Obstacle> {
        let reply_of = |id: &ServerId| {
            let recent =
                self.moved.replies.get(id).filter(|(_, at)| now.since(*at) <= policy.grace * 3 / ASKS_PER_GRACE);
            (*id, recent.map(|(state, _)| *state))
        };
        let mut replies = self.view.members.iter().map(reply_of);
        if config.has_bug(DropBug::UnconfirmedMemberIgnored)
            && replies.clone().any(|(_, state)| state == Some(CopyState::Verified))
        {
            return None;
        }
        replies
            .find(|(_, state)| *state != Some(CopyState::Verified))
            .map(|(id, state)| Obstacle::Unconfirmed(id, state))
    }

    /// Asks the members for their copies, and returns whether all have confirmed them for the grace period.
    fn collect_confirmations<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        policy: DropPolicy,
    ) -> bool {
        self.view.members.iter().for_each(|member| self.send_extension(cx, *member, &Extension::AskCopy));
        if self.unconfirmed(cx.now, cx.config, policy).is_some() {
            self.moved.confirmed_since = None;
            return false;
        }
        cx.now.since(*self.moved.confirmed_since.get_or_insert(cx.now)) >= policy.grace
    }

    /// Gives up the copy's place in the order, in the journal and in the store's progress record.
    fn void_copy<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if !cx.config.has_bug(DropBug::OrderKept) {
            self.journal_reset(cx);
            self.leave(cx);
            self.clear_progress_record(cx);
            self.forget_order(cx);
            self.reset(cx);
        }
        self.moved = Moved { is_removing: true, is_partial: self.moved.is_partial, ..Moved::default() };
    }

    fn remove_some<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let count = cx.store.drop_objects(self.star, cx.config.part_entries);
        cx.shared.drops.objects += count as u64;
        cx.shared.drops.reclaim_after = Some(cx.now);
        if count >= cx.config.part_entries {
            return;
        }
        self.moved.is_removing = false;
        if cx.config.is_durable && self.disk.attachment == Attachment::Attached {
            if self.committed == Seq(0) {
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
        let removing = (0..self.replicas.len()).filter(|star| self.replicas[*star].moved.is_removing);
        // A join waits for its star's removal, so that goes first.
        if let Some(star) = removing.min_by_key(|star| !self.replicas[*star].is_joining(self.config.me)) {
            let (replica, mut cx) = self.parts(star, effects);
            replica.remove_some(&mut cx);
        }
        if self.shared.now < self.shared.drops.next_ask {
            return;
        }
        self.shared.drops.next_ask = self.shared.now + policy.grace / ASKS_PER_GRACE;
        let own_join = self.own_join();
        for star in 0..self.replicas.len() {
            let replica = &self.replicas[star];
            if replica.moved.is_removing || !replica.has_moved(self.config.me, &self.store) {
                continue;
            }
            let may_ask =
                self.obstacle_to_asking(replica, policy).or(own_join).is_none() && self.has_lease(self.shared.now);
            let (replica, mut cx) = self.parts(star, effects);
            if !may_ask {
                replica.moved.confirmed_since = None;
            } else if replica.collect_confirmations(&mut cx, policy) {
                replica.void_copy(&mut cx);
                replica.verify(cx.shared);
            }
        }
        self.reclaim_after_moves(policy);
    }

    /// Each star has values in nearly all files. So they are compacted once, when no further drop is to be expected.
    fn reclaim_after_moves(&mut self, policy: DropPolicy) {
        let Some(after) = self.shared.drops.reclaim_after else { return };
        if self.replicas.iter().any(|replica| !replica.view.is_settled() || replica.moved.confirmed_since.is_some()) {
            self.shared.drops.reclaim_after = Some(self.shared.now);
        } else if self.shared.now.since(after) >= policy.grace * 3 / ASKS_PER_GRACE {
            self.shared.drops.reclaim_after = None;
            self.store.reclaim_space();
        }
    }

    /// Returns how many objects of moved stars this server has removed since it started.
    pub fn moved_objects_dropped(&self) -> u64 {
        self.shared.drops.objects
    }

    fn obstacle_to_asking(&self, replica: &Replica, policy: DropPolicy) -> Option<Obstacle> {
        let Some(cluster) = self.shared.cluster.as_deref() else { return Some(Obstacle::Recovery) };
        replica.obstacle_in_view(&self.config, cluster, policy)
    }

    fn own_join(&self) -> Option<Obstacle> {
        let is_joining = |replica: &Replica| replica.is_joining(self.config.me) && !replica.copy.join.has_stalled;
        // A join that lacks space needs the drop first.
        (self.store.has_disk_room() && self.replicas.iter().any(is_joining)).then_some(Obstacle::OwnJoin)
    }

    /// Returns the stars that are to be dropped, each with the reason why it is still here.
    pub(crate) fn moved_stars(&self) -> Vec<MovedStar> {
        let (Some(policy), Some(cluster)) = (self.config.drop_policy, self.shared.cluster.as_deref()) else {
            return Vec::new();
        };
        let own_join = self.own_join();
        let describe = |replica: &Replica| {
            let obstacle = self
                .obstacle_to_asking(replica, policy)
                .or(own_join)
                .or_else(|| replica.unconfirmed(self.shared.now, &self.config, policy));
            let reason = match obstacle {
                _ if replica.moved.is_removing => "they are being removed".to_owned(),
                Some(obstacle) => obstacle.describe(cluster),
                None => format!("the grace period of {} s has not ended", policy.grace.as_secs()),
            };
            MovedStar::new(replica.star, reason)
        };
        self.replicas.iter().filter(|replica| replica.has_moved(self.config.me, &self.store)).map(describe).collect()
    }
}
