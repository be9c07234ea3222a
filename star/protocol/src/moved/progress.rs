//! Decides when the copy of a moved star (shard) may be dropped.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use star_types::{
    ClusterState, View,
    ids::{ServerId, StarId},
    space::CopyRole,
    store::{Store, first_keys},
    time::Time,
    view::ServerRecord,
};

use super::{DropBug, DropPolicy};
use crate::{cold_keys::has_cold_keys, config::NodeConfig, context::Facts};

/// The members are asked this many times in a grace period. A confirmation counts for three of those intervals.
pub(super) const ASKS_PER_GRACE: u32 = 10;

/// With this many damaged values, a member confirms no star at all.
const DAMAGED_KEYS_MAX: usize = 1024;

/// A member's reply to a server that wants to drop its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// It has every committed write on disk, and has read back all values.
    Verified,
    /// It is still reading back its values.
    Verifying,
    /// It has damaged values.
    Damaged,
    /// Its copy may be incomplete, or not on disk.
    Unsynced,
}

/// Continues the verification of a copy that is complete and on disk, and returns its state.
pub(crate) fn verify_copy(store: &mut impl Store, config: &NodeConfig, star: StarId) -> CopyState {
    let is_verified = store.verify_star(star, config.copy_bytes_per_second);
    let damaged = store.damaged_keys(None, DAMAGED_KEYS_MAX);
    let is_damaged = damaged.len() == DAMAGED_KEYS_MAX || damaged.iter().any(|key| key.star(config.stars) == star);
    if is_damaged && !config.has_bug(DropBug::DamageIgnored) {
        CopyState::Damaged
    } else if is_verified {
        CopyState::Verified
    } else {
        CopyState::Verifying
    }
}

/// Returns whether this server has objects of a star whose view does not name it.
pub(super) fn has_moved(facts: &Facts<'_, impl Store>) -> bool {
    facts.view.exists() && !facts.view.is_member(facts.config.me) && !facts.is_learner() && has_objects(facts)
}

fn has_objects(facts: &Facts<'_, impl Store>) -> bool {
    has_cold_keys(facts.store, facts.star) || !first_keys(facts.store, facts.star, 1).is_empty()
}

/// Why a copy is kept for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// A recovery may still need it.
    Recovery,
    FewReplicas,
    /// No number of replicas is known to be enough.
    UnknownReplicas,
    ViewChange,
    /// The server is joining other stars, and may get this one back next.
    OwnJoin,
    /// This member's disk is less durable.
    Unfit(ServerId),
    Unconfirmed(ServerId, Option<CopyState>),
}

impl Obstacle {
    pub(super) fn describe(self, cluster: &ClusterState) -> String {
        let name = |id: ServerId| cluster.names(std::iter::once(id));
        match self {
            Self::Recovery => "a recovery may need this copy".to_owned(),
            Self::FewReplicas => "the other servers have fewer replicas than configured".to_owned(),
            Self::UnknownReplicas => {
                "the cluster has not adopted its number of replicas yet, or keeps one on every server".to_owned()
            }
            Self::ViewChange => "members are still joining or leaving".to_owned(),
            Self::OwnJoin => "this server is joining other stars first".to_owned(),
            Self::Unfit(id) => format!("{} keeps no journal on a disk", name(id)),
            Self::Unconfirmed(id, Some(CopyState::Verifying)) => format!("{} is verifying its copy", name(id)),
            Self::Unconfirmed(id, Some(CopyState::Damaged)) => format!("{} has damaged values", name(id)),
            Self::Unconfirmed(id, _) => format!("{} has not confirmed its copy", name(id)),
        }
    }
}

/// The progress of dropping one star.
#[derive(Debug, Default)]
pub(crate) struct DropProgress {
    /// The latest reply of each member in this epoch.
    replies: BTreeMap<ServerId, (CopyState, Time)>,
    /// Since when all members have confirmed their copies.
    confirmed_since: Option<Time>,
    is_removing: bool,
    /// Whether all its objects come from a catch-up that has not made this server a member.
    is_partial: bool,
}

impl DropProgress {
    /// Forgets the confirmations of the previous view.
    pub(crate) fn on_view(&mut self, facts: &Facts<'_, impl Store>) {
        let is_new = facts.is_learner() && (self.is_removing || !has_objects(facts));
        let is_partial = is_new || (self.is_partial && !facts.view.is_member(facts.config.me));
        *self = Self { is_removing: self.is_removing, is_partial, ..Self::default() };
    }

