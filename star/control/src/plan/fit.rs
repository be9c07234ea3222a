//! Admission control for moves: whether a star fits on a server, beside its reserve and the copies that it is already receiving.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use star_core::{
    ids::{ServerId, StarId},
    space::{Amount, CopyRole, Space},
};

use super::{Goal, ask_to_leave, machines, named, placement::is_draining};
use crate::view::{ClusterState, ServerRecord, View};

/// Sizes are estimates, so a move must leave this fraction of the receiver's objects free, beside its headroom.
const ERROR_DIVISOR: u64 = 32;

/// A move for balance, for zones or for a drain that cannot end leaves this fraction free, unless the star's members have less.
const GROWTH_DIVISOR: u64 = 4;

/// A deliberate mistake in the planning of moves. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveBug {
    /// Every star counts as fitting.
    SpaceIgnored,
    /// The copies that a server is already receiving take no space.
    PendingCopiesIgnored,
    /// A second member is asked to leave while the first one is still leaving.
    TwoMembersLeave,
    /// A server receives any number of stars at once.
    ReceiverUnbounded,
}

impl MoveBug {
    /// All of them.
    pub const ALL: [Self; 4] =
        [Self::SpaceIgnored, Self::PendingCopiesIgnored, Self::TwoMembersLeave, Self::ReceiverUnbounded];
}

/// Why a star does not fit on a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Shortage {
    /// It lacks disk space.
    Disk,
    /// It lacks memory, and cannot evict values.
    Memory,
    /// It lacks memory or index entries for the keys and the small values.
    Keys,
    /// Copies of the star have filled it repeatedly.
    Postponed,
}

/// Whether a copy is to begin or to continue. Continuing needs less space, so a cancelled copy is not admitted again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Begin,
    Continue,
}

/// The measurements of the running servers. In the default, every star fits everywhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Spaces {
    pub(super) known: BTreeMap<ServerId, Space>,
    /// The largest complete copy of each star.
    sizes: BTreeMap<StarId, Amount>,
    /// The servers whose first measurement is still expected. They get no star yet.
    pub(crate) unmeasured: BTreeSet<ServerId>,
    pub(crate) bug: Option<MoveBug>,
}

impl Spaces {
    /// Keeps the measurements of the current incarnations of running servers.
    pub(crate) fn new(state: &ClusterState, alive: &BTreeSet<ServerId>, by_name: &BTreeMap<String, Space>) -> Self {
        let mut spaces = Self::default();
        for server in alive.iter().filter_map(|id| state.server(*id)) {
            let Some(space) = by_name.get(&server.name).filter(|space| space.incarnation == server.incarnation) else {
                continue;
            };
            for copy in space.copies.iter().filter(|copy| copy.role == CopyRole::Complete) {
                let size = spaces.sizes.entry(copy.star).or_default();
                *size = size.zip(copy.size, u64::max);
            }
            spaces.known.insert(server.id, space.clone());
        }
        spaces
    }

    pub(crate) fn is_known(&self, id: ServerId) -> bool {
        self.known.contains_key(&id)
    }

    pub(super) fn has_bug(&self, bug: MoveBug) -> bool {
        star_core::planted::IS_ENABLED && self.bug == Some(bug)
    }

    fn size(&self, star: StarId) -> Amount {
        self.sizes.get(&star).copied().unwrap_or_default()
    }

    /// Returns whether the members of a star have measured that it has no objects.
    pub(super) fn is_empty_star(&self, star: StarId) -> bool {
        self.sizes.get(&star).is_some_and(|size| size.keys == 0)
    }

    /// Returns what a server lacked of a star when it measured its free space. So an old measurement still gives the right sum.
    pub(super) fn missing(&self, star: StarId, id: ServerId) -> Amount {
        match self.known.get(&id).and_then(|space| space.copy(star)) {
            Some(copy) if copy.role == CopyRole::Complete => Amount::default(),
            Some(copy) => self.size(star).minus(copy.size),
            None => self.size(star),
        }
    }

