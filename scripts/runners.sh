# shellcheck shell=bash
# Runs tests with nextest and pytest, and runs those again that only ran out of time. test.sh and stress.sh source this file.
# The caller sets `target` and `logs`, two absolute directories.

PATH="$target/tools/bin:$PATH:/usr/sbin:/sbin"
export TEST_STAR_TIMES="$logs/tests.tsv"

# Every command names the same packages and targets, so that Cargo compiles each crate once.
targets=(--workspace --tests)

# The tests that only compute, as a filter of nextest. No clock affects them.
computing='package(star-sim) or package(star-model) or package(star-fuzz) or package(star-protocol) or package(star-history)'
computing+=' or binary(counts) or (package(star-control) and test(/^plan::/))'
computing+=' or (package(star-objstore) and test(/^(tests::(schedules|crash_points)|fill|pieces|lengths)::/))'

# The tests of size, load and many variants, and slow searches for planted bugs. `make soak` runs them. The gate has other tests of the
# same code.
long='(package(star-sim) and test(/^(star|objects|disaster)::/) and not test(the_same_run))'
long+=' or (package(star-sim) and test(/^rates::(writes_grow|the_route_auto)/))'
long+=' or (package(star-model) and test(/every_state_of_four_epochs|every_recovery_is_safe/))'
long+=' or (package(star-cli) and test(/a_thousand_clients|twenty_four_servers|a_large_model|ten_replacements|evicted_values_are_read/))'
long+=' or (package(star-cli) and test(/the_ca_is_replaced|old_servers_free_the_space|repository_model::many_more_seeds/))'
long+=' or (package(star-cli) and test(a_million_objects))'
long+=' or (package(star-journal) and test(an_error_at_any_call))'
long+=' or (package(star-control) and test(/^plan::cases::(everything_settles_from_every_view|every_view_of_four_servers)/))'
long+=' or (package(star-control) and test(plan::settles::every_pair_of_views_of_three_servers))'
long+=' or (package(star-lab) and test(/^compare::(numbers_of_servers|(link|interface)_rates|reads_at_one|systems_with_tls|a_lone)/))'
long+=' or (package(star-lab) and test(/^chaos::.*(across_distant_sites|killed_again|two_write_threads|lost_on_redis_when_power_fails)/))'
long+=' or (package(star-lab) and test(/^chaos_status::(a_status_that_(ignores_(slow|gateways)|keeps)|writes_that_never)/))'
long+=' or (package(star-lab) and test(/^chaos_status::the_status_is_true_with_a_slow_server|^compare::(craq_runs|writes_to_disk)/))'
long+=' or (package(star-lab) and test(/^chaos::.*(without_syncs|all_servers_are_killed|only_on_disk|voters_lose_their_disks)/))'
long+=' or (package(star-sim) and test(/each_rare_planted_bug|^reach::writes_come_back|^craq::(nodes_of_the_chain|links_break)/))'
long+=' or (package(star-sim) and test(the_sum_does_not_depend))'
long+=' or (package(star-control) and test(/^plan::settles::(whatever_happened_(no_star|the_cluster)|members_are_spread_over_random)/))'
long+=' or (package(star-objstore) and test(/the_tests_of_the_key_index|no_single_byte_of_a_table|a_large_object_finds_room/))'
long+=' or (package(star-objstore) and test(filled_and_churned))'
long+=' or (package(star-journal) and test(the_crash_test_finds_early_removals))'
long+=' or (package(star-cli) and test(/^damage_matrix::(a_seeded_sample|holes_at_different|older_copies::a_few_cells)/))'
long+=' or (package(star-cli) and test(/^repository_model::(a_prune_that|a_backup_that|a_backup_or_a_prune)/))'
long+=' or (package(star-cli) and test(/^migrate::.*survives_every_cut/))'
long+=' or (package(star-cli) and test(/^stars::a_cluster_(without_journals|with_redis)_keeps/))'

# The long tests whose size a variable sets. `make soak` runs them in full, and the gate with these variables.
scalable='(package(star-objstore) and test(/a_lease_goes_with_its_own_limit|what_fits_is_taken/))'
scalable+=' or (package(star-raft) and test(simulation::random::a_connected_majority))'
small_sizes=(LOOM_MAX_PREEMPTIONS=4 STAR_TEST_OPERATIONS=1 SEEDS=0..2)
long+=" or $scalable"

# build_tests [OPTION...]
build_tests() { RUSTC_WRAPPER="${RUSTC_WRAPPER:-$PWD/scripts/rustc-for-tests.sh}" "${CARGO:-cargo}" test "${targets[@]}" --no-run "$@"; }

# nextest NAME FILTER [OPTION...]: runs Rust tests, and writes the report NAME.xml.
nextest() {
    printf '[profile.default.junit]\npath = "%s"\n' "$logs/$1.xml" > "$logs/$1.toml"
    cargo-nextest nextest run "${targets[@]}" --cargo-quiet --color never --tool-config-file "report:$logs/$1.toml" \
        --config "target.'cfg(all())'.runner = ['$PWD/scripts/time-test.sh']" --filterset "$2" "${@:3}"
}

# pytest NAME ARGUMENT...: runs Python tests, and writes the report NAME.xml.
pytest() { scripts/python.sh pytest "$target/debug/star" --junit-xml "$logs/$1.xml" "${@:2}"; }

# allowing_reruns RUNNER NAME ARGUMENT...: runs nextest or pytest. If tests only ran out of time, it lists them for `rerun`, and succeeds.
allowing_reruns() {
    local code=0
    rm -f "$logs/$2.xml"
    "$@" || code=$?
    # These codes mean that the run was complete, and that tests failed.
    case "$1 $code" in
        "nextest 100" | "pytest 1") python3 scripts/rerun.py "$logs/$2.xml" >> "$logs/reruns" ;;
        *) return "$code" ;;
    esac
}

# Runs each listed test once more, alone.
rerun() {
    local runner place name failed=0
    while IFS=$'\t' read -r runner place name; do
        echo "RERUN $name"
        case "$runner" in
            nextest) nextest rerun "binary_id(=$place) and test(=$name)" --run-ignored all < /dev/null || failed=1 ;;
            pytest) pytest rerun "$place::$name" < /dev/null || failed=1 ;;
        esac
    done < "$logs/reruns"
    return "$failed"
}