    pub(crate) fn record_reply(&mut self, now: Time, from: ServerId, state: CopyState) {
        self.replies.insert(from, (state, now));
    }

    /// Returns whether all members have confirmed their copies for the grace period.
    pub(super) fn may_drop<S>(&mut self, facts: &Facts<'_, S>, policy: DropPolicy) -> bool {
        if self.unconfirmed(facts, policy).is_some() {
            self.restart_grace();
            return false;
        }
        facts.now.since(*self.confirmed_since.get_or_insert(facts.now)) >= policy.grace
    }

    pub(super) fn restart_grace(&mut self) {
        self.confirmed_since = None;
    }

    pub(super) fn is_in_grace(&self) -> bool {
        self.confirmed_since.is_some()
    }

    pub(crate) fn begin_removal(&mut self) {
        *self = Self { is_removing: true, is_partial: self.is_partial, ..Self::default() };
    }

    pub(crate) fn end_removal(&mut self) {
        self.is_removing = false;
    }

    /// Returns whether the copy is void, and some of its objects remain.
    pub(crate) fn is_removing(&self) -> bool {
        self.is_removing
    }

    /// Returns whether a catch-up must wait, because it would lose the objects that it copies.
    pub(crate) fn delays_catch_up(&self, config: &NodeConfig) -> bool {
        self.is_removing && !config.has_bug(DropBug::CatchUpDuringDrop)
    }

    /// Returns what the copy is to the planner.
    pub(crate) fn role(&self, view: &View, me: ServerId) -> CopyRole {
        if view.holders().any(|id| id == me) {
            CopyRole::Complete
        } else if !self.is_partial {
            CopyRole::Outdated
        } else if view.learners.contains(&me) {
            CopyRole::Arriving
        } else {
            CopyRole::Abandoned
        }
    }

    /// Returns what in the cluster's state speaks against asking the members.
    pub(crate) fn obstacle<S>(&self, facts: &Facts<'_, S>, policy: DropPolicy) -> Option<Obstacle> {
        let Facts { config, star, view, .. } = *facts;
        let Some(cluster) = facts.shared.cluster.as_deref() else { return Some(Obstacle::Recovery) };
        let Some(me) = cluster.server(config.me) else { return Some(Obstacle::Recovery) };
        let is_offered = me.claims.iter().chain(&me.doubtful).any(|claim| claim.star == star);
        let is_needed = is_offered || me.held.contains_key(&star) || !view.last_holders.is_empty();
        if is_needed || view.members.is_empty() {
            return Some(Obstacle::Recovery);
        }
        // A partial copy never counted as a replica, so it waits only for the proofs of the members.
        if !view.is_settled() && !self.is_partial {
            return Some(Obstacle::ViewChange);
        }
        let members = || view.members.iter().filter_map(|id| cluster.server(*id));
        let machines: BTreeSet<&str> = members().map(ServerRecord::machine_name).collect();
        let is_replicated =
            machines.contains(me.machine_name()) || policy.replicas.is_some_and(|wanted| machines.len() >= wanted);
        if !is_replicated && !self.is_partial && !config.has_bug(DropBug::MissingReplicaIgnored) {
            return Some(if policy.replicas.is_some() { Obstacle::FewReplicas } else { Obstacle::UnknownReplicas });
        }
        let unfit = members().find(|member| me.durable && !member.durable);
        unfit.map(|member| Obstacle::Unfit(member.id))
    }

    /// Returns a member without a recent confirmation.
    pub(super) fn unconfirmed<S>(&self, facts: &Facts<'_, S>, policy: DropPolicy) -> Option<Obstacle> {
        let reply_of = |id: &ServerId| {
            let recent =
                self.replies.get(id).filter(|(_, at)| facts.now.since(*at) <= policy.grace * 3 / ASKS_PER_GRACE);
            (*id, recent.map(|(state, _)| *state))
        };
        let mut replies = facts.view.members.iter().map(reply_of);
        if facts.config.has_bug(DropBug::UnconfirmedMemberIgnored)
            && replies.clone().any(|(_, state)| state == Some(CopyState::Verified))
        {
            return None;
        }
        replies
            .find(|(_, state)| *state != Some(CopyState::Verified))
            .map(|(id, state)| Obstacle::Unconfirmed(id, state))
    }
}
