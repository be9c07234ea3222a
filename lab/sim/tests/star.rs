//! Simulates the Star protocol over many seeds, each with its own servers, links, clients and faults. `make soak` runs further seeds.

use std::{
    io::Write,
    sync::{Arc, Mutex},
};

use star_sim::{
    campaign::{Campaign, Mode},
    world::{ObjectCounts, Summary, Trace, faults::FaultKind},
};

/// Runs the seeds; says how to run the first that fails again.
pub(crate) fn run_seeds(campaign: Campaign, seeds: std::ops::Range<u64>) -> Summary {
    let mut total = Summary::default();
    for seed in seeds {
        match campaign.run(seed) {
            Ok(summary) => total.add(&summary),
            Err(failure) => panic!("seed {seed} fails {failure}\nrun it again: {}", campaign.replay(seed)),
        }
    }
    total
}

/// Runs the seeds, which must have many faults of each kind that the campaign knows.
fn run_all(campaign: Campaign, seeds: std::ops::Range<u64>) -> Summary {
    let many = (seeds.end / 20).min(9);
    let total = run_seeds(campaign, seeds);
    assert_eq!((total.undecided, total.by_versions_alone), (0, 0), "both checkers judge every key: {total:?}");
    // A world in which nothing breaks proves nothing.
    for (kind, count) in FaultKind::ALL.into_iter().zip(total.faults_by_kind) {
        let wanted = match kind {
            FaultKind::Turnover => campaign.mode != Mode::Links,
            FaultKind::ControlCutOff | FaultKind::LongPause | FaultKind::Crash => {
                matches!(campaign.mode, Mode::Churn | Mode::Loss | Mode::Kills | Mode::Slow)
            }
            FaultKind::Stop => matches!(campaign.mode, Mode::Churn | Mode::Loss | Mode::Slow),
            FaultKind::FullCrash => matches!(campaign.mode, Mode::Loss | Mode::Kills),
            FaultKind::LastCopyLost
            | FaultKind::PlaneOlder
            | FaultKind::PlaneEmpty
            | FaultKind::StartAnew
            | FaultKind::FullStop => campaign.mode == Mode::Loss,
            FaultKind::SlowDisk => campaign.journals,
            _ => true,
        };
        assert_eq!(count > many, wanted, "{count} times {kind:?}");
    }
    assert_eq!(total.founded_again > many, campaign.mode == Mode::Loss, "{} times", total.founded_again);
    assert_eq!(total.went_around > 0, campaign.mode == Mode::Slow, "{} times", total.went_around);
    total
}

/// Runs seeds as users run Star, with journals and objects, and requires that they met every situation of objects.
fn run_durable(like: Campaign, seeds: u64) -> Summary {
    let total = run_seeds(Campaign { journals: true, objects: true, ..like }, 0..seeds);
    let ObjectCounts { uploads, abandoned, incomplete, assembled, replaced, due, .. } = total.objects;
    assert!([uploads, abandoned, incomplete, assembled, replaced, due].iter().all(|count| *count > 0), "{total:?}");
    assert_eq!(total.undecided, 0, "{total:?}");
    total
}

/// Runs seeds with damaged disks and missing mounts.
fn run_with_damage(mode: Mode, soon: bool, seeds: u64) -> Summary {
    let total = run_durable(Campaign { mode, damage: true, soon, ..Campaign::default() }, seeds);
    assert!(total.damaged > seeds / 2, "{total:?}");
    total
}

#[test]
fn the_same_seed_is_the_same_run() {
    let campaign = Campaign { mode: Mode::Churn, ..Campaign::default() };
    for seed in 0..20 {
        assert_eq!(campaign.run(seed).ok(), campaign.run(seed).ok(), "seed {seed}");
    }
}

/// A writer that a test can look into afterwards.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Vec<u8>>>);

impl Write for Shared {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().expect("no panic holds it").extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_shown_run_is_the_same_run_and_shows_it() {
    let campaign = Campaign { steps: Some(500), ..Campaign::default() };
    let out = Shared::default();
    let shown = campaign.run_traced(7, Trace::to(Box::new(out.clone()))).expect("a good seed");
    assert_eq!(shown.digest, campaign.run(7).expect("a good seed").digest);
    let text = String::from_utf8(out.0.lock().expect("no panic holds it").clone()).expect("text");
    for wanted in ["client 0", "Order", "Ack", "EVERYTHING IS HEALED"] {
        assert!(text.contains(wanted), "the trace lacks {wanted}");
    }
}

mod soak {
    use super::*;

    #[test]
    fn links_break_and_servers_pause() {
        let total = run_all(Campaign::default(), 0..100);
        assert!(total.faults > 400 && total.lost > 4_000 && total.operations > 16_000, "{total:?}");
    }

    #[test]
    fn all_servers_are_killed_while_some_are_paused_and_nothing_is_lost() {
        let total = run_all(Campaign { mode: Mode::Kills, ..Campaign::default() }, 0..80);
        assert!(total.faults > 400 && total.resumed > 100, "{total:?}");
    }

