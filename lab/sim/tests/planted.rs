//! Every planted bug is found, by the check that is there for it, within the stated number of seeds: what the checks
//! cannot find, they do not check. The same seed without the bug must pass, or the finding says nothing.

use star_protocol::{
    Bug as Star, CatchUpBug as CatchUp, ChangeBug as Change, DropBug, IndexBug as Index, JournalBug as Journal,
    MergeBug as Merge, ObjectBug as Object, RecoveryBug,
};
use star_sim::{
    campaign::{Bug, Campaign, Mode},
    world::settings::{ControlBug as Control, DemotionBug, DiskBug as Disk, MoveBug, SettingsBug, WitnessBug},
};

/// A bug, where it shows, the words of a check that finds it, and how many seeds are enough.
const STATED: [(Bug, Mode, &str, u64); 39] = [
    (Bug::Star(Star::AckBeforeDirty), Mode::Turnover, "not recorded as dirty", 5),
    (Bug::Star(Star::DirtyReadAtOnce), Mode::Turnover, "not linearizable", 10),
    (Bug::Star(Star::VersionReused), Mode::Turnover, "version monotone", 5),
    (Bug::Star(Star::VersionReused), Mode::Turnover, "clean means latest", 60),
    (Bug::Star(Star::RequestIdForgotten), Mode::Turnover, "exactly once", 20),
    (Bug::Star(Star::RequestIdForgotten), Mode::Turnover, "and then", 20),
    (Bug::Star(Star::MajorityCommits), Mode::Turnover, "committed on all members", 5),
    (Bug::Star(Star::InstallKeepsOwnStamps), Mode::Turnover, "agreement", 40),
    (Bug::Star(Star::LeaseIgnored), Mode::Churn, "lease exclusion", 10),
    (Bug::Star(Star::EarlyPromotion), Mode::Churn, "clean means latest", 10),
    (Bug::Star(Star::FoundingKeepsObjects), Mode::Loss, "agreement", 190),
    (Bug::Star(Star::FoundingKeepsObjects), Mode::Loss, "clean means latest", 300),
    (Bug::Star(Star::JoiningServesReads), Mode::Churn, "not linearizable", 60),
    (Bug::Star(Star::ResurrectedByCatchUp), Mode::Churn, "clean means latest", 30),
    (Bug::Star(Star::ChangesLostInScan), Mode::Churn, "clean means latest", 400),
    (Bug::Star(Star::SessionsLostAtTakeover), Mode::Turnover, "exactly once", 60),
    (Bug::Star(Star::SessionsLostAtTakeover), Mode::Turnover, "and then", 100),
    (Bug::Star(Star::SessionsLostAtTakeover), Mode::Churn, "remembers other results", 20),
    (Bug::Star(Star::SessionsLostAtCatchUp), Mode::Churn, "remembers other results", 10),
    (Bug::Star(Star::FutureIdAccepted), Mode::Turnover, "exactly once", 120),
    (Bug::Star(Star::FloorIgnored), Mode::Turnover, "exactly once", 200),
    (Bug::Star(Star::KeptUncompared), Mode::Churn, "clean means latest", 60),
    (Bug::Star(Star::KeptThoughDeleted), Mode::Churn, "clean means latest", 60),
    (Bug::Star(Star::DroppedRemembered), Mode::Turnover, "clean means latest", 60),
    (Bug::Star(Star::OwnWritesNotResent), Mode::Links, "the buffer drains", 10),
    (Bug::Star(Star::UnstampedKeptOfDeadOrigin), Mode::Slow, "the buffer drains", 120),
    (Bug::Star(Star::VersionFloorForgotten), Mode::Links, "version monotone", 10),
    (Bug::Star(Star::VersionFloorForgotten), Mode::Links, "clean means latest", 60),
    (Bug::Control(Control::LeaseRevived), Mode::Churn, "committed on all members", 60),
    (Bug::Control(Control::EvictionBeforeLeaseEnd), Mode::Churn, "committed on all members", 20),
    (Bug::Control(Control::LeaseBeforeViews), Mode::Churn, "committed on all members", 60),
    (Bug::Control(Control::LeaverTakenOut), Mode::Loss, "committed on all members", 600),
    (Bug::Control(Control::OldStateFollowed), Mode::Loss, "lease exclusion", 10),
    (Bug::Star(Star::ReadyNotedLate), Mode::Loss, "committed on all members", 300),
    (Bug::Star(Star::EpochNotedLate), Mode::Loss, "committed on all members", 800),
    (Bug::Star(Star::WholeIgnored), Mode::Loss, "agreement", 2000),
    (Bug::Star(Star::ResumedSessionsNew), Mode::Loss, "exactly once", 300),
    (Bug::Control(Control::ClaimKept), Mode::Loss, "committed on all members", 40),
    (Bug::Control(Control::LivingNotAsked), Mode::Kills, "committed on all members", 400),
];

