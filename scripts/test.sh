#!/usr/bin/env bash
# Installs what the tests need, builds and runs them, and prints the time of each phase: test.sh [--quick|--lint]
# --quick leaves out the slow tests, the doc tests, the Python suites and the packages. --lint adds the checks of `make lint`.
# With CI=true, anything that cannot run is a failure. Otherwise the last line names and counts what was skipped.
set -euo pipefail
cd "$(dirname "$0")/.."

is_quick=
has_lints=
case "$*" in
    "") ;;
    --lint) has_lints=yes ;;
    --quick) is_quick=yes ;;
    *)
        echo "usage: $0 [--quick|--lint]" >&2
        exit 2
        ;;
esac

# Servers refuse a default journal directory in memory.
[ "$(stat --file-system --format=%T "${TMPDIR:-/tmp}")" != tmpfs ] || export TMPDIR=/var/tmp

cargo="${CARGO:-cargo}"
command -v "$cargo" > /dev/null || {
    echo "error: $cargo is not installed" >&2
    echo "hint: https://rustup.rs installs it; rust-toolchain.toml says which version is used" >&2
    exit 1
}

target="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")"
logs="$target/test-logs"
rm -rf "$logs"
mkdir -p "$logs"
source scripts/phases.sh
source scripts/runners.sh

# For a run from an empty `target` on two Intel Xeon cores at 2.0 GHz, with the settings of .ci/run.
[ -n "$is_quick" ] || budgets=(
    [build]=2000 [text-lints]=50 [install]=90 [rust-lints]=120 [requirements]=10 [simulations]=580 [wheel]=50 [doc-tests]=30
    [python]=100 [s3]=380 [admin]=100 [harness]=60 [small]=25 [packages]=20 [rust]=980 [timed-rust]=380 [timed-python]=50
)

# A test that has a requirement carries a marker in its name, and fails if the requirement is missing. This table skips such tests
# instead: marker, requirement, and a command that succeeds if it is met.
requirements() {
    cat << 'END'
on_redis|redis-server|command -v redis-server
in_python|python3|command -v python3
on_triton|Triton|[ -e "$target/triton/server" ]
under_valgrind|valgrind|valgrind --tool=callgrind --callgrind-out-file=/dev/null true
under_strace|strace|strace -o /dev/null true
under_ptrace|ptrace, which strace tries|strace -o /dev/null true
when_power_fails|root with loop devices|unshare --mount true && losetup --find && command -v mkfs.ext4
on_a_small_disk|user namespaces|unshare --map-root-user --mount true
in_a_network_namespace|user namespaces with iproute2|unshare --map-root-user --mount --net ip link set lo up
in_network_namespaces|root with iproute2|[ "$(id -u)" = 0 ] && unshare --net tc qdisc add dev lo root tbf rate 1gbit burst 1m limit 1m && unshare --net ip tuntap add dev tun0 mode tun
in_a_time_namespace|time namespaces|unshare --time --boottime 100 --fork true
as_another_user|root|[ "$(id -u)" = 0 ] && setpriv --reuid 1001 --regid 1001 --clear-groups true
under_io_uring|io_uring|python3 -c 'import ctypes as c; exit(c.CDLL(None).syscall(425, 1, c.create_string_buffer(120)) < 0)'
END
}

# The tests that --quick leaves out.
slow='bad_input|bench|beyond_memory|chaos|compare|craq|damage_matrix|disks|exhaustive|faults|fill|full_stop|journal_recovery|keys'
slow+='|last_copy|leaving|migrate::crashes|model|open_loop|pieces|planted|raft|reach|reader_histories|slow_socket|snapshot_holes|star|triton|up|write_threads'
slow="test(/^($slow)::/) or binary(counts)"

# Runs an installation that not every machine allows. Its failure ends the run only with CI=true.
optional() { "$@" || [ "${CI:-}" != true ]; }

install() {
    scripts/cargo-tool.sh cargo-nextest || return
    "$cargo" fetch --locked --quiet --target "$(rustc --print host-tuple)" || return
    [ -z "$is_quick" ] || return 0
    local program
    for program in redis-server python3 valgrind strace ip mkfs.ext4 curl openssl chromium-headless-shell; do
        optional scripts/need.sh "$program" || return
    done
    # Only a machine for CI gets systemd for the sake of one check.
    [ "${CI:-}" != true ] || scripts/need.sh systemd-analyze || return
    optional scripts/python.sh install || return
    optional scripts/unpack.sh "$target/prometheus" prometheus promtool || return
    optional scripts/triton.sh "$target/triton"
}

