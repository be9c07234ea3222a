//! Mistakes with the journal that can be planted.

/// A mistake with the journal that can be planted, to see that the checks find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalBug {
    /// An ack tells what is ready, whether it is on disk or not.
    AckBeforeSync,
    /// A stamp still counts as the ack of the leader, which has not synced it.
    StampIsAck,
    /// The order with which a leader begins an epoch still counts as its ack.
    InstallIsAck,
    /// A server counts its own ack before it has synced.
    OwnAckBeforeSync,
    /// A server that greets another one says what is ready, whether it is on disk or not.
    GreetingBeforeSync,
    /// A joining member asks to serve before what it was waited for is on disk.
    ServesBeforeSync,
    /// A server that starts again knows no results of requests.
    ResultsNotInJournal,
    /// A server that starts again does not know how high the versions of deleted keys were.
    FloorNotInJournal,
    /// A server that starts again takes only what was committed from its journal, not what it has acked.
    ReadyNotInJournal,
    /// A server that starts again takes what it has acked for committed.
    ReadyTakenForCommitted,
    /// A server that starts again takes its own writes of before for writes whose clients still wait.
    OwnWritesStayOwn,
    /// What a server copies from others is in no journal, but how far it has come is.
    CopiesNotInJournal,
    /// A server that starts again as a joining member goes on with all that is in its journal.
    JoiningKeepsTail,
    /// A server that joins a star again, or says what it has of one without members, forgets first what is not known to be committed.
    TailForgotten,
    /// A learner that starts again does not know how far its sources were.
    GoalNotInJournal,
    /// A snapshot has no results of requests.
    SnapshotLacksResults,
    /// A server that starts from a snapshot takes what it had copied by then for older than its order.
    CopiesTakenForOld,
    /// A journal that lacks its end counts again before its server has a place in the cluster.
    SettledBeforeJoined,
    /// A server that starts again goes on in the epochs in which it was; shows only together with the agent's mistake of this name.
    SameEpochAgain,
    /// A replay continues after a gap, whatever the star has lost in it.
    GapIgnored,
    /// A repair skips the writes that no server has supplied.
    MissingFragmentSkipped,
    /// A repaired star acknowledges before its snapshot is on disk.
    AckBeforeAttached,
    /// A joining member asks to become a holder before the holders have its epoch on disk.
    PromotedBeforeHoldersSync,
}

impl JournalBug {
    /// All that show by themselves.
    pub const ALL: [Self; 22] = [
        Self::GapIgnored,
        Self::MissingFragmentSkipped,
        Self::AckBeforeAttached,
        Self::PromotedBeforeHoldersSync,
        Self::AckBeforeSync,
        Self::StampIsAck,
        Self::InstallIsAck,
        Self::OwnAckBeforeSync,
        Self::GreetingBeforeSync,
        Self::ServesBeforeSync,
        Self::ResultsNotInJournal,
        Self::FloorNotInJournal,
        Self::ReadyNotInJournal,
        Self::ReadyTakenForCommitted,
        Self::OwnWritesStayOwn,
        Self::CopiesNotInJournal,
        Self::JoiningKeepsTail,
        Self::TailForgotten,
        Self::GoalNotInJournal,
        Self::SnapshotLacksResults,
        Self::CopiesTakenForOld,
        Self::SettledBeforeJoined,
    ];
}
