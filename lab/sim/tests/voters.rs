//! The control plane's membership changes are safe and end, and the simulation finds each planted bug.

use star_sim::voters::{Bug, run};

/// `make soak` runs 10,000.
const SEEDS: u64 = 500;
/// The rarest bug shows in about one seed of a thousand.
const PLANTED_SEEDS: u64 = 10_000;

#[test]
fn membership_changes_lose_no_entry_and_end() {
    let (mut changes, mut losses) = (0, 0);
    for seed in 0..SEEDS {
        let summary = run(seed, None, false).unwrap_or_else(|why| panic!("sim_voters --seed {seed}: {why}"));
        (changes, losses) = (changes + summary.voter_changes, losses + summary.lost_voters);
    }
    assert!(changes > SEEDS && losses > SEEDS / 2, "only {changes} changes and {losses} lost disks of voters");
}

/// The search for these takes too long for the gate.
const RARE_BUGS: [Bug; 3] = [Bug::MembershipSentBeforeSync, Bug::DemotionSentBeforeCommit, Bug::LearnersCountAsVoters];

/// Random faults do not find this one, so a scripted test of the model does.
const TOO_RARE: Bug = Bug::EarlierTermAnnounced;

#[test]
fn each_frequent_planted_bug_is_found_by_its_check() {
    assert_found(Bug::ALL.into_iter().filter(|bug| !RARE_BUGS.contains(bug) && *bug != TOO_RARE));
}

fn assert_found(bugs: impl IntoIterator<Item = Bug>) {
    for bug in bugs {
        let check = match bug {
            Bug::StoreIdReused | Bug::MembershipSentBeforeSync | Bug::LearnersCountAsVoters => "entry is lost",
            _ => "no progress",
        };
        let is_found = |seed| run(seed, Some(bug), false).is_err_and(|why| why.contains(check));
        assert!((0..PLANTED_SEEDS).any(is_found), "{bug:?} was not found as {check:?}");
    }
}

mod soak {
    use super::*;

    #[test]
    fn each_rare_planted_bug_is_found_by_its_check() {
        assert_found(RARE_BUGS);
    }
}
