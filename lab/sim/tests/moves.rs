//! Simulates several stars that move at once, between servers of which one has little space.

use star_sim::campaign::{Campaign, Mode};

#[test]
fn parallel_moves_fit_and_lose_nothing() {
    for (mode, journals) in [(Mode::Links, false), (Mode::Churn, false), (Mode::Churn, true), (Mode::Kills, true)] {
        let campaign = Campaign { mode, journals, parallel_moves: true, ..Campaign::default() };
        if let Some((seed, failure)) = campaign.first_failure(0..15) {
            panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed));
        }
    }
}