/// The same with servers that have journals.
const WITH_JOURNALS: [(Bug, Mode, &str, u64); 20] = [
    (Bug::Journal(Journal::AckBeforeSync), Mode::Churn, "committed on all members", 500),
    (Bug::Journal(Journal::OwnAckBeforeSync), Mode::Churn, "committed on all members", 10),
    (Bug::Journal(Journal::GreetingBeforeSync), Mode::Churn, "committed on all members", 20),
    (Bug::Journal(Journal::ServesBeforeSync), Mode::Churn, "committed on all members", 400),
    (Bug::Journal(Journal::ResultsNotInJournal), Mode::Churn, "remembers other results", 10),
    (Bug::Journal(Journal::FloorNotInJournal), Mode::Churn, "version monotone", 40),
    (Bug::Journal(Journal::ReadyNotInJournal), Mode::Links, "committed on all members", 10),
    (Bug::Journal(Journal::ReadyTakenForCommitted), Mode::Churn, "committed on all members", 20),
    (Bug::Journal(Journal::OwnWritesStayOwn), Mode::Churn, "buffer accounting", 20),
    (Bug::Journal(Journal::CopiesNotInJournal), Mode::Churn, "clean means latest", 20),
    (Bug::Journal(Journal::SnapshotLacksResults), Mode::Churn, "remembers other results", 20),
    (Bug::Control(Control::SameEpochAgain), Mode::Churn, "agreement", 10),
    (Bug::Control(Control::OwnLeaseIgnored), Mode::Loss, "the store of an earlier incarnation", 60),
    (Bug::Control(Control::StoppingAgain), Mode::Churn, "no progress", 10),
    (Bug::Control(Control::DocumentForgotten), Mode::Loss, "lease exclusion", 40),
    (Bug::Control(Control::AnyJournalTrusted), Mode::Churn, "committed on all members", 200),
    (Bug::Control(Control::StrangerRevives), Mode::Churn, "committed on all members", 10),
    (Bug::Disk(Disk::FailedSyncBelieved), Mode::Churn, "committed on all members", 10),
    (Bug::Disk(Disk::FailedSyncBelieved), Mode::Links, "committed on all members", 10),
    (Bug::Disk(Disk::DamageIgnored), Mode::Loss, "committed on all members", 20),
];

/// The same with servers that acknowledge before they sync.
const SYNCED_SOON: [(Bug, Mode, &str, u64); 2] = [
    (Bug::Disk(Disk::MissingEndIgnored), Mode::Kills, "committed on all members", 400),
    (Bug::Journal(Journal::TailForgotten), Mode::Kills, "committed on all members", 10),
];

/// The bugs that need damaged disks to show.
const WITH_DAMAGE: [(Bug, Mode, &str, u64); 5] = [
    (Bug::Control(Control::LogsNotCompared), Mode::Kills, "committed on all members", 100),
    (Bug::Control(Control::DamagedKeepsPlace), Mode::Kills, "committed on all members", 100),
    (Bug::Control(Control::LossUnguarded), Mode::Kills, "no loss without consent", 60),
    (Bug::Journal(Journal::GapIgnored), Mode::Kills, "agreement", 200),
    (Bug::Journal(Journal::MissingFragmentSkipped), Mode::Kills, "clean means latest", 400),
];

/// The bugs that need holes in snapshots to show.
const WITH_HOLES: [(Bug, Mode, &str, u64); 1] = [(Bug::Merge(Merge::CommonHoleIgnored), Mode::Kills, "agreement", 20)];

/// The bugs that need a disaster to show.
const WITH_DISASTERS: [(Bug, Mode, &str, u64); 6] = [
    (Bug::Recovery(RecoveryBug::TailKeepsVersions), Mode::Kills, "version monotone", 600),
    (Bug::Control(Control::SurvivorsNotAwaited), Mode::Kills, "best surviving copy", 200),
    (Bug::Control(Control::ShortestCopyResumed), Mode::Kills, "best surviving copy", 100),
    (Bug::Control(Control::MissingStarReset), Mode::Kills, "no loss without consent", 200),
    (Bug::Control(Control::VersionsNotSkipped), Mode::Kills, "versions skip a disaster", 400),
    (Bug::Control(Control::LostServerAdmitted), Mode::Kills, "a lost server keeps its data", 20),
];

