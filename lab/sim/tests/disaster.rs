//! Simulates disasters: some servers and the control plane's majority are lost, and the survivors recover from an old cluster document.

use star_sim::{
    campaign::{Campaign, Mode},
    world::Summary,
};

fn run(mode: Mode, journals: bool, soon: bool, seeds: u64) -> Summary {
    let campaign = Campaign { mode, journals, soon, disaster: true, ..Campaign::default() };
    let mut total = Summary::default();
    for seed in 0..seeds {
        match campaign.run(seed) {
            Ok(summary) => total.add(&summary),
            Err(failure) => panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed)),
        }
    }
    total
}

mod soak {
    use super::*;

    #[test]
    fn survivors_with_journals_lose_nothing_that_one_of_them_held() {
        for (mode, soon) in [(Mode::Churn, false), (Mode::Kills, false), (Mode::Kills, true)] {
            let total = run(mode, true, soon, 100);
            assert!(total.disasters - total.lossy_disasters > 20 && total.lossy_disasters > 5, "{total:?}");
            assert!(total.keys > 60 && (soon || total.refused > 10), "{total:?}");
        }
    }

    #[test]
    fn survivors_without_journals_resume_from_their_stores() {
        let total = run(Mode::Kills, false, false, 150);
        assert!(total.disasters >= 150 && total.resumed > 150 && total.refused > 10, "{total:?}");
    }
}
