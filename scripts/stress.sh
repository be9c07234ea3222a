#!/usr/bin/env bash
# Runs the tests that a change adds or alters many times, beside one busy process for each core. No test gets a rerun.
#   ROUNDS=20       how often each test runs
#   BASE=COMMIT     where the change begins; by default HEAD, or its parent if nothing is uncommitted
#   TESTS="a b"     runs the tests that have one of these words in their names instead
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
    echo "error: $1" >&2
    exit 2
}

rounds="${ROUNDS:-20}"
[[ $rounds =~ ^[1-9][0-9]*$ ]] || fail "ROUNDS is $rounds, but must be a whole number from 1"
target="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")"
logs="$target/stress-logs"
rm -rf "$logs"
mkdir -p "$logs"
source scripts/phases.sh
source scripts/runners.sh
scripts/need.sh python3

if [ -n "${TESTS:-}" ]; then
    read -ra words <<< "$TESTS"
    for word in "${words[@]}"; do
        [[ $word =~ ^[[:alnum:]_:]+$ ]] || fail "TESTS has $word, but takes only parts of names, such as backup:: or restart"
        printf 'nextest\ttest(%s)\n' "$word"
        { git grep --untracked --only-matching -E '^def test_\w+' -- 'star/*/test_*.py' 'lab/*/test_*.py' | sed 's/:def /::/' \
            | grep -E "/[^/]*${word}[^/]*$" | sed 's/^/pytest\t/'; } || true
    done > "$logs/tests"
else
    base="${BASE:-$([ -n "$(git status --porcelain)" ] && echo HEAD || echo HEAD~)}"
    git rev-parse --quiet --verify "$base^{commit}" > /dev/null || fail "BASE is $base, which is no commit of this clone"
    python3 scripts/changed-tests.py "$base" > "$logs/tests"
    [ -s "$logs/tests" ] || { echo "no test was added or altered since $base; BASE=COMMIT or TESTS=NAME selects others"; exit 0; }
fi
# Some tests read variables of these names.
unset ROUNDS BASE TESTS
filter="($(awk -F '\t' '$1 == "nextest" { printf "(%s) or ", $2 }' "$logs/tests")none())"
mapfile -t python_tests < <(awk -F '\t' -v root="$PWD" '$1 == "pytest" { print root "/" $2 }' "$logs/tests" | sort --unique)

scripts/cargo-tool.sh cargo-nextest
build_tests 2>&1 | { grep --line-buffered -v '^ *Executable' || true; }
list() { cargo-nextest nextest list "${targets[@]}" --ignore-default-filter --cargo-quiet --message-format oneline --filterset "$1"; }
count() { list "$1" | wc -l; }
list "$filter" | tee "$logs/rust-tests"
[ ${#python_tests[@]} -eq 0 ] || printf '%s\n' "${python_tests[@]#"$PWD/"}"
for name in $(sed -n 's/.*test(\/(^|::)(\(.*\))$\/)$/\1/p' "$logs/tests" | tr '|' ' '); do
    grep -qE "[ :]$name$" "$logs/rust-tests" || echo "warning: $name does not run: it is ignored, or its file has no \`mod\` line" >&2
done
rust_tests="$(count "$filter and not group(computing)")"
computing_tests="$(count "$filter and group(computing)")"
[ $((rust_tests + computing_tests + ${#python_tests[@]})) -gt 0 ] || fail "no test of the gate matches; ignored tests run in make soak"
[ ${#python_tests[@]} -eq 0 ] || scripts/python.sh prepare "$target/debug/star"

# Each suite has a run of its own, because they have modules of the same names.
repeat_python() {
    local round suite code tests
    for round in $(seq "$rounds"); do
        echo "round $round of $rounds"
        for suite in $(dirname "${python_tests[@]#"$PWD/"}" | sort --unique); do
            mapfile -t tests < <(printf '%s\n' "${python_tests[@]}" | grep --fixed-strings "$PWD/$suite/")
            code=0
            pytest python -m "not soak" "${tests[@]}" || code=$?
            [ "$code" -eq 0 ] || [ "$code" -eq 5 ] || { echo "round $round of $rounds has failed"; return 1; }
        done
    done
}

repeat_rust() {
    local round
    for round in $(seq "$rounds"); do
        echo "round $round of $rounds"
        nextest rust "$filter and not group(computing)" --ignore-default-filter || { echo "round $round of $rounds has failed"; return 1; }
    done
}

# Tests that only compute have the same result each time.
[ "$computing_tests" -eq 0 ] || run_phase computing nextest computing "$filter and group(computing)" --ignore-default-filter || true
echo "== $rust_tests Rust and ${#python_tests[@]} Python tests run $rounds times, beside $(nproc) busy processes"
for number in $(seq "$(nproc)"); do
    set -m
    # It ends with this script, also if that is killed.
    (while [ -d "/proc/$$" ]; do for ((spin = 0; spin < 100000; spin++)); do :; done; done) &
    set +m
    background[busy-$number]=$!
done
[ "$rust_tests" -eq 0 ] || run_phase rust repeat_rust || true
[ ${#python_tests[@]} -eq 0 ] || run_phase python repeat_python || true
stop_background
report
