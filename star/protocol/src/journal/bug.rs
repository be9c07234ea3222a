//! Deliberate bugs in write-ahead logging and recovery, which tests and the simulator enable to show that their checks detect them.

/// A journal bug that can be planted, to prove that the checks find it.
///
/// It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalBug {
    /// An ack reports what is ready, even if it is not on disk.
    AckBeforeSync,
    /// A server counts its own ack before it has synced.
    OwnAckBeforeSync,
    /// A `Hello`, or the reply to one, reports what is ready, even if it is not on disk.
    GreetingBeforeSync,
    /// A joining member asks to serve before the base of its view is on disk.
    ServesBeforeSync,
    /// A restarted server has lost the results of requests.
    ResultsNotInJournal,
    /// A restarted server has lost the highest version of deleted keys.
    FloorNotInJournal,
    /// A restarted server recovers only the committed writes, not all that it has acknowledged.
    ReadyNotInJournal,
    /// A restarted server treats all writes that it has acknowledged as committed.
    ReadyTakenForCommitted,
    /// A restarted server treats its earlier writes as if their clients were still waiting.
    OwnWritesStayOwn,
    /// The journal records the progress of a catch-up, but not the copied objects.
    CopiesNotInJournal,
    /// A server that restarts as a joining member keeps the uncommitted tail of its journal.
    JoiningKeepsTail,
    /// A server discards the writes not known to be committed before it rejoins a star, or reports its copy of a star without members.
    TailForgotten,
    /// A restarted learner has lost the seq that its sources had reached.
    GoalNotInJournal,
    /// A snapshot has no results of requests.
    SnapshotLacksResults,
    /// A server that starts from a snapshot assumes that no object it had copied is newer than its committed seq.
    CopiesTakenForOld,
    /// A journal that may have lost its tail is trusted again before its server has registered.
    SettledBeforeJoined,
    /// A restarted server continues in its old epochs. Detectable only together with the agent's bug of this name.
    SameEpochAgain,
    /// A replay continues after a gap, whatever the star has lost in it.
    GapIgnored,
    /// A repair skips the log entries that no server has supplied.
    MissingFragmentSkipped,
    /// A repaired star acknowledges before its snapshot is on disk.
    AckBeforeAttached,
    /// A joining member asks to become a holder before the holders have its epoch on disk.
    PromotedBeforeHoldersSync,
}

impl JournalBug {
    /// All bugs that are detectable on their own.
    pub const ALL: [Self; 20] = [
        Self::GapIgnored,
        Self::MissingFragmentSkipped,
        Self::AckBeforeAttached,
        Self::PromotedBeforeHoldersSync,
        Self::AckBeforeSync,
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

/// A bug in the merge of damaged snapshots that can be planted, to prove that the checks find it.
///
/// It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeBug {
    /// A star resumes although no snapshot covers some keys.
    CommonHoleIgnored,
    /// A snapshot is merged although some writes after it are in no log.
    OutdatedSnapshotMerged,
    /// An object that was copied early counts as the position of the snapshot's scan.
    EarlyCopyTakenForScan,
}

impl MergeBug {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::CommonHoleIgnored, Self::OutdatedSnapshotMerged, Self::EarlyCopyTakenForScan];
}
