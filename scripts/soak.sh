#!/usr/bin/env bash
# Runs the tests that take too long for every commit: soak.sh [PART...]
# The parts are rust, docs, sim, chaos, damage, disks, ageing, fuzz, sanitize, s3, network, together, compare, python and dist; all by default.
# `sim/kills` names some steps of one part.
# A step that has passed is not repeated until the code changes, so the same command resumes an interrupted run.
#   SCALE=10   multiplies the numbers of seeds and the durations
#   AGAIN=1    repeats steps that have passed
#   LIST=1     lists the steps and their states, and runs nothing
set -euo pipefail
cd "$(dirname "$0")/.."

scale="${SCALE:-1}"
[[ $scale =~ ^[1-9][0-9]*$ ]] || {
    echo "error: SCALE is $scale, but must be a whole number from 1" >&2
    exit 2
}
[ "${AGAIN:-}" != 0 ] || AGAIN=
[ "${LIST:-}" != 0 ] || LIST=
cargo="${CARGO:-cargo}"
target="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")"

# Identifies the code, with uncommitted changes and new files. Pages do not count.
fingerprint() {
    { git ls-files -z --cached --others --exclude-standard 2> /dev/null || find . -name target -prune -o -type f -print0; } \
        | grep -zv '\.md$' | sort -z | { xargs -0 cksum 2> /dev/null || true; } | sha256sum | cut -c 1-12
}
logs="$target/soak/$(fingerprint)-x$scale"
source scripts/phases.sh
source scripts/runners.sh

# Runs a command of make, whatever variables and options this script's own `make` was given.
submake() { MAKEFLAGS='' make --no-print-directory CARGO="$cargo" "$@"; }

# long_tests FILTER [OPTION...]: the Rust tests that the gate leaves out.
long_tests() {
    scripts/cargo-tool.sh cargo-nextest && scripts/need.sh redis-server ip mkfs.ext4 && scripts/triton.sh "$target/triton" || return
    build_tests && nextest "$step" "$1" --profile soak "${@:2}"
}

computing_tests() { long_tests 'group(computing)'; }

mutation_tests() { scripts/cargo-tool.sh cargo-nextest && build_tests && FUZZ_PERCENT=$((100 * scale)) nextest "$step" 'package(star-fuzz)'; }

server_tests() { long_tests 'not group(computing) and not test(/^migrate::/)' --test-threads 2; }

migration_tests() { TEST_STAR_SECONDS=3500 long_tests 'test(/^migrate::/)' --test-threads 2; }

program_docs() { RUSTDOCFLAGS="-D warnings" "$cargo" doc --workspace --no-deps --bins; }

# simulate SEEDS OPTION...: the build of the tests has debug assertions and overflow checks. The gate's seeds are below 10,000.
simulate() {
    "$cargo" build --quiet --workspace --tests || return
    "$target/debug/sim" --seeds "10000..$((10000 + $1 * scale))" --resume "$logs/$step.json" "${@:2}"
}

# chaos SECONDS OPTION...
chaos() {
    scripts/need.sh redis-server ip && "$cargo" build --quiet --release || return
    "$target/release/star" chaos --seconds "$(($1 * scale))" "${@:2}"
}

chaos_status() { "$cargo" build --quiet --release && "$target/release/star" chaos --status "$@"; }

# Each network fault three times, because the seed draws its server and its direction.
network_faults() {
    local faults=size,size-link,one-way,thin,reorder,reset
    scripts/need.sh ip && chaos_status "$faults,$faults,$faults" --seconds 45 "$@"
}

python_libraries() { "$cargo" build --quiet --workspace --tests && scripts/python.sh soak "$target/debug/star"; }

# The tests of the harness run nextest.
long_python_tests() {
    scripts/cargo-tool.sh cargo-nextest && scripts/need.sh mkfs.ext4 && build_tests || return
    scripts/python.sh test "$target/debug/star" -m long
}

