//! Simulates clusters with a minimum of copies, in which no acknowledged write may depend on one disk.

use star_sim::campaign::{Campaign, Mode};

fn assert_passes(campaigns: &[Campaign], seeds: u64) {
    for campaign in campaigns.iter().map(|campaign| Campaign { min_copies: true, ..*campaign }) {
        if let Some((seed, failure)) = campaign.first_failure(0..seeds) {
            panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed));
        }
    }
}

#[test]
fn an_acknowledged_write_has_two_copies_in_every_mode() {
    let in_mode = |journals| Mode::ALL.map(|mode| Campaign { mode, journals, ..Campaign::default() });
    assert_passes(&in_mode(true), 12);
    assert_passes(&in_mode(false), 4);
}

#[test]
fn an_acknowledged_write_has_two_copies_with_every_further_fault() {
    let churn = Campaign { mode: Mode::Churn, journals: true, ..Campaign::default() };
    let campaigns = [
        Campaign { sick: true, ..churn },
        Campaign { witness: true, ..churn },
        Campaign { settings: true, ..churn },
        Campaign { parallel_moves: true, ..churn },
    ];
    assert_passes(&campaigns, 6);
    let mixed = Campaign { mixed: true, damage: true, ..churn };
    assert_passes(&[mixed, Campaign { mode: Mode::Kills, ..mixed }], 30);
}

/// Runs seeds until `disks` of them have lost a disk and checked a shard.
fn assert_survives_lost_disks(campaign: Campaign, disks: usize) {
    let campaign = Campaign { journals: true, lose_disk: true, ..campaign };
    let run = |seed| campaign.run(seed).unwrap_or_else(|failure| panic!("{failure}\n{}", campaign.replay(seed)));
    let lost = (0..100).filter(|seed| run(*seed).lost_disks > 0).take(disks).count();
    assert_eq!(lost, disks, "too few runs lose a disk:{}", campaign.options());
}

#[test]
fn no_acknowledged_write_is_lost_with_one_disk_in_any_mode() {
    for mode in Mode::ALL {
        assert_survives_lost_disks(Campaign { mode, servers: Some(3), ..Campaign::default() }, 4);
    }
}

#[test]
fn no_acknowledged_write_is_lost_with_one_disk_and_every_further_fault() {
    let kills = Campaign { mode: Mode::Kills, ..Campaign::default() };
    let churn = Campaign { mode: Mode::Churn, ..kills };
    let campaigns = [
        Campaign { objects: true, ..kills },
        Campaign { settings: true, ..kills },
        Campaign { disaster: true, ..kills },
        Campaign { damage: true, ..kills },
        Campaign { holes: true, ..kills },
        Campaign { soon: true, ..churn },
        Campaign { backups: true, ..churn },
        Campaign { witness: true, ..churn },
        Campaign { mixed: true, damage: true, ..churn },
    ];
    for campaign in campaigns {
        assert_survives_lost_disks(campaign, 3);
    }
}
