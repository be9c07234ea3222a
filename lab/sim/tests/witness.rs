//! Simulates clusters with a witness, through crashes, full stops, lost copies, moves and disasters.

use star_sim::campaign::{Campaign, Mode};

#[test]
fn a_witness_never_gets_a_star_and_the_others_keep_all_objects() {
    let with_witness = Campaign { witness: true, journals: true, ..Campaign::default() };
    for campaign in [
        Campaign { mode: Mode::Churn, servers: Some(2), ..with_witness },
        Campaign { mode: Mode::Kills, servers: Some(2), damage: true, ..with_witness },
        Campaign { mode: Mode::Loss, journals: false, ..with_witness },
        Campaign { mode: Mode::Churn, moves: true, ..with_witness },
        Campaign { mode: Mode::Kills, disaster: true, ..with_witness },
    ] {
        if let Some((seed, failure)) = campaign.first_failure(0..15) {
            panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed));
        }
    }
}