    /// Returns what a server must still store for the views that name it. The write threads of a machine share their disks.
    fn pending(&self, state: &ClusterState, id: ServerId) -> Amount {
        let of = |id: ServerId| {
            let views = state.stars.iter().filter(|view| named(view).any(|other| other == id));
            views.fold(Amount::default(), |sum, view| sum.plus(self.missing(view.star, id)))
        };
        let mut pending = of(id);
        if self.known.get(&id).is_some_and(|space| space.is_disk) {
            let neighbours = self.known.keys().filter(|other| **other != id && state.share_machine(**other, id));
            pending.bytes = neighbours.fold(pending.bytes, |sum, other| sum.saturating_add(of(*other).bytes));
        }
        pending
    }

    /// Returns whether the copies that a server is receiving will take some of its headroom.
    pub(crate) fn is_overcommitted(&self, state: &ClusterState, id: ServerId) -> bool {
        self.known.get(&id).is_some_and(|space| self.pending(state, id).plus(space.headroom).exceeds(space.free))
    }

    /// Returns why a server cannot become a learner of a star.
    pub(super) fn shortage(
        &self,
        state: &ClusterState,
        view: &View,
        id: ServerId,
        replicas: Option<usize>,
    ) -> Option<Shortage> {
        self.shortage_at(Step::Begin, state, view, id, replicas)
    }

    fn shortage_at(
        &self,
        step: Step,
        state: &ClusterState,
        view: &View,
        id: ServerId,
        replicas: Option<usize>,
    ) -> Option<Shortage> {
        let space = self.known.get(&id).filter(|_| !self.has_bug(MoveBug::SpaceIgnored))?;
        let others = || view.serving().filter(|other| *other != id);
        let replicas = replicas.unwrap_or(usize::MAX);
        if machines(state, others()) < replicas && self.is_return(view.star, space) {
            return None;
        }
        if step == Step::Begin && space.postponed.contains(&view.star) {
            return Some(Shortage::Postponed);
        }
        let mut needed =
            if self.has_bug(MoveBug::PendingCopiesIgnored) { Amount::default() } else { self.pending(state, id) };
        if step == Step::Begin {
            needed = needed.plus(self.missing(view.star, id));
        }
        let objects = space.used().plus(needed);
        let margin = space.headroom.plus(objects.part(ERROR_DIVISOR));
        let is_optional = machines(state, others().filter(|other| state.is_active(*other))) >= replicas
            || step == Step::Begin
                && machines(state, others()) >= replicas
                && others().any(|other| is_draining(state, other))
                && !self.drain_may_end(state, replicas);
        // A server may become as full as all the members with which it shares a star. It then refuses no write that they would accept.
        let shared = || state.stars.iter().filter(|other| named(other).any(|server| server == id)).chain([view]);
        let of_peers =
            || shared().fold(Amount::default(), |most, view| most.zip(self.free(view, id, u64::max), u64::max));
        // Errors of the estimates are tolerated only beside members that are full already. Otherwise two servers could fill each other.
        let if_full =
            |free: Amount, amount: Amount| free.zip(amount, |free, amount| if free == 0 { amount } else { 0 });
        let (left, tolerance) = match step {
            Step::Begin if is_optional => {
                let for_growth = objects.part(GROWTH_DIVISOR).zip(self.free(view, id, u64::min), u64::min);
                (margin.zip(for_growth, u64::max), Amount::default())
            }
            Step::Continue if is_optional => (space.headroom, Amount::default()),
            Step::Begin => {
                let free = of_peers();
                (margin.zip(free, u64::min), if_full(free, margin))
            }
            Step::Continue => {
                let free = of_peers();
                (space.headroom.zip(free.part(2), u64::min), if_full(free, margin.plus(margin)))
            }
        };
        match needed.plus(left).minus(space.free.plus(tolerance)) {
            Amount { bytes: 0, resident_bytes: 0, keys: 0 } => None,
            Amount { bytes: 0, .. } => Some(Shortage::Keys),
            _ if space.is_disk => Some(Shortage::Disk),
            _ => Some(Shortage::Memory),
        }
    }

