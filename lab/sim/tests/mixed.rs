//! Simulates each mode with flags that the seed draws, so that few seeds make every feature meet every other.

use star_sim::{
    campaign::{Campaign, Mode},
    world::{ObjectCounts, Summary, faults::FaultKind},
};

use crate::star::run_seeds;

const SEEDS: u64 = 200;

fn mixed(mode: Mode) -> Campaign {
    Campaign { mode, journals: true, damage: true, mixed: true, ..Campaign::default() }
}

/// Each mode has seeds of its own, and so other combinations.
fn seeds(mode: Mode) -> std::ops::Range<u64> {
    let first = mode as u64 * SEEDS;
    first..first + SEEDS
}

/// Runs a mode's seeds, and requires that they met these faults, and what each flag is for.
fn run(mode: Mode, faults: &[FaultKind]) -> Summary {
    let total = run_seeds(mixed(mode), seeds(mode));
    assert_eq!(total.undecided, 0, "{total:?}");
    for kind in faults.iter().chain(&[FaultKind::CutOneWay, FaultKind::Pause, FaultKind::Crash, FaultKind::SlowDisk]) {
        assert!(total.faults_by_kind[*kind as usize] > SEEDS / 20, "{kind:?} is rare: {total:?}");
    }
    let ObjectCounts { uploads, abandoned, incomplete, assembled, replaced, due, .. } = total.objects;
    let Summary { laps, dropped, damaged, disasters, resumed, .. } = total;
    let of_objects = [uploads, abandoned, incomplete, assembled, replaced, due];
    let of_servers = [laps, dropped, damaged, disasters, resumed];
    assert!(!of_objects.contains(&0) && !of_servers.contains(&0), "{total:?}");
    total
}

#[test]
fn links_break() {
    run(Mode::Links, &[FaultKind::CutBoth, FaultKind::Slow, FaultKind::ControlAway]);
}

#[test]
fn leaders_change() {
    run(Mode::Turnover, &[FaultKind::Turnover]);
}

#[test]
fn servers_crash_and_stop() {
    run(Mode::Churn, &[FaultKind::Stop, FaultKind::LongPause, FaultKind::ControlCutOff]);
}

#[test]
fn copies_and_the_control_plane_are_lost() {
    let total = run(Mode::Loss, &[FaultKind::LastCopyLost, FaultKind::PlaneOlder, FaultKind::PlaneEmpty]);
    assert!(total.founded_again > SEEDS / 20, "{total:?}");
}

#[test]
fn all_servers_are_killed() {
    let total = run(Mode::Kills, &[FaultKind::FullCrash, FaultKind::LongPause]);
    assert!(total.logs_repaired > 0, "{total:?}");
}

#[test]
fn links_are_slow() {
    assert!(run(Mode::Slow, &[FaultKind::Slow]).went_around > 0);
}

#[test]
fn every_flag_meets_every_other() {
    let flags = ["soon", "holes", "backups", "laps", "late", "restart-joins", "moves", "objects", "cold-keys"];
    let drawn: Vec<String> = (0..6 * SEEDS).map(|seed| mixed(Mode::Churn).for_seed(seed).options()).collect();
    for first in flags.iter().chain(&["disaster"]) {
        for second in flags {
            let has_both = |options: &&String| options.contains(first) && options.contains(second);
            assert!(drawn.iter().filter(has_both).count() >= 3, "{first} rarely meets {second}");
        }
    }
}

#[test]
fn the_printed_flags_replay_a_mixed_seed() {
    let campaign = Campaign { steps: Some(500), ..mixed(Mode::Churn) };
    for seed in 0..10 {
        let replay = campaign.replay(seed);
        let (_, options) = replay.split_once(" -- ").expect("options");
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_sim")).args(options.split(' ')).output();
        let printed = String::from_utf8(output.expect("sim runs").stderr).expect("text");
        let digest = campaign.run(seed).expect("a good seed").digest;
        assert!(printed.contains(&format!("{digest:016x}")), "{replay}: {printed}");
    }
}