    #[test]
    fn batches_take_laps_under_every_kind_of_fault() {
        let laps = Campaign { laps: true, ..Campaign::default() };
        for mode in Mode::ALL {
            let in_memory = Campaign { mode, late: true, ..laps };
            let durable = Campaign { mode, journals: true, damage: true, objects: true, ..laps };
            for campaign in [in_memory, durable] {
                let total = run_seeds(campaign, 0..25);
                assert!(total.laps > 1_000 && total.faults > 50 && total.undecided == 0, "{mode:?}: {total:?}");
            }
        }
    }

    #[test]
    fn damaged_journals_are_repaired_and_nothing_is_lost() {
        let totals = [(Mode::Kills, 300), (Mode::Churn, 250), (Mode::Links, 100), (Mode::Slow, 50)]
            .map(|(mode, seeds)| run_with_damage(mode, false, seeds));
        // Each run has checked that no star with a committed write was reset.
        assert!(totals.iter().all(|total| total.over == 0), "{totals:?}");
        assert!(totals.iter().map(|total| total.logs_repaired).sum::<u64>() > 10, "{totals:?}");
    }

    #[test]
    fn joins_start_again_at_any_step() {
        for (mode, journals) in [(Mode::Churn, false), (Mode::Churn, true), (Mode::Kills, true)] {
            let campaign = Campaign { mode, journals, ..Campaign::default() };
            let with_restarts = run_seeds(Campaign { restart_joins: true, ..campaign }, 0..25);
            assert_ne!(with_restarts.views, run_seeds(campaign, 0..25).views, "no join has started again");
        }
    }

    #[test]
    fn journals_are_damaged_while_copies_are_lost_or_synced_soon() {
        run_with_damage(Mode::Loss, false, 100);
        run_with_damage(Mode::Kills, true, 100);
    }

    #[test]
    fn keys_are_on_disk_under_every_kind_of_fault() {
        for mode in Mode::ALL {
            let plain = Campaign { mode, journals: true, damage: true, cold_keys: true, ..Campaign::default() };
            for campaign in [plain, Campaign { objects: true, ..plain }] {
                let total = run_seeds(campaign, 0..15);
                assert!(total.operations > 1_000 && total.faults > 30 && total.undecided == 0, "{mode:?}: {total:?}");
            }
        }
    }

    #[test]
    fn leaders_change_while_stars_work() {
        let total = run_all(Campaign { mode: Mode::Turnover, ..Campaign::default() }, 0..80);
        assert!(total.faults > 200 && total.views > 150, "{total:?}");
    }

    #[test]
    fn links_are_slow_and_values_go_around_them() {
        let total = run_all(Campaign { mode: Mode::Slow, ..Campaign::default() }, 0..80);
        assert!(total.went_around > 500 && total.views > 1_000, "{total:?}");
    }

    #[test]
    fn messages_arrive_behind_later_ones() {
        for journals in [false, true] {
            let total = run_seeds(
                Campaign { mode: Mode::Churn, late: true, journals, objects: journals, ..Campaign::default() },
                0..50,
            );
            assert!(total.messages > 50_000 && total.faults > 100, "{total:?}");
        }
    }

    #[test]
    fn moved_stars_are_dropped_and_nothing_is_lost() {
        for (mode, journals) in
            [(Mode::Turnover, false), (Mode::Churn, false), (Mode::Churn, true), (Mode::Kills, true)]
        {
            let total =
                run_seeds(Campaign { mode, journals, damage: journals, moves: true, ..Campaign::default() }, 0..25);
            assert!(total.dropped > 10, "{total:?}");
        }
    }

    #[test]
    fn servers_crash_stop_sleep_and_come_back() {
        let total = run_all(Campaign { mode: Mode::Churn, ..Campaign::default() }, 0..120);
        assert!(total.faults > 400 && total.views > 1_000, "{total:?}");
    }

    #[test]
    fn servers_go_on_from_their_journals_after_power_failures() {
        let synced_first = [Mode::Churn, Mode::Loss, Mode::Turnover].map(|mode| (mode, false));
        let synced_soon = [Mode::Churn, Mode::Loss, Mode::Kills].map(|mode| (mode, true));
        for (mode, soon) in synced_first.into_iter().chain(synced_soon) {
            let faults = run_durable(Campaign { mode, soon, ..Campaign::default() }, 100).faults_by_kind;
            let crashes = faults[FaultKind::Crash as usize] + faults[FaultKind::FullCrash as usize];
            let slow = faults[FaultKind::SlowDisk as usize];
            assert!(crashes > 100 && slow > 20, "{mode:?}: {crashes} crashes, {slow} slow disks");
        }
    }

    #[test]
    fn snapshots_with_holes_are_merged_and_nothing_is_lost() {
        let total = run_durable(Campaign { mode: Mode::Kills, holes: true, ..Campaign::default() }, 60);
        assert!(total.over == 0 && total.logs_repaired > 10, "{total:?}");
    }

    #[test]
    fn stars_lose_their_last_copies_and_the_control_plane_its_memory() {
        // Only about one seed in twenty has a change of leaders, so ten of them take many seeds.
        let total = run_all(Campaign { mode: Mode::Loss, ..Campaign::default() }, 0..360);
        assert!(total.faults > 800 && total.founded_again > 160 && total.resumed > 400, "{total:?}");
    }
}
