//! Simulates clients that upload objects in chunks, stall and die, and give objects lifetimes, while wall clocks are wrong.

use star_protocol::ObjectBug;
use star_sim::{
    campaign::{Bug, Campaign, Mode},
    world::{ObjectCounts, Summary},
};

/// Runs seeds, and requires that their histories were judged.
fn run_seeds(like: Campaign, modes: &[Mode], seeds: u64) -> Summary {
    let mut total = Summary::default();
    for (mode, seed) in modes.iter().flat_map(|mode| (0..seeds).map(|seed| (*mode, seed))) {
        let campaign = Campaign { mode, objects: true, ..like };
        match campaign.run(seed) {
            Ok(summary) => total.add(&summary),
            Err(failure) => panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed)),
        }
    }
    assert_eq!(total.undecided, 0, "{total:?}");
    total
}

/// Runs seeds, and requires that they met every situation of uploads and lifetimes.
fn run(like: Campaign, modes: &[Mode], seeds: u64) {
    let total = run_seeds(like, modes, seeds);
    let ObjectCounts { uploads, abandoned, incomplete, assembled, replaced, due, no_space, .. } = total.objects;
    assert!([uploads, abandoned, incomplete, assembled, replaced, due].iter().all(|count| *count > 5), "{total:?}");
    assert!(no_space > 0, "{total:?}");
}

#[test]
fn updates_take_effect_once_while_servers_fail() {
    let plain = Campaign { updates: true, late: true, ..Campaign::default() };
    let on_disk = Campaign { journals: true, cold_keys: true, ..plain };
    for (campaign, mode) in [(plain, Mode::Churn), (on_disk, Mode::Kills)] {
        let total = run_seeds(campaign, &[Mode::Turnover, mode], 20);
        assert!(total.objects.increments > 1000 && total.objects.no_space > 0 && total.views > 100, "{total:?}");
    }
}

#[test]
fn wrong_updates_are_found() {
    for bug in [ObjectBug::UpdateIgnoresUncommitted, ObjectBug::OutdatedUpdateAccepted] {
        let campaign =
            Campaign { updates: true, mode: Mode::Turnover, bug: Some(Bug::Object(bug)), ..Campaign::default() };
        assert!((0..100).any(|seed| campaign.run(seed).is_err()), "{bug:?} was not found");
    }
}

mod soak {
    use super::*;

    #[test]
    fn a_server_that_counts_too_few_clocks_is_found_to_expire_early() {
        for bug in [ObjectBug::OwnClockTrusted, ObjectBug::OnlyMembersClocks] {
            let plain = Campaign { objects: true, witness: true, mode: Mode::Churn, ..Campaign::default() };
            let campaign = Campaign { servers: Some(2), bug: Some(Bug::Object(bug)), ..plain };
            let finds = |seed| campaign.run(seed).is_err_and(|failure| failure.what.contains("nothing expires early"));
            assert!((0..100).any(finds), "{bug:?} was not found");
        }
    }

    /// Every run with objects checks this property. These have the faults that make views small, or change the servers.
    #[test]
    fn nothing_expires_early_while_a_minority_of_clocks_is_wrong() {
        let plain = Campaign { objects: true, mode: Mode::Turnover, ..Campaign::default() };
        let campaigns = [
            Campaign { witness: true, servers: Some(2), ..plain },
            Campaign { moves: true, servers: Some(5), ..plain },
            Campaign { sick: true, mode: Mode::Churn, ..plain },
            Campaign { disaster: true, journals: true, ..plain },
            Campaign { late: true, mode: Mode::Kills, ..plain },
        ];
        for (campaign, seed) in campaigns.iter().flat_map(|campaign| (0..8).map(move |seed| (campaign, seed))) {
            if let Err(failure) = campaign.run(seed) {
                panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed));
            }
        }
    }

    #[test]
    fn objects_and_deadlines_survive_power_failures_and_damaged_journals() {
        run(
            Campaign { journals: true, damage: true, ..Campaign::default() },
            &[Mode::Turnover, Mode::Kills, Mode::Loss],
            60,
        );
    }

    #[test]
    fn objects_are_old_or_new_and_leave_no_chunks_while_servers_fail() {
        run(Campaign::default(), &[Mode::Turnover, Mode::Churn, Mode::Kills], 40);
    }
}
