//! Mistakes of an agent that can be planted, to show that the checks find them; those of the protocol are `star_protocol::Bug`.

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
    /// A lease that has run out once is taken for held all along: nobody reads the views first.
    LeaseRevived,
    /// Servers are taken out of views before their leases have run out.
    EvictionBeforeLeaseEnd,
    /// A lease that was just acquired counts before the views are read.
    LeaseBeforeViews,
    /// A member that should leave is taken out at once, without its word and with its lease in its hand.
    LeaverTakenOut,
    /// The agent follows whatever the control plane shows, also what is older than what it knows.
    OldStateFollowed,
    /// What a server's store held when it started is still believed when the server is in the star's view again.
    ClaimKept,
    /// Nobody asks a living server what it has of a star that has lost its members.
    LivingNotAsked,
    /// A server that starts again from its journal goes on in the epochs in which it was.
    SameEpochAgain,
    /// A server that starts again comes back while the lease of its run before may still be held.
    OwnLeaseIgnored,
    /// A server that starts again still is to stop.
    StoppingAgain,
    /// A server that starts again follows an older state than its journal knows.
    DocumentForgotten,
    /// Every journal is taken for the latest of its server, an empty one, too.
    AnyJournalTrusted,
    /// A server that is in no view of a star goes on with it if no holder is alive.
    StrangerRevives,
    /// A server that has come back with its journal, and has no lease yet, is taken for dead.
    NewcomerTakenOut,
    /// After a full stop, servers get their places back whatever the length of their logs.
    LogsNotCompared,
    /// A server keeps its place in a star although its log of that star is damaged.
    DamagedKeepsPlace,
    /// The last holders of a star are taken for servers that kept it in memory.
    LossUnguarded,
}

/// The bug that is planted in an agent, if any. Every check for a bug goes through this type.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Planted(Option<Bug>);

impl Planted {
    pub(super) fn new(bug: Option<Bug>) -> Self {
        Self(bug)
    }

    /// Returns the planted bug. Without the feature `planted-bugs` this is a constant `None`, so the compiler removes the bugs.
    pub(super) fn bug(self) -> Option<Bug> {
        if cfg!(any(test, feature = "planted-bugs")) { self.0 } else { None }
    }

    /// Returns whether `bug` is planted: a constant `false` without the feature `planted-bugs`.
    pub(super) fn has_bug(self, bug: Bug) -> bool {
        self.bug() == Some(bug)
    }
}

impl Bug {
    /// All of them.
    pub const ALL: [Self; 17] = [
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

    pub(super) fn ignores_leases(self) -> bool {
        matches!(self, Self::EvictionBeforeLeaseEnd | Self::LeaverTakenOut)
    }

    pub(super) fn alive(self, state: &ClusterState, leases: &[Lease], ttl: Duration) -> BTreeSet<ServerId> {
        let early = if self == Self::EvictionBeforeLeaseEnd { ttl * 3 / 5 } else { Duration::ZERO };
        let leases: Vec<Lease> = leases.iter().filter(|lease| lease.remaining > early).cloned().collect();
        crate::plan::alive(state, &leases)
    }

    /// What is installed instead of `after`.
    pub(super) fn spoilt(self, before: &ClusterState, mut after: ClusterState) -> ClusterState {
        match self {
            Self::LeaverTakenOut => {
                for view in &mut after.stars {
                    for id in std::mem::take(&mut view.leaving) {
                        view.members.retain(|member| *member != id);
                        view.joining.retain(|member| *member != id);
                    }
                }
            }
            Self::ClaimKept => {
                for (now, then) in after.servers.iter_mut().zip(&before.servers) {
                    if now.incarnation == then.incarnation {
                        now.claims.clone_from(&then.claims);
                    }
                }
            }
            Self::LossUnguarded => after.servers.iter_mut().for_each(|server| server.held.clear()),
            _ => {}
        }
        after
    }

    /// The logs that a restarted server reports instead of these.
    pub(super) fn logs(self, mut logs: BTreeMap<StarId, Replayed>) -> BTreeMap<StarId, Replayed> {
        match self {
            Self::LogsNotCompared => logs.retain(|_, log| log.is_damaged()),
            Self::DamagedKeepsPlace => logs.retain(|_, log| !log.is_damaged()),
            _ => {}
        }
        logs
    }

    /// What is installed instead of `after`, in which a server is back from its journal.
    pub(super) fn returned(self, before: &ClusterState, mut after: ClusterState, id: ServerId) -> ClusterState {
        match self {
            Self::SameEpochAgain => after.stars.clone_from(&before.stars),
            Self::StoppingAgain => {
                after.servers[usize::from(id.0)].standing = before.servers[usize::from(id.0)].standing;
            }
            Self::StrangerRevives => {
                for view in after.stars.iter_mut().filter(|view| view.founded.0 > 0 && !view.is_member(id)) {
                    let (star, epoch, founded) = (view.star, view.epoch.next(), view.founded);
                    *view = View { star, epoch, founded, members: vec![id], leader: id, ..View::default() };
                }
            }
            _ => {}
        }
        after
    }
}

/// What is to be installed.
pub(super) fn meant(bug: Option<Bug>, before: &ClusterState, after: ClusterState) -> Arc<ClusterState> {
    Arc::new(match bug {
        Some(bug) => bug.spoilt(before, after),
        None => after,
    })
}
