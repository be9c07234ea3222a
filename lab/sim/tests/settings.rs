//! Simulates servers whose files have different values of `replicas`, while an operator changes the cluster's value.

use star_sim::campaign::{Campaign, Mode};

#[test]
fn stars_keep_the_clusters_number_of_copies_whatever_the_files_say() {
    for (mode, journals, moves) in [(Mode::Churn, false, false), (Mode::Churn, true, true), (Mode::Kills, true, false)]
    {
        let campaign = Campaign { mode, journals, moves, settings: true, ..Campaign::default() };
        if let Some((seed, failure)) = campaign.first_failure(0..30) {
            panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed));
        }
    }
}
