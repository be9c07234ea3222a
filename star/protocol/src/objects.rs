//! Objects with attributes, expiry times or chunks. They are ordinary values for replication; these modules add the rules that
//! `DESIGN/objects.md` explains.

mod assembly;
mod chunks;
mod guards;
mod requests;
mod stamped;
mod updates;
mod wall_clock;
mod write_time;

use star_types::{
    object::Trailer,
    replication::requests::Operation,
    store::{Store, StoredEncoding},
};

pub(crate) use self::{
    assembly::Assembly,
    chunks::{Collector, reports_readers},
    guards::{GuardChanges, Guards},
    requests::{Arrived, ObjectRequests, Step},
    stamped::Stamped,
    updates::{Computed, Pending, Updates, compute, is_part_of_update},
    wall_clock::WallClock,
    write_time::WriteClock,
};
use crate::uncommitted_writes::Buffered;

/// Returns the trailer of an uncommitted write.
pub(crate) fn trailer_of<'s>(store: &'s impl Store, write: &Buffered) -> Option<Trailer<'s>> {
    let is_extended = write.head.operation == Operation::Set(StoredEncoding::Extended) && write.is_complete();
    Trailer::split(store.placed(write.place.filter(|_| is_extended)?)).map(|(_, trailer)| trailer)
}

/// A bug that can be planted, to prove that the checks find it. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ObjectBug {
    /// The leader accepts an object without looking for its chunks.
    ChunksNotChecked,
    /// The leader accepts an object although the delete of one of its chunks is stamped.
    UncommittedDeleteIgnored,
    /// The leader deletes a chunk although an object that references it is stamped.
    UncommittedReferenceIgnored,
    /// The leader stamps the delete of a chunk that was started earlier, without looking for references again.
    ReferencesNotRechecked,
    /// Chunks without references are never deleted.
    GarbageKept,
    /// A member responds "not found" for an object that is due by its own clock.
    ExpiredByOwnClock,
    /// A member returns an object that is due, without asking the leader.
    DueObjectServed,
    /// The delete of an expired object does not name its version.
    ExpiryUnconditional,
    /// The leader judges expiry by its own clock alone.
    OwnClockTrusted,
    /// A hold references no runs.
    HoldKeepsNothing,
    /// Due objects stay until a request needs them.
    ExpiredOnlyByReads,
    /// A read that waits for a write returns its object, although that was due before the read.
    UncommittedDeadlineIgnored,
    /// A leader that cannot delete a due object yet returns it.
    ReadNotPostponed,
    /// The leader judges a condition without deleting a due object first.
    ConditionSeesDueObject,
    /// A server computes deadlines from its own clock alone.
    DeadlineByOwnClock,
    /// A server computes a deadline although it knows the clocks of no majority.
    DeadlineWithoutMajority,
    /// The leader accepts a write whose fence has ended.
    FenceIgnored,
    /// A server that catches up does not get the times of plain values.
    TimesNotCopied,
    /// An origin ignores the times of other origins' writes.
    EarlierTimesIgnored,
    /// Chunks are collected at once although a reader has just got their runs.
    ReadersNotRecorded,
    /// Only the clocks of the shards' members count.
    OnlyMembersClocks,
    /// A single server follows a jump of its clock.
    JumpFollowed,
    /// The leader computes an update from the committed object, although a later write is stamped.
    UpdateIgnoresUncommitted,
    /// A leader accepts the result of an update that an earlier leader has computed.
    OutdatedUpdateAccepted,
    /// The leader updates an object that is due, if it cannot delete it yet.
    DueObjectUpdated,
}

impl ObjectBug {
    /// The bugs that the simulator can plant.
    pub const ALL: [Self; 23] = [
        Self::ChunksNotChecked,
        Self::UncommittedDeleteIgnored,
        Self::UncommittedReferenceIgnored,
        Self::ReferencesNotRechecked,
        Self::GarbageKept,
        Self::ExpiredByOwnClock,
        Self::DueObjectServed,
        Self::ExpiryUnconditional,
        Self::OwnClockTrusted,
        Self::HoldKeepsNothing,
        Self::ExpiredOnlyByReads,
        Self::UncommittedDeadlineIgnored,
        Self::ReadNotPostponed,
        Self::ConditionSeesDueObject,
        Self::DeadlineByOwnClock,
        Self::DeadlineWithoutMajority,
        Self::FenceIgnored,
        Self::TimesNotCopied,
        Self::EarlierTimesIgnored,
        Self::OnlyMembersClocks,
        Self::UpdateIgnoresUncommitted,
        Self::OutdatedUpdateAccepted,
        Self::DueObjectUpdated,
    ];
}
