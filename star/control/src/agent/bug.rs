//! Deliberate bugs that tests can enable in the agent (a server's control-plane client), to show that the checks detect them. The
//! protocol's bugs are `star_protocol::Bug`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use star_core::{
    ids::{ServerId, StarId},
    view::Replayed,
};

use crate::{
    plane::Lease,
    view::{ClusterState, View},
};

/// A deliberate mistake in the agent. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A lease that expired and was acquired again counts as held throughout: the agent does not read the views first.
    LeaseRevived,
    /// Servers are removed from views before their leases have expired.
    EvictionBeforeLeaseEnd,
    /// A lease that was just acquired counts before the views are read.
    LeaseBeforeViews,
    /// A member that is asked to leave is removed at once, without its confirmation and while it holds its lease.
    LeaverTakenOut,
    /// The agent accepts any state from the control plane, even one that is older than its own.
    OldStateFollowed,
    /// A server's claim about its store at startup is kept after the server is back in the star's view.
    ClaimKept,
    /// Running servers do not report their copies of a star that has lost its members.
    LivingNotAsked,
    /// A server that restarts from its journal continues in its previous epochs.
    SameEpochAgain,
    /// A restarted server registers while its previous incarnation may still hold the lease.
    OwnLeaseIgnored,
    /// A restarted server keeps the standing `Stopping`.
    StoppingAgain,
    /// A restarted server accepts a cluster state that is older than the one in its journal.
    DocumentForgotten,
    /// Every journal counts as its server's latest, even an empty one.
    AnyJournalTrusted,
    /// A restarted server that is not a member of a star makes itself the star's only member.
    StrangerRevives,
    /// A server that has restarted from its journal, and has no lease yet, is treated as dead.
    NewcomerTakenOut,
    /// After a full stop, servers keep their memberships regardless of the length of their logs.
    LogsNotCompared,
    /// A server stays in a star's view although its log of that star is damaged.
    DamagedKeepsPlace,
    /// The last holders of a star are treated as if they had kept it only in memory.
    LossUnguarded,
    /// After a recovery, stars resume without waiting for the other survivors.
    SurvivorsNotAwaited,
    /// After a recovery, a star resumes from the shortest surviving log.
    ShortestCopyResumed,
    /// After a recovery, a star without a copy starts empty although the operator has not accepted that.
    MissingStarReset,
    /// After a recovery, a star that starts empty issues its versions again.
    VersionsNotSkipped,
    /// A server that a recovery has removed registers with its old data.
    LostServerAdmitted,
}

/// The bug that is planted in an agent, if any. Every check for a bug goes through this type.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Planted(pub(super) Option<Bug>);

impl Planted {
    /// Returns the planted bug. Without the feature `planted-bugs` this is a constant `None`, so the compiler removes the bugs.
    pub(super) fn bug(self) -> Option<Bug> {
        if star_core::planted::IS_ENABLED { self.0 } else { None }
    }

    /// Returns whether `bug` is planted: a constant `false` without the feature `planted-bugs`.
    pub(super) fn has_bug(self, bug: Bug) -> bool {
        self.bug() == Some(bug)
    }

    /// Returns the state to install: `after`, unless a planted bug corrupts it.
    pub(super) fn state_to_install(self, before: &ClusterState, mut after: ClusterState) -> Arc<ClusterState> {
        match self.bug() {
            Some(Bug::LeaverTakenOut) => {
                for view in &mut after.stars {
                    for id in std::mem::take(&mut view.leaving) {
                        view.members.retain(|member| *member != id);
                        view.joining.retain(|member| *member != id);
                    }
                }
            }
            Some(Bug::ClaimKept) => {
                for (new, old) in after.servers.iter_mut().zip(&before.servers) {
                    if new.incarnation == old.incarnation {
                        new.claims.clone_from(&old.claims);
                    }
                }
            }
            Some(Bug::LossUnguarded) => after.servers.iter_mut().for_each(|server| server.held.clear()),
            Some(Bug::SurvivorsNotAwaited) => after.recovery.iter_mut().for_each(|recovery| recovery.awaited.clear()),
            Some(Bug::ShortestCopyResumed) => {
                for view in after.stars.iter_mut().filter(|view| before.recovering(view.star).is_some()) {
                    let claims = before.present().flat_map(|one| one.doubtful.iter().map(|claim| (one.id, claim)));
                    let copies = claims.filter(|(_, claim)| claim.whole && claim.may_be_of(view));
                    let shortest = copies.min_by_key(|(_, claim)| claim.committed).filter(|_| !view.is_lost());
                    if let (Some((id, claim)), Some(resumed)) = (shortest, &mut view.resumed) {
                        view.members = vec![id];
                        view.leader = id;
                        resumed.seq = claim.committed;
                        view.learners.clear();
                    }
                }
            }
            Some(Bug::MissingStarReset) => after.recovery.iter_mut().for_each(|recovery| recovery.accepts_loss = true),
            Some(Bug::VersionsNotSkipped) => after.recovery.iter_mut().for_each(|recovery| recovery.generation = 0),
            _ => {}
        }
        Arc::new(after)
    }

