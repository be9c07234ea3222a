//! Runs tests of this program again with a planted bug, which each must find.

use std::process::Command;

#[test]
fn the_tests_of_memory_find_their_planted_bugs() {
    for (bug, test) in [
        ("release-under-stopped-reader", "release::no_memory_is_released_while_a_reader_is_stopped"),
        ("chunk-epoch-never-advances", "in_place::a_cached_mapping_is_not_used_after_its_chunks_have_moved"),
        ("unmap-ignores-pins", "retired::held_objects_stay_valid"),
        ("no-probation", "scans::scans_of_three_times_the_store"),
        ("unchecked-value-range", "scans::a_range_is_not_served_from_a_block_that_was_damaged"),
    ] {
        assert_found(bug, test);
    }
}

#[test]
fn the_tests_of_replays_find_their_planted_bugs() {
    for (bug, test) in [
        ("stubs-stay-displaced", "replay_cost::a_replay_of_several_stores"),
        ("sweeps-unbounded", "replay_cost::refused_writes"),
        ("replay-files-kept", "replay_cost::a_discarded_replay"),
        ("replay-removes-old-files", "replay_cost::a_discarded_replay"),
    ] {
        assert_found(bug, test);
    }
}

fn assert_found(bug: &str, test: &str) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.arg(test).env("STAR_PLANTED_BUG", bug).output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    // An optimized build has no planted bugs.
    let expected = if cfg!(debug_assertions) { "0 passed; 1 failed" } else { "1 passed; 0 failed" };
    assert!(report.contains(expected), "{bug}: {report}");
}

mod soak {
    use super::*;

    #[test]
    fn the_tests_of_the_key_index_find_their_planted_bugs() {
        let bugs = [
            ("index-damage-reads-as-absent", "cold_keys::damage::a_damaged_table_reads_as_damage"),
            ("index-damaged-files-removed", "cold_keys::damage::a_damaged_index_is_kept"),
            ("index-lost-table-unreported", "cold_keys::damage::salvage_reports_the_range"),
            ("index-manifest-unchecked", "cold_keys::damage::without_a_recent_copy"),
            ("index-old-manifest-used", "cold_keys::damage::without_a_recent_copy"),
            ("index-header-copy-ignored", "cold_keys::damage::salvage_reads_the_rest"),
            ("index-repair-overwrites-snapshot", "cold_keys::a_repair_that_never_ends"),
            ("index-cold-damage-ignored", "cold_keys::the_scrubber_finds"),
            ("index-miss-proves-absence", "cold_keys::a_reader_does_not_take"),
            ("index-values-unreferenced", "cold_keys::a_repair_that_never_ends"),
            ("index-relocation-forgotten", "cold_keys::values_of_cold_keys"),
            ("index-outdated-read-used", "cold_keys::random_operations"),
            ("index-removal-forgotten", "cold_keys::random_operations"),
            ("index-scan-starts-again", "cold_keys::deletes::a_scan_ends"),
            ("index-changed-key-evicted", "cold_keys::random_operations"),
        ];
        // These tests mostly wait for the disk.
        for some in bugs.chunks(6) {
            std::thread::scope(|scope| {
                some.iter().for_each(|(bug, test)| drop(scope.spawn(|| assert_found(bug, test))));
            });
        }
    }
}