# s3_tests ARGUMENT...: the arguments go to pytest. The gate's seeds are below 1,000.
s3_tests() {
    "$cargo" build --quiet --workspace --tests || return
    MODEL_SEEDS="1000..$((1000 + 20 * scale))" scripts/python.sh test "$target/debug/star" "$@"
}

# They measure latencies, so they take the optimized program.
s3_memory_tests() {
    scripts/need.sh mkfs.btrfs && "$cargo" build --quiet --release || return
    scripts/python.sh test "$target/release/star" -m soak -k test_memory_budget --capture=no
}

# measured_tests NAME: they print measurements too.
measured_tests() {
    "$cargo" build --quiet --release && scripts/python.sh test "$target/release/star" -m soak -k "$1" --capture=no
}

# conda_programs PREFIX "PROGRAM..." PACKAGE...: installs the packages, unless all programs are in the PATH.
conda_programs() {
    local program
    for program in $2; do
        command -v "$program" > /dev/null && continue
        if ! command -v micromamba > /dev/null; then
            echo "$program is missing: install it, or micromamba" >&2
            return 1
        fi
        micromamba create --yes --quiet --prefix "$1" --override-channels --channel conda-forge "${@:3}" || return
    done
}

# Fails without MinIO, Garage and SeaweedFS, because pytest would only skip their tests.
import_tests() {
    local PATH="$PATH:$target/s3-servers/bin"
    conda_programs "$target/s3-servers" "minio mc garage weed" minio-server minio-client garage seaweedfs &&
        measured_tests test_import
}

# It compares CPU times, so it takes the optimized program.
backup_test() {
    local environment="$target/backup-environment" PATH="$PATH:$target/backup-peers/bin"
    conda_programs "$target/backup-peers" "minio restic" minio-server restic && "$cargo" build --quiet --release || return
    python3 -m venv --clear "$environment" && scripts/python.sh into "$environment" || return
    "$environment/bin/pip" --disable-pip-version-check install --quiet boto3 numpy || return
    "$environment/bin/python" lab/bench/measure-backup.py "$target/release/star" \
        --gigabytes 3 --objects 300000 --cpu-gigabytes 1 --keys 2000000 --steps backup restore cpu keys restic load
}

disk_tests() { scripts/need.sh mkfs.ext4 && measured_tests test_disks_at_size; }

# DESIGN/benchmarks/ageing.md has its variables.
ageing_test() {
    scripts/need.sh mkfs.ext4 && rm -f "$logs/ageing.server" || return
    [ -n "${AGEING_PROGRAM:-}" ] || "$cargo" build --quiet --release || return
    AGEING_LOG="$logs/ageing.server" AGEING_MINUTES="${AGEING_MINUTES:-$((60 * scale))}" \
        scripts/python.sh test "${AGEING_PROGRAM:-$target/release/star}" -m soak -k test_ageing --capture=no
}

# PEER names another build of `star`, whose time is then compared.
growth_test() {
    "$cargo" build --quiet --workspace --tests && lab/bench/measure-growth.py "$target/debug/star" ${PEER:+--peer "$PEER"}
}

# It compares latencies, so it takes the optimized program and package.
fleet_test() {
    local environment="$target/fleet-environment"
    scripts/need.sh ip && "$cargo" build --quiet --release || return
    python3 -m venv --clear "$environment" && scripts/python.sh into "$environment" || return
    "$environment/bin/python" lab/bench/measure-fleet.py "$target/release/star"
}

site_test() {
    scripts/need.sh systemd-analyze dbus-daemon haproxy rsync ip curl openssl dpkg-shlibdeps && s3_tests -m soak -k the_page_sets_up_a_site
}

# The test's header has its variables.
together_test() { TOGETHER_SIZE="${TOGETHER_SIZE:-$((3 * scale))}" measured_tests test_features_together; }