/// The bugs of chunks and expiry.
const WITH_OBJECTS: [(Bug, Mode, &str, u64); 11] = [
    (Bug::Object(Object::ChunksNotChecked), Mode::Turnover, "a head has all its chunks", 5),
    (Bug::Object(Object::UncommittedDeleteIgnored), Mode::Turnover, "a head has all its chunks", 20),
    (Bug::Object(Object::UncommittedReferenceIgnored), Mode::Turnover, "a head has all its chunks", 20),
    (Bug::Object(Object::HoldKeepsNothing), Mode::Turnover, "a hold keeps its chunks", 30),
    (Bug::Object(Object::GarbageKept), Mode::Turnover, "an unreferenced chunk is left", 5),
    (Bug::Object(Object::ExpiredOnlyByReads), Mode::Turnover, "is left at server", 5),
    (Bug::Object(Object::ExpiredByOwnClock), Mode::Turnover, "not linearizable", 20),
    (Bug::Object(Object::OwnClockTrusted), Mode::Turnover, "nothing expires early", 60),
    (Bug::Object(Object::DueObjectServed), Mode::Turnover, "no read after the deadline", 20),
    (Bug::Object(Object::DeadlineByOwnClock), Mode::Turnover, "a deadline follows from the lifetime", 40),
    (Bug::Object(Object::TimesNotCopied), Mode::Turnover, "replicas agree on times", 20),
];

/// The bugs of the leader's batches, and of the rule for reads.
const OF_BATCHES: [(Bug, Mode, &str, u64); 4] = [
    (Bug::Star(Star::UncommittedAnnounced), Mode::Links, "committed on all members", 10),
    (Bug::Star(Star::EpochMissingFromBatches), Mode::Turnover, "agreement", 100),
    (Bug::Star(Star::GapInOrderIgnored), Mode::Links, "agreement", 10),
    (Bug::Star(Star::PromiseForgottenAtTakeover), Mode::Turnover, "not linearizable", 200),
];

/// The bugs of keys on disk. `index_rules.rs` has scripts for the others.
const WITH_COLD_KEYS: [(Bug, Mode, &str, u64); 5] = [
    (Bug::Index(Index::ReadWithoutKey), Mode::Churn, "not linearizable", 10),
    (Bug::Index(Index::StampWithoutKey), Mode::Churn, "a hold keeps its chunks", 30),
    (Bug::Index(Index::HeadWithoutChunks), Mode::Churn, "a hold keeps its chunks", 10),
    (Bug::Index(Index::ListWithoutKeys), Mode::Churn, "not linearizable", 10),
    (Bug::Index(Index::PartWithoutKeys), Mode::Churn, "clean means latest", 10),
];

/// The bugs of servers whose settings differ.
const WITH_SETTINGS: [(Bug, Mode, &str, u64); 2] = [
    (Bug::Settings(SettingsBug::OwnReplicasUsed), Mode::Churn, "no plan lowers the number of copies", 15),
    (Bug::Settings(SettingsBug::OutdatedReplicasUsed), Mode::Links, "no plan lowers the number of copies", 40),
];

/// The bugs that need a witness to show.
const WITH_WITNESS: [(Bug, Mode, &str, u64); 2] = [
    (Bug::Witness(WitnessBug::WitnessGivenStar), Mode::Churn, "a witness holds no shard", 5),
    (Bug::Witness(WitnessBug::WitnessCountedAsCopy), Mode::Links, "a witness is no copy", 200),
];

/// The bugs that need a sick server to show.
const WITH_SICK_SERVER: [(Bug, Mode, &str, u64); 4] = [
    (Bug::Demotion(DemotionBug::SlowPeerIgnored), Mode::Links, "writes recover from a sick server", 20),
    (Bug::Demotion(DemotionBug::FlappingIgnored), Mode::Links, "writes recover from a sick server", 40),
    (Bug::Demotion(DemotionBug::NeverReadmitted), Mode::Links, "no progress", 20),
    (Bug::Demotion(DemotionBug::MinimumIgnored), Mode::Links, "a demotion keeps a majority", 200),
];

/// The bugs of the minimum of copies.
const WITH_MIN_COPIES: [(Bug, Mode, &str, u64); 4] = [
    (Bug::Star(Star::OrderedBelowMinimum), Mode::Churn, "two copies", 60),
    (Bug::Star(Star::AcknowledgedBelowMinimum), Mode::Churn, "two copies", 100),
    (Bug::Star(Star::SecondCopyDiscarded), Mode::Churn, "two copies", 300),
    (Bug::Star(Star::CatchUpDropsSecondCopy), Mode::Kills, "two copies", 100),
];