# Prints the skips, and writes the filter of the tests that can run.
probe() {
    local marker requirement command tests filter="not ($long)"
    [ -z "$is_quick" ] || filter+=" and not ($slow)"
    while IFS='|' read -r marker requirement command; do
        eval "$command" < /dev/null > /dev/null 2>&1 && continue
        tests="$(cargo-nextest nextest list "${targets[@]}" --cargo-quiet --message-format oneline \
            --filterset "$filter and test($marker)" < /dev/null)" || return
        [ -z "$tests" ] || echo "SKIPPED [$(wc -l <<< "$tests")] needs $requirement"
        filter+=" and not test($marker)"
    done < <(requirements)
    echo "$filter" > "$logs/filter"
}

# rust_tests NAME FILTER [OPTION...]
rust_tests() { allowing_reruns nextest "$1" "$(cat "$logs/filter") and ($2)" "${@:3}"; }

small_tests() (
    export "${small_sizes[@]}"
    allowing_reruns nextest small "$scalable"
)

# The Python suites, by the names of their phases.
declare -A suites=([python]=star/python/tests [s3]=star/s3/tests [admin]=star/cli/tests/admin [harness]=lab/test_support/tests)

python_tests() { allowing_reruns pytest "$1" -m "not soak and not long and not timed" "$PWD/${suites[$1]}"; }

timed_python_tests() {
    local name failed=0
    for name in python s3 admin; do
        allowing_reruns pytest "timed-$name" -m "timed and not soak and not long" "$PWD/${suites[$name]}" || failed=1
    done
    return "$failed"
}

await_phases() {
    local name
    for name in "$@"; do
        [ -n "${background[$name]:-}" ] || continue
        echo "== waiting for $name"
        await_phase "$name" || true
    done
}

# Runs a command in the CPU time that others leave.
at_idle_priority() (
    chrt --idle --pid 0 "$BASHPID" || true
    "$@"
)

# Runs a step of python.sh. Its exit codes 3 and 4 mean that this machine cannot run the suites.
python_step() {
    local code=0
    scripts/python.sh "$@" || code=$?
    case $code in
        3) echo "SKIPPED [3] a whole suite (Python package, S3, console): needs Python 3.11 or newer" ;;
        4) echo "SKIPPED [3] a whole suite (Python package, S3, console): pip could not install its packages" ;;
        *) return "$code" ;;
    esac
}

fail() {
    echo "error: $1" >&2
    exit 1
}

if [ -n "$has_lints" ]; then
    # The build runs Clippy and rustdoc too. Every later run of Cargo needs the same wrapper to reuse it.
    export RUSTC_WORKSPACE_WRAPPER="$PWD/scripts/rustc-with-lints.sh"
    start_phase build build_tests --examples
    run_phase text-lints scripts/lint.sh text || fail "the format or a lint has failed (see above)"
else
    start_phase build build_tests
fi
RUSTC_WORKSPACE_WRAPPER='' run_phase install install || fail "cannot install what the tests need (see above)"
# In the background, because bash delays its signal handlers until a foreground command has ended.
tail --lines +1 --follow --pid "${background[build]}" "$logs/build.log" | grep --line-buffered -v '^ *Executable' &
wait $! || true
await_phase build || fail "the tests do not compile${has_lints:+, or Clippy or rustdoc has warnings} (see above)"
run_phase requirements probe || fail "cannot list the tests (see above)"
if [ "${CI:-}" = true ] && grep -q ^SKIPPED "$logs/requirements.log"; then
    report || exit
fi

[ -z "$has_lints" ] || start_phase rust-lints scripts/lint.sh built
# Tests of real servers wait much of the time. Those that only compute get the CPU time that they leave.
start_phase simulations at_idle_priority rust_tests simulations "$computing" --profile idle
has_python=
if [ -z "$is_quick" ]; then
    run_phase wheel python_step prepare "$target/debug/star" || true
    if ! grep -q ^SKIPPED "$logs/wheel.log" && grep -q '^0 ' "$logs/wheel.result"; then
        has_python=yes
        for name in python s3 admin harness; do
            start_phase "$name" python_tests "$name"
        done
    fi
    run_phase doc-tests "$cargo" test --workspace --doc --no-fail-fast --quiet || true
    start_phase small small_tests
    start_phase packages packaging/tests/quick.sh "$target/debug/star"
fi
run_phase rust rust_tests rust "not ($computing) and not group(timed)" || true
await_phases "${!suites[@]}" small packages rust-lints

# These depend on time, so only work at idle priority runs beside them.
run_phase timed-rust rust_tests timed-rust "group(timed)" || true
[ -z "$has_python" ] || run_phase timed-python timed_python_tests || true
await_phases simulations

[ ! -s "$logs/reruns" ] || run_phase reruns rerun || true
[ ! -e "$TEST_STAR_TIMES" ] || sort --reverse --numeric-sort --output "$TEST_STAR_TIMES" "$TEST_STAR_TIMES"
echo "== the CPU time and the elapsed time of each test are in $TEST_STAR_TIMES"
report
