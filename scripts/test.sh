#!/usr/bin/env bash
# Installs what a tier of tests needs, builds and runs it, and prints the time of each phase: test.sh quick|basic|extended
# `basic` is `make test`, `quick` its Rust tests, and `extended` the other tests of the gate.
# With CI=true, anything that cannot run is a failure. Otherwise the last line names and counts what was skipped.
set -euo pipefail
cd "$(dirname "$0")/.."

tier="${1:-}"
# The options and the filter of nextest, and the markers of pytest.
case "$tier" in
    quick | basic)
        selection=(--profile basic)
        filter='all()'
        markers='(planted or not extended) and not soak and not long'
        ;;
    extended)
        selection=(--profile basic --ignore-default-filter)
        filter='not default() and not test(/(^|::)(soak|scalable)::/)'
        markers='extended and not planted and not soak and not long'
        ;;
    *)
        echo "usage: $0 quick|basic|extended" >&2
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
logs="$target/test-logs/$tier"
rm -rf "$logs"
mkdir -p "$logs"
source scripts/phases.sh
source scripts/runners.sh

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

# Runs an installation that not every machine allows. Its failure ends the run only with CI=true.
optional() { "$@" || [ "${CI:-}" != true ]; }

install() {
    scripts/cargo-tool.sh cargo-nextest || return
    "$cargo" fetch --locked --quiet --target "$(rustc --print host-tuple)" || return
    [ "$tier" != quick ] || return 0
    optional scripts/python.sh install || return
    [ "$tier" = extended ] || return 0
    local program
    for program in redis-server valgrind strace ip mkfs.ext4 curl openssl chromium-headless-shell; do
        optional scripts/need.sh "$program" || return
    done
    optional scripts/unpack.sh "$target/prometheus" prometheus promtool || return
    optional scripts/triton.sh "$target/triton"
}

# Prints the skips, and writes the filter of the tests that can run.
probe() {
    local marker requirement command tests
    while IFS='|' read -r marker requirement command; do
        eval "$command" < /dev/null > /dev/null 2>&1 && continue
        tests="$(cargo-nextest nextest list "${targets[@]}" "${selection[@]}" --cargo-quiet --message-format oneline \
            --filterset "$filter and test($marker)" < /dev/null)" || return
        [ -z "$tests" ] || echo "SKIPPED [$(wc -l <<< "$tests")] needs $requirement"
        filter+=" and not test($marker)"
    done < <(requirements)
    echo "$filter" > "$logs/filter"
}

# rust_tests NAME FILTER
rust_tests() { allowing_reruns nextest "$1" "$(cat "$logs/filter") and ($2)" "${selection[@]}" --no-tests warn; }

# `make soak` runs these in full.
small_tests() (
    export LOOM_MAX_PREEMPTIONS=4 STAR_TEST_OPERATIONS=1 SEEDS=0..2
    allowing_reruns nextest small 'test(::scalable::)' --profile soak
)

# The Python suites, by the names of their phases.
declare -A suites=([python]=star/python/tests [s3]=star/s3/tests [admin]=star/cli/tests/admin)
[ "$tier" != extended ] || suites[harness]=lab/test_support/tests

# The S3 suite is the longest, so two processes share its files.
suites[s3-rest]="${suites[s3]}"
declare -A left_out=([s3]='test_[i-z]*.py' [s3-rest]='test_[!i-z]*.py')

python_tests() {
    local suite="$PWD/${suites[$1]}"
    allowing_reruns pytest "$1" -m "$markers and not timed" --ignore-glob "$suite/${left_out[$1]:-none}" "$suite"
}

timed_python_tests() {
    local name failed=0
    for name in python s3 admin; do
        # Code 5 means that the suite has no such test in this tier.
        allowing_reruns pytest "timed-$name" -m "$markers and timed" "$PWD/${suites[$name]}" || [ $? -eq 5 ] || failed=1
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

start_phase build build_tests
run_phase install install || fail "cannot install what the tests need (see above)"
# In the background, because bash delays its signal handlers until a foreground command has ended.
tail --lines +1 --follow --pid "${background[build]}" "$logs/build.log" | grep --line-buffered -v '^ *Executable' &
wait $! || true
await_phase build || fail "the tests do not compile (see above)"
run_phase requirements probe || fail "cannot list the tests (see above)"
if [ "${CI:-}" = true ] && grep -q ^SKIPPED "$logs/requirements.log"; then
    report || exit
fi

# Tests of real servers wait much of the time. Those that only compute get the CPU time that they leave.
start_phase simulations at_idle_priority rust_tests simulations 'group(computing)'
has_python=
if [ "$tier" != quick ]; then
    run_phase wheel python_step prepare "$target/debug/star" || true
    if ! grep -q ^SKIPPED "$logs/wheel.log" && grep -q '^0 ' "$logs/wheel.result"; then
        has_python=yes
        for name in "${!suites[@]}"; do
            start_phase "$name" python_tests "$name"
        done
    fi
fi
if [ "$tier" = extended ]; then
    run_phase doc-tests "$cargo" test --workspace --doc --no-fail-fast --quiet || true
    start_phase small small_tests
    start_phase packages packaging/tests/quick.sh "$target/debug/star"
fi
run_phase rust rust_tests rust 'not group(computing) and not group(timed)' || true
await_phases "${!suites[@]}" small packages

# These depend on time, so only work at idle priority runs beside them.
run_phase timed-rust rust_tests timed-rust 'group(timed)' || true
[ -z "$has_python" ] || run_phase timed-python timed_python_tests || true
await_phases simulations

[ ! -s "$logs/reruns" ] || run_phase reruns rerun || true
report