/// The bugs that show when the disk of a shard's only holder is destroyed.
const WITH_LOST_DISK: [(Bug, Mode, &str, u64); 1] =
    [(Bug::Star(Star::MixedCopyNotOffered), Mode::Kills, "one lost disk", 100)];

#[test]
fn each_planted_bug_of_a_lost_disk_is_found_by_its_check() {
    are_found(&WITH_LOST_DISK, Campaign { lose_disk: true, journals: true, servers: Some(3), ..Campaign::default() });
}

/// The bugs of parallel moves.
const WITH_PARALLEL_MOVES: [(Bug, Mode, &str, u64); 4] = [
    (Bug::Move(MoveBug::SpaceIgnored), Mode::Links, "a move fits", 20),
    (Bug::Move(MoveBug::PendingCopiesIgnored), Mode::Churn, "a move fits", 100),
    (Bug::Move(MoveBug::TwoMembersLeave), Mode::Links, "no move lowers the number of copies", 20),
    (Bug::Move(MoveBug::ReceiverUnbounded), Mode::Links, "a server receives few shards at once", 60),
];

/// The bugs of watches and feeds: without journals, with them, and after a disaster.
const WITH_READERS: [(Bug, Mode, &str, u64); 3] = [
    (Bug::Change(Change::CopiedChangesOmitted), Mode::Churn, "no silent gap", 30),
    (Bug::Change(Change::ChangesNotArchived), Mode::Links, "no silent gap", 10),
    (Bug::Change(Change::LimitLeavesNoGap), Mode::Links, "no silent gap", 10),
];
const WITH_SAVED_LOGS: [(Bug, Mode, &str, u64); 1] =
    [(Bug::Change(Change::LogNotInSnapshot), Mode::Kills, "a feed loses nothing", 10)];
const WITH_LOST_CHANGES: [(Bug, Mode, &str, u64); 1] =
    [(Bug::Change(Change::HistoryKeptAfterLoss), Mode::Kills, "a loss begins a new history", 30)];

/// `star_protocol::journal` has a script for each.
const DROP_SCRIPTS: [DropBug; 5] = [
    DropBug::UnconfirmedMemberIgnored,
    DropBug::DamageIgnored,
    DropBug::MissingReplicaIgnored,
    DropBug::OrderKept,
    DropBug::CatchUpDuringDrop,
];

/// Those that hardly any seed shows; `view_rules.rs` has a script for each.
const VIEW_SCRIPTS: [Star; 3] = [Star::EpochMissingFromAcks, Star::StaleInstallAccepted, Star::BaseIgnored];

/// Those that hardly any seed shows; `object_rules.rs` has a script for each.
const OBJECT_SCRIPTS: [Object; 13] = [
    Object::UpdateIgnoresUncommitted,
    Object::OutdatedUpdateAccepted,
    Object::DueObjectUpdated,
    Object::EarlierTimesIgnored,
    Object::FenceIgnored,
    Object::ReferencesNotRechecked,
    Object::ExpiryUnconditional,
    Object::ConditionSeesDueObject,
    Object::ReadNotPostponed,
    Object::UncommittedDeadlineIgnored,
    Object::DeadlineWithoutMajority,
    Object::OnlyMembersClocks,
    Object::JumpFollowed,
];

/// Those that hardly any seed shows; `star_protocol::journal` and `star/control/tests/first_lease.rs` have their histories as tests.
const HISTORIES: [Bug; 11] = [
    Bug::CatchUp(CatchUp::StoredPrefixNotLogged),
    Bug::Merge(Merge::OutdatedSnapshotMerged),
    Bug::Merge(Merge::EarlyCopyTakenForScan),
    Bug::Control(Control::NewcomerTakenOut),
    Bug::Journal(Journal::AckBeforeAttached),
    Bug::Journal(Journal::PromotedBeforeHoldersSync),
    Bug::Star(Star::OlderSourceTaken),
    Bug::Journal(Journal::JoiningKeepsTail),
    Bug::Journal(Journal::GoalNotInJournal),
    Bug::Journal(Journal::CopiesTakenForOld),
    Bug::Journal(Journal::SettledBeforeJoined),
];

