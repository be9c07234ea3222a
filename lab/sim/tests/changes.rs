//! Simulates readers of watches and feeds, while the change logs overflow and servers fail.

use star_sim::{
    campaign::{Campaign, Mode},
    world::{ChangeCounts, Summary, faults::FaultKind},
};

use crate::star::run_seeds;

const SEEDS: u64 = 16;

/// Runs seeds, and requires that the readers met segments, logs from other processes, and gaps.
fn run(like: Campaign) -> Summary {
    let total = run_seeds(Campaign { changes: true, ..like }, 0..SEEDS);
    let ChangeCounts { watched, inherited, consumed, segments, watch_gaps, limit_gaps, replays, .. } = total.changes;
    assert!(![watched, inherited, consumed, segments, watch_gaps, limit_gaps, replays].contains(&0), "{total:?}");
    total
}

#[test]
fn readers_continue_at_servers_that_have_caught_up() {
    run(Campaign { mode: Mode::Churn, ..Campaign::default() });
}

#[test]
fn feeds_lose_nothing_when_all_servers_are_killed() {
    let total = run(Campaign { mode: Mode::Kills, journals: true, ..Campaign::default() });
    assert!(total.faults_by_kind[FaultKind::FullCrash as usize] > 0, "{total:?}");
}

#[test]
fn readers_learn_of_lost_writes() {
    let total = run(Campaign { mode: Mode::Kills, journals: true, disaster: true, ..Campaign::default() });
    assert!(total.changes.loss_gaps > 0, "{total:?}");
}
