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

#[test]
fn no_acknowledged_write_is_lost_with_the_disk_of_the_only_holder() {
    for mode in [Mode::Churn, Mode::Kills] {
        let campaign = Campaign { mode, journals: true, lose_disk: true, servers: Some(3), ..Campaign::default() };
        let run = |seed| campaign.run(seed).unwrap_or_else(|failure| panic!("{failure}\n{}", campaign.replay(seed)));
        assert!((0..40).map(|seed| run(seed).lost_disks).sum::<u64>() >= 3, "too few runs lose a disk");
    }
}
