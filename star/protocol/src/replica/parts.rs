//! The parts of a [`Replica`](super::Replica) that have one job each. The order of writes is in the replica itself.

use std::collections::BTreeMap;

use bytes::BytesMut;
use star_core::{
    ids::{Seq, ServerId},
    store::Modified,
    time::Time,
};

use super::Waiter;
use crate::{
    ack_summary::SummaryProgress,
    catch_up::{Learner, RecentChanges, Source, WriteLimits},
    journal::{Attachment, JournalProgress, Tally},
    message::Stamp,
    read::{DiskWaits, Read},
    repair::{LogRepair, ValueRepairs},
    resume::RecordedProgress,
    ring_route::RingLink,
};

/// The reads that wait at a replica.
#[derive(Debug, Default)]
pub(crate) struct WaitingReads {
    /// Reads and lists that wait until a seq is committed.
    pub(crate) waiting: BTreeMap<Seq, Vec<Waiter>>,
    /// Reads for which the leader was asked.
    pub(crate) asked: BTreeMap<u64, (Read, Time)>,
    pub(crate) last_asked: u64,
    pub(crate) disk: DiskWaits,
    /// At the leader: reads of objects that are due, and cannot be deleted yet.
    pub(crate) postponed: Vec<Read>,
}

/// What a replica sends at the end of the turn, and how.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    pub(crate) ring: RingLink,
    pub(crate) summary: SummaryProgress,
    /// The encoded writes of this turn, which are sent at its end.
    pub(crate) write_batch: BytesMut,
    /// The time of the last write in `write_batch`.
    pub(crate) write_batch_time: Modified,
    /// Stamps given in this turn, to be sent at its end; the last is at `log.last()`.
    pub(crate) stamps_due: Vec<Stamp>,
    /// Whether `ready` has changed in this turn.
    pub(crate) ack_due: bool,
    /// Whose clients wait for that ack: the origins of what has become ready in this turn, above all.
    pub(crate) ack_awaited_by: Vec<ServerId>,
    /// The members where reads wait for what is to be committed.
    pub(crate) urgent_ack_peers: Vec<ServerId>,
    /// Until when this server requests immediate acks, because reads wait here.
    pub(crate) urgent_acks_until: Time,
}

impl Outgoing {
    #[inline]
    pub(crate) fn has_writes_or_stamps(&self) -> bool {
        !self.write_batch.is_empty() || !self.stamps_due.is_empty()
    }
}

/// The copying of a star to a joining server, at that server and at its source.
#[derive(Debug, Default)]
pub(crate) struct Copying {
    pub(crate) learner: Learner,
    pub(crate) source: Source,
    pub(crate) write_limits: WriteLimits,
    /// The keys that were changed lately, for servers that catch up.
    pub(crate) recent: RecentChanges,
}

/// What a replica's journal and store have recorded, and their repair.
#[derive(Debug, Default)]
pub(crate) struct Durability {
    pub(crate) journaled: JournalProgress,
    pub(crate) tally: Tally,
    pub(crate) attachment: Attachment,
    /// The salvaged entries of damaged logs, until the star is served again.
    pub(crate) log_repair: Option<Box<LogRepair>>,
    pub(crate) value_repairs: ValueRepairs,
    /// It joins again, and what its journal has after what was committed may not be in the order.
    pub(crate) has_old_tail: bool,
    /// The `ready` of this copy when a catch-up began to change it in a view that lacks copies. Otherwise 0.
    pub(crate) kept_up_to: Seq,
    /// The progress record in this server's store.
    pub(crate) recorded: RecordedProgress,
}