/// Where one of the bugs is not found as stated, says so of all.
fn are_found(stated: &[(Bug, Mode, &str, u64)], like: Campaign) {
    let mut missed = Vec::new();
    for (bug, mode, words, seeds) in stated {
        let sound = Campaign { mode: *mode, ..like };
        let campaign = Campaign { bug: Some(*bug), ..sound };
        let finds = |seed: &u64| campaign.run(*seed).is_err_and(|failure| failure.what.contains(words));
        match (0..*seeds).find(finds) {
            None => missed.push(format!("{bug:?} was not found as {words:?} in {seeds} seeds")),
            Some(seed) => {
                if let Err(failure) = sound.run(seed) {
                    missed.push(format!("seed {seed} shows nothing about {bug:?}: it fails without it, {failure}"));
                }
            }
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

/// The search for a bug that needs so many seeds takes too long for the gate.
const RARE_SEEDS: u64 = 200;

#[test]
fn each_frequent_planted_bug_is_found_by_its_check() {
    let (rare, frequent): (Vec<_>, Vec<_>) = STATED.into_iter().partition(|(.., seeds)| *seeds >= RARE_SEEDS);
    for (bug, _, words, _) in rare {
        assert!(frequent.iter().any(|(_, _, other, _)| *other == words), "only rare bugs test the check of {bug:?}");
    }
    are_found(&frequent, Campaign::default());
}

#[test]
fn each_planted_bug_of_journals_is_found_by_its_check() {
    are_found(&WITH_JOURNALS, Campaign { journals: true, ..Campaign::default() });
    are_found(&SYNCED_SOON, Campaign { journals: true, soon: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_recovery_is_found_by_its_check() {
    are_found(&WITH_DAMAGE, Campaign { journals: true, damage: true, ..Campaign::default() });
    are_found(&WITH_HOLES, Campaign { journals: true, holes: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_disaster_recovery_is_found_by_its_check() {
    are_found(&WITH_DISASTERS, Campaign { journals: true, disaster: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_objects_is_found_by_its_check() {
    are_found(&WITH_OBJECTS, Campaign { objects: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_batches_is_found_by_its_check() {
    are_found(&OF_BATCHES, Campaign { laps: true, late: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_keys_on_disk_is_found_by_its_check() {
    are_found(&WITH_COLD_KEYS, Campaign { cold_keys: true, journals: true, objects: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_settings_is_found_by_its_check() {
    are_found(&WITH_SETTINGS, Campaign { settings: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_the_witness_is_found_by_its_check() {
    are_found(&WITH_WITNESS, Campaign { witness: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_demotions_is_found_by_its_check() {
    are_found(&WITH_SICK_SERVER, Campaign { sick: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_the_minimum_of_copies_is_found_by_its_check() {
    are_found(&WITH_MIN_COPIES, Campaign { min_copies: true, journals: true, servers: Some(3), ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_moves_is_found_by_its_check() {
    are_found(&WITH_PARALLEL_MOVES, Campaign { parallel_moves: true, ..Campaign::default() });
}

#[test]
fn each_planted_bug_of_watches_and_feeds_is_found_by_its_check() {
    let like = Campaign { changes: true, ..Campaign::default() };
    are_found(&WITH_READERS, like);
    are_found(&WITH_SAVED_LOGS, Campaign { journals: true, ..like });
    are_found(&WITH_LOST_CHANGES, Campaign { journals: true, disaster: true, ..like });
}

#[test]
fn every_bug_is_stated() {
    let stated: Vec<Bug> = STATED
        .iter()
        .chain(&WITH_JOURNALS)
        .chain(&SYNCED_SOON)
        .chain(&WITH_DAMAGE)
        .chain(&WITH_HOLES)
        .chain(&WITH_DISASTERS)
        .chain(&WITH_OBJECTS)
        .chain(&OF_BATCHES)
        .chain(&WITH_COLD_KEYS)
        .chain(&WITH_SETTINGS)
        .chain(&WITH_WITNESS)
        .chain(&WITH_SICK_SERVER)
        .chain(&WITH_MIN_COPIES)
        .chain(&WITH_LOST_DISK)
        .chain(&WITH_PARALLEL_MOVES)
        .chain(&WITH_READERS)
        .chain(&WITH_SAVED_LOGS)
        .chain(&WITH_LOST_CHANGES)
        .map(|(stated, ..)| *stated)
        .chain(HISTORIES)
        .chain([Index::DamagedCopyKept, Index::RequestNumbersReused].map(Bug::Index))
        .chain(DROP_SCRIPTS.map(Bug::Drop))
        .chain(VIEW_SCRIPTS.map(Bug::Star))
        .chain(OBJECT_SCRIPTS.map(Bug::Object))
        .collect();
    for bug in Bug::all() {
        assert!(stated.contains(&bug), "{bug:?} has no check");
    }
}

mod soak {
    use super::*;

    #[test]
    fn each_rare_planted_bug_is_found_by_its_check() {
        let rare: Vec<_> = STATED.into_iter().filter(|(.., seeds)| *seeds >= RARE_SEEDS).collect();
        are_found(&rare, Campaign::default());
    }
}
