//! CRAQ in the world: the same faults and checks as for Star, and its own planted bugs.

use std::ops::Range;

use craq::protocol::{Bug, Reads};
use star_sim::{
    campaign::Mode,
    craq::Campaign,
    world::{Summary, faults::FaultKind},
};

/// Runs the seeds; says how to run the first that fails again.
fn run_all(campaign: Campaign, seeds: Range<u64>) -> Summary {
    let mut total = Summary::default();
    for seed in seeds {
        match campaign.run(seed) {
            Ok(summary) => total.add(&summary),
            Err(failure) => panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed)),
        }
    }
    // A world in which nothing breaks proves nothing.
    for (kind, count) in FaultKind::ALL.into_iter().zip(total.faults_by_kind) {
        let wanted = match kind {
            FaultKind::LastCopyLost
            | FaultKind::PlaneOlder
            | FaultKind::PlaneEmpty
            | FaultKind::StartAnew
            | FaultKind::FullStop
            | FaultKind::FullCrash
            | FaultKind::SlowDisk => false,
            FaultKind::Turnover => campaign.mode != Mode::Links,
            FaultKind::ControlCutOff | FaultKind::LongPause | FaultKind::Crash | FaultKind::Stop => {
                campaign.mode == Mode::Churn
            }
            _ => true,
        };
        assert_eq!(count > 10, wanted, "{count} times {kind:?}");
    }
    total
}

#[test]
fn heads_change_while_chains_work() {
    let total = run_all(Campaign { mode: Mode::Turnover, ..Campaign::default() }, 0..200);
    assert!(total.faults > 400 && total.views > 300, "{total:?}");
}

#[test]
fn plain_chain_replication_is_linearizable_as_well() {
    let reads = Some(Reads::Tail);
    let total = run_all(Campaign { mode: Mode::Churn, reads, ..Campaign::default() }, 1_000..1_060);
    assert!(total.operations > 5_000, "{total:?}");
}

#[test]
fn the_same_seed_is_the_same_run() {
    let campaign = Campaign { mode: Mode::Churn, ..Campaign::default() };
    for seed in 0..10 {
        assert_eq!(campaign.run(seed).ok(), campaign.run(seed).ok(), "seed {seed}");
    }
}

/// A bug, where it shows, the words of a check that finds it, and seeds that are enough.
const STATED: [(Bug, Mode, &str, Range<u64>); 13] = [
    (Bug::AckBeforeTail, Mode::Links, "committed on all members", 0..10),
    (Bug::DirtyReadAtOnce, Mode::Links, "not linearizable", 0..10),
    (Bug::NewTailKeepsOld, Mode::Turnover, "agreement", 0..200),
    (Bug::NewTailKeepsOld, Mode::Churn, "not pending", 0..30),
    (Bug::NotResentToSuccessor, Mode::Turnover, "no progress", 0..20),
    (Bug::KeepsOwnPending, Mode::Turnover, "agreement", 0..30),
    (Bug::KeepsOwnPending, Mode::Turnover, "committed on all members", 0..60),
    (Bug::LeaseIgnored, Mode::Churn, "lease exclusion", 0..10),
    (Bug::RequestIdForgotten, Mode::Turnover, "exactly once", 0..10),
    (Bug::RequestIdForgotten, Mode::Links, "and then", 0..30),
    (Bug::VersionReused, Mode::Links, "version monotone", 0..5),
    (Bug::ResurrectedByCatchUp, Mode::Churn, "clean means latest", 0..30),
    (Bug::OwnWritesNotResent, Mode::Links, "no progress", 0..10),
];

/// It takes a new tail that is still joining and a lost acknowledgement before: about one seed in four hundred. It is shown
/// message by message in `craq/tests/chain.rs`.
const TOO_RARE: Bug = Bug::TailAnswersEarly;

#[test]
fn each_planted_bug_is_found_by_its_check() {
    for (bug, mode, words, seeds) in STATED {
        let sound = Campaign { mode, ..Campaign::default() };
        let campaign = Campaign { bug: Some(bug), ..sound };
        let finds = |seed: &u64| campaign.run(*seed).is_err_and(|failure| failure.what.contains(words));
        let found = seeds.clone().find(finds);
        let seed = found.unwrap_or_else(|| panic!("{bug:?} was not found as {words:?} in seeds {seeds:?}"));
        if let Err(failure) = sound.run(seed) {
            panic!("seed {seed} shows nothing about {bug:?}: it fails without it, {failure}");
        }
    }
}

#[test]
fn every_bug_is_stated() {
    for bug in Bug::ALL {
        assert!(bug == TOO_RARE || STATED.iter().any(|(stated, ..)| *stated == bug), "{bug:?} has no check");
    }
}

mod soak {
    use super::*;

    #[test]
    fn links_break_and_servers_pause() {
        let total = run_all(Campaign::default(), 0..200);
        assert!(total.faults > 600 && total.lost > 3_000 && total.operations > 25_000, "{total:?}");
    }

    #[test]
    fn nodes_of_the_chain_are_lost_and_come_back_at_its_tail() {
        let total = run_all(Campaign { mode: Mode::Churn, ..Campaign::default() }, 0..250);
        assert!(total.faults > 600 && total.views > 2_000, "{total:?}");
    }
}
