//! The control plane's single guard against data loss: a token that every decision to discard a star's (shard's) data requires.
//!
//! Resetting a star and resuming it from one server's copy both discard what other servers may have. Each takes a [`Permit`], and
//! only this module can make one: from a proof, from the cluster's choice of a weaker guarantee, or from the operator's consent.

use star_core::{
    ids::{Epoch, Seq, ServerId},
    view::RecoveryGoal,
};

use crate::{
    plan::left::proven,
    view::{Claim, ClusterState, View},
};

/// Permission to reset a star, or to resume it from a copy.
#[derive(Debug)]
pub(in crate::plan) struct Permit {
    may_lose_writes: bool,
    /// Nothing after this seq was committed, if that is known.
    bound: Option<Seq>,
}

impl Permit {
    /// Returns whether acknowledged writes may be missing afterwards.
    pub(in crate::plan) fn may_lose_writes(&self) -> bool {
        self.may_lose_writes
    }

    /// Returns the seq at which a star resumes from this copy. Writes that are known to be uncommitted are excluded: the copy may be the
    /// prefix of a damaged log that truncated them later.
    pub(in crate::plan) fn last_seq(&self, claim: &Claim) -> Seq {
        let bound = self.bound.zip(claim.log).map(|(bound, log)| bound.max(log.committed));
        bound.map_or(claim.committed, |bound| bound.min(claim.committed))
    }

    /// Permits data loss because the operator has passed `--lose-objects`.
    pub(in crate::plan) fn by_operator() -> Self {
        Self { may_lose_writes: true, bound: None }
    }

    /// Permits a star without members to start empty: it is new, it was kept only in memory, it never had a write, or the operator
    /// has accepted its loss in a recovery.
    pub(in crate::plan) fn to_reset(state: &ClusterState, view: &View) -> Option<Self> {
        let may_lose_writes = match state.recovery_goal(view) {
            _ if view.founded == Epoch(0) => false,
            _ if state.recovering(view.star).is_some() => state.recovery.as_ref()?.accepts_loss.then_some(true)?,
            RecoveryGoal::Unguarded => true,
            RecoveryGoal::Reach { end, is_exact } if end.ready == Seq(0) && view.resumed.is_none() => !is_exact,
            _ => return None,
        };
        Some(Self { may_lose_writes, bound: None })
    }

    /// Permits a star without members to resume from a copy that reaches its [`RecoveryGoal`].
    pub(in crate::plan) fn to_resume(state: &ClusterState, view: &View, claim: &Claim) -> Option<Self> {
        match state.recovery_goal(view) {
            RecoveryGoal::Unguarded | RecoveryGoal::BestCopy => Some(Self { may_lose_writes: true, bound: None }),
            RecoveryGoal::Reach { end, is_exact } if claim.covers(view, end) => {
                Some(Self { may_lose_writes: !is_exact, bound: is_exact.then_some(end.ready) })
            }
            _ => None,
        }
    }

    /// Returns the mapped stores that provably hold every acknowledged write of a star, each with the permit to resume from it.
    pub(in crate::plan) fn for_complete_stores(
        state: &ClusterState,
        view: &View,
    ) -> impl Iterator<Item = (ServerId, Claim, Self)> {
        proven(state, view).into_iter().map(|(id, claim)| (id, claim, Self { may_lose_writes: false, bound: None }))
    }
}