# Runs each row of `make bench` once. Fails without a peer, because `star compare` would only skip it.
compare_test() {
    local peers="$target/compare-peers"
    scripts/unpack.sh "$peers" etcd memcached nats-server && scripts/need.sh redis-server && "$cargo" build --quiet --release || return
    PATH="$PATH:$peers/usr/bin:$peers/usr/sbin" LD_LIBRARY_PATH="$peers/libraries${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}" \
        "$target/release/star" compare --systems star,craq,raft,etcd,redis,nats,memcached --servers 3 --rounds 1 --seconds 0.1
}

alert_tests() {
    scripts/need.sh redis-server && scripts/unpack.sh "$target/prometheus" prometheus promtool && measured_tests test_alerts
}

simulate_voters() { "$cargo" build --quiet --workspace --tests && "$target/debug/sim_voters" --seeds "$((10000 * scale))"; }

simulate_control_plane() {
    SEEDS="1000..$((1000 + 300 * scale))" "$cargo" test --quiet --workspace --test integration -- simulation::random simulation::members
}

# One line for each step: its name, and its command.
steps() {
    local mode servers sync when
    echo "rust/computing computing_tests"
    echo "rust/servers server_tests"
    echo "rust/migrations migration_tests"
    echo "rust/mutations mutation_tests"
    echo "docs program_docs"
    for mode in links turnover churn loss kills slow; do
        echo "sim/$mode/mixed simulate 2000 --mode $mode --mixed"
        echo "sim/$mode/objects simulate 1000 --mode $mode --objects"
        echo "sim/$mode/plain simulate 600 --mode $mode"
        echo "sim/$mode/laps simulate 400 --mode $mode --laps --late --objects"
        echo "sim/$mode/cold-keys simulate 400 --mode $mode --cold-keys --objects"
        echo "sim/$mode/updates simulate 400 --mode $mode --updates --mixed"
        echo "sim/$mode/lose-disk-mixed simulate 400 --mode $mode --lose-disk --mixed"
        echo "sim/$mode/no-journals simulate 1000 --mode $mode --no-journals"
        echo "sim/$mode/changes simulate 400 --mode $mode --changes --mixed"
    done
    cat << 'END'
sim/churn/soon simulate 400 --mode churn --soon --objects
sim/loss/soon simulate 400 --mode loss --soon --objects
sim/kills/soon simulate 700 --mode kills --soon --objects
sim/churn/late simulate 400 --mode churn --late --objects
sim/churn/joins simulate 400 --mode churn --restart-joins --objects
sim/kills/joins simulate 400 --mode kills --restart-joins
sim/churn/moves simulate 400 --mode churn --moves --objects
sim/kills/moves simulate 400 --mode kills --moves
sim/churn/parallel-moves simulate 400 --mode churn --parallel-moves
sim/churn/settings simulate 400 --mode churn --settings --moves
sim/kills/witness simulate 400 --mode kills --witness
sim/links/sick simulate 200 --mode links --sick
sim/churn/sick simulate 100 --mode churn --sick
sim/churn/min-copies simulate 400 --mode churn --min-copies --mixed
sim/kills/min-copies simulate 400 --mode kills --min-copies --mixed
sim/kills/lose-disk simulate 400 --mode kills --lose-disk
sim/kills/lose-disk-objects simulate 400 --mode kills --lose-disk --objects
sim/kills/lose-disk-settings simulate 400 --mode kills --lose-disk --settings
sim/kills/lose-disk-disaster simulate 400 --mode kills --lose-disk --disaster
sim/churn/backups simulate 400 --mode churn --backups --no-damage
sim/kills/holes simulate 400 --mode kills --holes
sim/kills/disaster simulate 400 --mode kills --disaster
sim/control-plane simulate_control_plane
sim/voters simulate_voters
chaos/embedded chaos 120
chaos/redis chaos 60 --control redis
chaos/memory-only chaos 60 --memory-only
chaos/little-memory chaos 45 --servers 3 --little-memory
chaos/members chaos 60 --tls --faults wipe,replace,resize,all
chaos/status chaos_status --servers 3
chaos/status-tls chaos_status --tls
chaos/s3 chaos 45 --servers 3 --s3
chaos/power chaos 60 --faults power
chaos/cold-keys chaos 60 --servers 3 --set store.entries_max=128
chaos/cold-keys-power chaos 60 --servers 3 --set store.entries_max=128 --faults power
END
    for servers in 1 3 5; do
        for sync in always soon; do
            for when in running stopped killed; do
                echo "damage/$servers/$sync/$when submake damage CELLS=$servers/$sync/$when JOBS=${JOBS:-4}"
            done
        done
        echo "damage/$servers/cold-keys submake damage CELLS=$servers/always COLD_KEYS=1 JOBS=${JOBS:-4}"
    done
    cat << END
disks disk_tests
disks/growth growth_test
ageing ageing_test
fuzz submake fuzz FUZZ_SECONDS=$((15 * scale))
sanitize submake sanitize
s3/model s3_tests -k agrees_with_the_model
s3/planted s3_tests -k a_planted_bug_is_found
s3/versions s3_tests -m soak -k behind_many_versions
s3/quotas s3_tests -m soak -k a_periodic_scan
s3/retries s3_tests -m soak -k drops_the_receipt
s3/webhooks measured_tests a_large_trial_loses_no_event
s3/cost measured_tests test_request_cost
s3/memory s3_memory_tests
s3/import import_tests
s3/backup backup_test
network/chaos chaos 300 --servers 3 --round-trips 20,110,250 --tls
network/faults/3 network_faults --servers 3
network/faults/5 network_faults --servers 5
network/alerts alert_tests
network/restarts measured_tests rolling_restarts
network/overload measured_tests beside_busy_processes
network/resize measured_tests growing_and_shrinking
network/fleet fleet_test
network/site site_test
together together_test
compare compare_test
python python_libraries
python/long long_python_tests
dist/build submake dist DIST_DIR=${DIST_DIR:-dist}
dist/test submake test-dist DIST_DIR=${DIST_DIR:-dist}
END
}