    /// Returns the logs that a restarted server reports: `logs`, unless a planted bug corrupts them.
    pub(super) fn corrupt_logs(self, mut logs: BTreeMap<StarId, Replayed>) -> BTreeMap<StarId, Replayed> {
        match self.bug() {
            Some(Bug::LogsNotCompared) => logs.retain(|_, log| log.is_damaged()),
            Some(Bug::DamagedKeepsPlace) => logs.retain(|_, log| !log.is_damaged()),
            _ => {}
        }
        logs
    }

    /// Returns `after`, in which server `id` has restarted from its journal, unless a planted bug corrupts it.
    pub(super) fn corrupt_restart(self, before: &ClusterState, mut after: ClusterState, id: ServerId) -> ClusterState {
        match self.bug() {
            Some(Bug::SameEpochAgain) => after.stars.clone_from(&before.stars),
            Some(Bug::StoppingAgain) => {
                after.servers[usize::from(id.0)].standing = before.servers[usize::from(id.0)].standing;
            }
            Some(Bug::StrangerRevives) => {
                for view in after.stars.iter_mut().filter(|view| view.founded.0 > 0 && !view.is_member(id)) {
                    let star = view.star;
                    let epoch = view.epoch.next();
                    let founded = view.founded;
                    *view = View { star, epoch, founded, members: vec![id], leader: id, ..View::default() };
                }
            }
            _ => {}
        }
        after
    }
}

impl Bug {
    /// All bugs of the agent.
    pub const ALL: [Self; 22] = [
        Self::SurvivorsNotAwaited,
        Self::ShortestCopyResumed,
        Self::MissingStarReset,
        Self::VersionsNotSkipped,
        Self::LostServerAdmitted,
        Self::LogsNotCompared,
        Self::DamagedKeepsPlace,
        Self::LossUnguarded,
        Self::NewcomerTakenOut,
        Self::LivingNotAsked,
        Self::LeaseRevived,
        Self::EvictionBeforeLeaseEnd,
        Self::LeaseBeforeViews,
        Self::LeaverTakenOut,
        Self::OldStateFollowed,
        Self::ClaimKept,
        Self::SameEpochAgain,
        Self::OwnLeaseIgnored,
        Self::StoppingAgain,
        Self::DocumentForgotten,
        Self::AnyJournalTrusted,
        Self::StrangerRevives,
    ];

    pub(super) fn alive(self, state: &ClusterState, leases: &[Lease], ttl: Duration) -> BTreeSet<ServerId> {
        let early = if self == Self::EvictionBeforeLeaseEnd { ttl * 3 / 5 } else { Duration::ZERO };
        let leases: Vec<Lease> = leases.iter().filter(|lease| lease.remaining > early).cloned().collect();
        crate::plan::alive(state, &leases)
    }
}

/// A deliberate mistake in the use of the cluster's settings. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingsBug {
    /// The agent plans with the `replicas` of its own server.
    OwnReplicasUsed,
    /// The agent removes members by settings that it has read before the views.
    OutdatedReplicasUsed,
}

impl SettingsBug {
    /// All of them.
    pub const ALL: [Self; 2] = [Self::OwnReplicasUsed, Self::OutdatedReplicasUsed];
}

/// A deliberate mistake in the treatment of witnesses. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WitnessBug {
    /// The planner takes a witness for an ordinary server.
    WitnessGivenStar,
    /// A witness counts among the servers that the first views wait for.
    WitnessCountedAsCopy,
}

impl WitnessBug {
    /// All of them.
    pub const ALL: [Self; 2] = [Self::WitnessGivenStar, Self::WitnessCountedAsCopy];
}
