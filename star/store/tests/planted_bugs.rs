//! Runs tests of this program again with a planted bug, which each must find.

use std::process::Command;

#[test]
fn the_tests_of_memory_find_their_planted_bugs() {
    for (bug, test) in [
        ("release-under-stopped-reader", "release::no_memory_is_released_while_a_reader_is_stopped"),
        ("chunk-epoch-never-advances", "in_place::a_cached_mapping_is_not_used_after_its_chunks_have_moved"),
        ("no-probation", "scans::scans_of_three_times_the_store"),
        ("unchecked-value-range", "scans::a_range_is_not_served_from_a_block_that_was_damaged"),
    ] {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let output = command.arg(test).env("STAR_PLANTED_BUG", bug).output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        // An optimized build has no planted bugs.
        let expected = if cfg!(debug_assertions) { "0 passed; 1 failed" } else { "1 passed; 0 failed" };
        assert!(report.contains(expected), "{bug}: {report}");
    }
}