    /// Returns whether the other servers together have the space for all stars of the draining ones.
    fn drain_may_end(&self, state: &ClusterState, replicas: usize) -> bool {
        let stays = |id: &ServerId| !is_draining(state, *id);
        let mut needed = Amount::default();
        for view in &state.stars {
            needed = named(view).filter(stays).fold(needed, |sum, id| sum.plus(self.missing(view.star, id)));
            let draining = view.members.iter().filter(|id| !stays(id)).count();
            let lacking = replicas.saturating_sub(named(view).filter(stays).count()).min(draining);
            needed = (0..lacking).fold(needed, |sum, _| sum.plus(self.size(view.star)));
        }
        let mut disks = BTreeSet::new();
        let free = self.known.iter().filter(|(id, _)| stays(id)).fold(Amount::default(), |sum, (id, space)| {
            let is_counted = space.is_disk && !disks.insert(state.server(*id).map(ServerRecord::machine_name));
            sum.plus(if is_counted { Amount { bytes: 0, ..space.free } } else { space.free })
        });
        !needed.exceeds(free)
    }

    /// Returns the least or the most free space of a star's serving members other than `id`. It is unlimited if there are none.
    fn free(&self, view: &View, id: ServerId, pick: fn(u64, u64) -> u64) -> Amount {
        let others = view.serving().filter(|other| *other != id);
        let free = others.map(|other| self.known.get(&other).map_or(Amount::UNLIMITED, |space| space.free));
        free.reduce(|one, other| one.zip(other, pick)).unwrap_or(Amount::UNLIMITED)
    }

    /// Returns whether a server has most of a star from before. It may always catch up, because the deletes that it missed free space.
    fn is_return(&self, star: StarId, space: &Space) -> bool {
        let size = self.size(star);
        let is_former = |role| matches!(role, CopyRole::Outdated | CopyRole::Complete);
        // Each server estimates the bytes from its own stars. The keys are counted.
        let has_most = |own: Amount| own.bytes >= size.bytes / 2 || own.keys >= size.keys - size.keys / ERROR_DIVISOR;
        size.keys == 0 || space.copy(star).is_some_and(|copy| is_former(copy.role) && has_most(copy.size))
    }
}

/// Cancels the copies that no longer fit, beginning with those that have come least far. A new member that has filled up leaves, if the
/// one that it was to replace is still there.
pub(super) fn cancel_overfull(state: &mut ClusterState, goal: &Goal<'_>, alive: &BTreeSet<ServerId>) {
    let spaces = &goal.placement.spaces;
    if spaces.known.is_empty() {
        return;
    }
    let is_short = |state: &ClusterState, star: usize, id: ServerId| {
        let view = &state.stars[star];
        // Without a running member, this copy may be the best that is left.
        view.serving().any(|other| other != id && alive.contains(&other))
            && spaces.shortage_at(Step::Continue, state, view, id, goal.replicas).is_some()
    };
    let copied = |star: StarId, id: ServerId| spaces.known.get(&id)?.copy(star).map(|copy| copy.size.bytes);
    let mut learners: Vec<(Option<u64>, usize, ServerId)> = Vec::new();
    for (star, view) in state.stars.iter().enumerate() {
        learners.extend(view.learners.iter().map(|id| (copied(view.star, *id), star, *id)));
    }
    learners.sort_unstable();
    for (_, star, id) in learners {
        if is_short(state, star, id) {
            let view = &mut state.stars[star];
            view.epoch = view.epoch.next();
            view.learners.retain(|learner| *learner != id);
        }
    }
    let Some(replicas) = goal.replicas.filter(|_| !goal.placement.keeps_surplus) else { return };
    for star in 0..state.stars.len() {
        let view = &state.stars[star];
        let Some(id) = extra_member(view, replicas).filter(|_| view.leaving.is_empty()) else { continue };
        let staying = view.serving().filter(|other| *other != id && alive.contains(other));
        if machines(state, staying) >= replicas && is_short(state, star, id) {
            ask_to_leave(state, star, &BTreeSet::from([id]));
        }
    }
}

/// Returns the member that the latest change of members has added, while the one that it replaces is still there.
pub(crate) fn extra_member(view: &View, replicas: usize) -> Option<ServerId> {
    let before = view.past.iter().rev().find(|past| past.members != view.members)?;
    view.members.iter().copied().find(|id| view.members.len() > replicas && !before.members.contains(id))
}