# Succeeds if the step $1 is in one of the parts that follow, or if none follows.
is_selected() {
    local part
    for part in "${@:2}"; do
        [[ "$1/" != "$part"/* ]] || return 0
    done
    [ $# -eq 1 ]
}

mapfile -t all_steps < <(steps)
for part in "$@"; do
    for line in "${all_steps[@]}"; do
        ! is_selected "${line%% *}" "$part" || continue 2
    done
    echo "error: there is no part $part" >&2
    echo "hint: the parts are rust, docs, sim, chaos, damage, disks, ageing, fuzz, sanitize, s3, network, together, compare, python and dist; make soak LIST=1 shows their steps" >&2
    exit 2
done

for line in "${all_steps[@]}"; do
    read -ra words <<< "$line"
    is_selected "${words[0]}" "$@" || continue
    step="${words[0]//\//-}"
    state=pending
    [ ! -e "$logs/$step.result" ] || state=failed
    ! grep -qs '^0 ' "$logs/$step.result" || grep -q ^SKIPPED "$logs/$step.log" || state=passed
    if [ -n "${LIST:-}" ]; then
        printf '%-28s %s\n' "${words[0]}" "$state"
    elif [ "$state" = passed ] && [ -z "${AGAIN:-}" ]; then
        echo "== $step passed earlier"
        phases+=("$step")
    else
        mkdir -p "$logs"
        rm -f "$logs/$step.result"
        [ -z "${AGAIN:-}" ] || rm -f "$logs/$step.json"
        run_phase "$step" "${words[@]:1}" || true
    fi
done
[ -z "${LIST:-}" ] || exit 0
echo "== the logs are in $logs"
report
