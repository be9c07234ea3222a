//! Simulates a slow or flapping server, alone and among other faults.

use star_sim::campaign::{Campaign, Mode};

/// Runs the first seeds, and returns how many of them had a demotion.
fn runs_with_demotion(campaign: Campaign, seeds: u64) -> usize {
    let demotions = (0..seeds).map(|seed| match campaign.run(seed) {
        Ok(summary) => summary.demotions,
        Err(failure) => panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed)),
    });
    demotions.filter(|count| *count > 0).count()
}

#[test]
fn a_sick_server_is_demoted_and_writes_recover() {
    let sick = Campaign { sick: true, journals: true, ..Campaign::default() };
    assert!(runs_with_demotion(sick, 12) >= 4);
    assert!(runs_with_demotion(Campaign { laps: true, journals: false, ..sick }, 6) >= 2);
}

#[test]
fn demotions_among_other_faults_cause_no_stale_read() {
    let sick = Campaign { sick: true, journals: true, mode: Mode::Churn, ..Campaign::default() };
    let campaigns = [sick, Campaign { mode: Mode::Kills, ..sick }, Campaign { journals: false, ..sick }];
    assert!(campaigns.map(|campaign| runs_with_demotion(campaign, 6)).iter().sum::<usize>() >= 3);
}
