//! A seeded model test of the backup repository, with real servers. `DESIGN/testing.md` says what it covers.
//!
//! A seed fixes the steps. The names of runs and the order of concurrent requests are random, so a replay can differ.

/// Panics with a message that tells a violated property from a failure of the test's tools.
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        assert!($condition, "{} {}", $crate::repository_model::VIOLATION, format_args!($($message)+))
    };
}

mod damage;
mod faults;
mod oracle;
mod policy;
mod site;
mod snapshots;
mod steps;
mod world;

use std::{env, ops::Range};

use star_test_support::{Cluster, Place, child_process};

use self::{
    faults::{Action, Trigger},
    world::{Fixture, World},
};

const VIOLATION: &str = "violation:";
/// The addresses of the two servers, for a child process.
const SERVERS_VARIABLE: &str = "TEST_STAR_MODEL_SERVERS";
/// A planted bug must be found within these.
const SEARCHED_SEEDS: Range<u64> = 0..100;

/// Starts the cluster that is backed up, and the one that runs are restored into.
fn serve() -> ([Cluster; 2], [String; 2]) {
    let places = ["64 KiB", "128 KiB"].map(|limit| {
        let place = Place::new(1).with_capacity("128 MiB").without_journals();
        place.with(&format!("[limits]\nvalue_bytes_max = \"{limit}\""))
    });
    let mut clusters = places.each_ref().map(Cluster::new);
    clusters.iter_mut().for_each(|cluster| cluster.start("a", &[]));
    clusters.iter().for_each(Cluster::wait_until_up);
    (clusters, places.map(|place| place.addrs[0].clone()))
}

fn run_seeds(servers: &[String; 2], seeds: Range<u64>) {
    let fixture = Fixture::new(servers);
    for seed in seeds {
        eprintln!("seed {seed}");
        World::new(&fixture, seed).run_random_steps();
    }
}

fn seeds_or(default: Range<u64>) -> Range<u64> {
    let Ok(text) = env::var("MODEL_SEEDS") else { return default };
    let (start, end) = text.split_once("..").expect("MODEL_SEEDS is a range");
    start.parse().expect("a number")..end.parse().expect("a number")
}

#[test]
fn every_kept_run_restores_or_names_what_it_lacks() {
    let (_clusters, servers) = serve();
    run_seeds(&servers, seeds_or(0..4));
}

fn servers_of_parent() -> [String; 2] {
    let servers = env::var(SERVERS_VARIABLE).expect("the parent names its servers");
    let (source, target) = servers.split_once(' ').expect("two addresses");
    [source, target].map(str::to_owned)
}

#[test]
#[ignore = "child process"]
fn search() {
    run_seeds(&servers_of_parent(), SEARCHED_SEEDS);
}

#[test]
#[ignore = "child process"]
fn search_snapshots() {
    snapshots::run_seeds(&servers_of_parent(), SEARCHED_SEEDS);
}

fn assert_found(bug: &str) {
    assert_found_by("repository_model::search", run_seeds, bug);
}

/// Runs seeds with a planted bug in the test `search`, until one violates a property. That seed must pass without the bug.
fn assert_found_by(search: &str, run_seeds: fn(&[String; 2], Range<u64>), bug: &str) {
    let (_clusters, servers) = serve();
    let mut child = child_process(search);
    let output = child.env("STAR_PLANTED_BUG", bug).env(SERVERS_VARIABLE, servers.join(" ")).output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    let Some(violation) = log.lines().find(|line| line.starts_with(VIOLATION)) else {
        panic!("{bug} was not found:\n{log}");
    };
    let seed: u64 = log.lines().filter_map(|line| line.strip_prefix("seed ")?.parse().ok()).next_back().unwrap();
    eprintln!("{bug}, in seed {seed}: {violation:.200}");
    run_seeds(&servers, seed..seed + 1);
}

#[test]
fn a_manifest_that_keeps_its_old_patch_is_found() {
    assert_found("manifest-keeps-old-patch");
}

/// Kills an operation after its first change of the storage, then after its second one, and so on. Returns their number.
fn kill_at_each_change(fixture: &Fixture, operation: impl Fn(&mut World<'_>, Trigger)) -> u64 {
    let is_killed = |skipped: &u64| {
        let mut world = World::new(fixture, 0);
        world.back_up(None);
        world.overwrite_half();
        operation(
            &mut world,
            Trigger { class: "change".into(), skipped: *skipped, is_after: true, action: Action::Kill },
        );
        let is_killed = world.kills > 0;
        world.finish();
        is_killed
    };
    (0..1000).take_while(is_killed).count() as u64
}

mod soak {
    use super::*;

    #[test]
    fn a_backup_or_a_prune_may_be_killed_at_any_change() {
        let (_clusters, servers) = serve();
        let fixture = Fixture::new(&servers);
        let of_backup = kill_at_each_change(&fixture, |world, trigger| world.back_up(Some(trigger)));
        let of_prune = kill_at_each_change(&fixture, |world, trigger| {
            world.back_up(None);
            world.prune(policy::only_the_last(), Some(trigger));
        });
        assert!(of_backup >= 6 && of_prune >= 7, "only {of_backup} and {of_prune} changes");
    }

    #[test]
    fn a_backup_that_ignores_damage_is_found() {
        assert_found("backup-ignores-damage");
    }

    #[test]
    fn a_prune_that_counts_damaged_runs_is_found() {
        assert_found("prune-counts-damaged-runs");
    }

    #[test]
    fn a_prune_that_ignores_patches_is_found() {
        assert_found("prune-ignores-patches");
    }

    #[test]
    fn a_prune_that_ignores_running_backups_is_found() {
        assert_found("prune-ignores-running-backups");
    }

    #[test]
    fn many_more_seeds() {
        let (_clusters, servers) = serve();
        run_seeds(&servers, seeds_or(4..34));
    }
}
