//! The parts of a [`Replica`](super::Replica) that have one job each. The order of writes is in the replica itself.

use std::collections::BTreeMap;

use star_core::{ids::Seq, time::Time};

use super::Waiter;
use crate::{
    catch_up::{Learner, RecentChanges, Source, WriteLimits},
    journal::{Attachment, JournalProgress, Tally},
    read::{DiskWaits, Read},
    repair::{LogRepair, ValueRepairs},
    resume::RecordedProgress,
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
