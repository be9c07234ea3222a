//! The invariants that every server checks while it runs, also in release builds. Each check takes constant time.
//!
//! They describe only a server's own bookkeeping, which its code maintains whatever clients, peers or the control plane send. So a
//! violation means a bug or corrupt memory. The node records the first one. From then on it ignores its inputs, applies no write,
//! sends no ack, and stores no progress. Its driver must discard the effects that it has not sent yet, and stop.

use std::fmt;

use star_core::{
    ids::{Epoch, Seq, StarId},
    replication::dirty_keys::DirtyKeys,
};

use crate::{context::Shared, membership::Membership, order::Order};

/// An invariant that a running server checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// `committed <= ready <= last`, where `last` is the end of the log.
    SeqOrder,
    /// `committed` never decreases, unless the replica's state is replaced as a whole.
    CommittedMonotonic,
    /// The epoch never decreases.
    EpochMonotonic,
    /// There are at most as many dirty keys as writes that are ready and not committed.
    DirtyKeysBounded,
    /// A write is in the buffer when it commits.
    CommittedWriteHeld,
    /// No bytes count against the buffer limit while none of the server's own writes is in flight.
    BufferAccounting,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SeqOrder => "committed <= ready <= last",
            Self::CommittedMonotonic => "committed never decreases",
            Self::EpochMonotonic => "the epoch never decreases",
            Self::DirtyKeysBounded => "dirty keys <= ready - committed",
            Self::CommittedWriteHeld => "a committed write is in the buffer",
            Self::BufferAccounting => "no bytes are in flight without a write",
        })
    }
}

/// A violated invariant, with the state that a bug report needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// The star whose check found the violation.
    pub star: StarId,
    state: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the invariant `{}` is violated in star {} ({})", self.invariant, self.star, self.state)
    }
}

impl std::error::Error for Violation {}

/// A replica's values at its last check, below which they must not fall.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Watermarks {
    epoch: Epoch,
    committed: Seq,
}

impl Watermarks {
    /// Checks the seqs and the epoch, whose invariants also hold in the middle of an event. Returns whether the server may continue.
    #[inline]
    pub(crate) fn verify_order(
        &mut self,
        view: &Membership,
        order: &Order,
        dirty: &DirtyKeys,
        shared: &mut Shared,
    ) -> bool {
        if order.committed() > order.ready() || order.ready() > order.last() {
            self.record_violation(view, order, dirty, shared, Invariant::SeqOrder);
        } else if order.committed() < self.committed {
            self.record_violation(view, order, dirty, shared, Invariant::CommittedMonotonic);
        } else if view.epoch < self.epoch {
            self.record_violation(view, order, dirty, shared, Invariant::EpochMonotonic);
        } else if !shared.is_replaying {
            *self = Self { epoch: view.epoch, committed: order.committed() };
        }
        shared.violation.is_none()
    }

    /// Checks all invariants that hold between two events.
    #[inline]
    pub(crate) fn verify(&mut self, view: &Membership, order: &Order, dirty: &DirtyKeys, shared: &mut Shared) {
        self.verify_order(view, order, dirty, shared);
        if dirty.len() as u64 > order.ready().0.wrapping_sub(order.committed().0) {
            self.record_violation(view, order, dirty, shared, Invariant::DirtyKeysBounded);
        }
        if shared.own.count == 0 && shared.own.bytes != 0 {
            self.record_violation(view, order, dirty, shared, Invariant::BufferAccounting);
        }
    }

    /// Records the server's first violation. A replay is exempt, so that tools can read any journal; its result is checked.
    #[cold]
    #[inline(never)]
    pub(crate) fn record_violation(
        &self,
        view: &Membership,
        order: &Order,
        dirty: &DirtyKeys,
        shared: &mut Shared,
        invariant: Invariant,
    ) {
        if shared.is_replaying || shared.violation.is_some() {
            return;
        }
        let state = format!(
            "epoch {}, committed {}, ready {}, log up to {}, {} dirty keys, {} bytes in flight; earlier epoch {}, committed {}",
            view.epoch,
            order.committed(),
            order.ready(),
            order.last(),
            dirty.len(),
            shared.own.bytes,
            self.epoch,
            self.committed,
        );
        shared.violation = Some(Box::new(Violation { invariant, star: view.star, state }));
    }

    /// Permits `committed` to fall to this seq, because the replica's order is replaced.
    pub(crate) fn restart_at(&mut self, committed: Seq) {
        self.committed = committed;
    }
}
