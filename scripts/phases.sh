# shellcheck shell=bash
# Runs named phases, and reports their times, their tests and what they skipped. test.sh and soak.sh source this file.
# The caller sets `logs`, a directory. A phase leaves NAME.log there, and NAME.result with its exit code and times.

phases=()
declare -A background=()

# measure NAME COMMAND...: runs a command, whose output goes to stdout, and records its result.
measure() {
    local name="$1" code=0 TIMEFORMAT='%0R %0U %0S'
    shift
    { time "$@" 2>&1 || code=$?; } 2> "$logs/$name.time"
    echo "$code $(cat "$logs/$name.time")" > "$logs/$name.result"
    rm "$logs/$name.time"
    return "$code"
}

# run_phase NAME COMMAND...: runs a phase, and shows its output.
run_phase() {
    phases+=("$1")
    echo "== $1"
    measure "$@" | tee "$logs/$1.log"
}

# start_phase NAME COMMAND...: starts a phase in the background, in a process group of its own.
start_phase() {
    phases+=("$1")
    echo "== $1: in the background, with its output in $logs/$1.log"
    set -m
    measure "$@" > "$logs/$1.log" < /dev/null &
    set +m
    background[$1]=$!
}

# await_phase NAME: waits for a phase in the background, and shows the end of its output if it failed.
await_phase() {
    local code=0
    wait "${background[$1]}" || code=$?
    unset "background[$1]"
    [ "$code" -eq 0 ] || { echo "== $1 failed; the end of $logs/$1.log:"; tail -n 200 "$logs/$1.log"; }
    return "$code"
}

stop_background() {
    local group
    for group in "${background[@]}"; do
        kill -TERM -- "-$group" 2> /dev/null || true
    done
}
trap stop_background EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Prints the table of phases, the totals, and what was skipped. Fails if a phase failed, or if anything was skipped with CI=true.
# It reads the summaries of nextest, cargo test and pytest. A skip is a line `SKIPPED [COUNT] WHAT: REASON`, as pytest prints it.
report() {
    local name files=()
    for name in "${phases[@]}"; do
        files+=("$logs/$name.log" "$logs/$name.result")
    done
    awk -v strict="${CI:-}" -v elapsed="$SECONDS" '
        function count(word,    field) {
            for (field = 1; field < NF; field++) if ($(field + 1) ~ "^" word) return $field
            return 0
        }
        FILENAME ~ /\.result$/ {
            name = FILENAME
            gsub(/^.*\/|\.result$/, "", name)
            table = table sprintf("%-28s %6d s %6d s %7s  %s\n", name, $2, $3 + $4, tests ? tests : "", $1 ? "FAILED" : "ok")
            if ($1) failed_phases = failed_phases " " name
            else passed_phases++
            tests = 0
            next
        }
        /^ +Summary \[/ || /^test result: / || /^[0-9]+ (passed|failed|skipped|error).* in [0-9.]+s/ {
            failures = count("failed") + count("timed") + count("error")
            tests += count("passed") + failures
            passed += count("passed")
            failed += failures
        }
        /^SKIPPED \[[0-9]+\] / {
            number = substr($2, 2) + 0
            reason = $0
            sub(/^[^]]*\] /, "", reason)
            sub(/^[^ ]*\.py:[0-9]+: /, "", reason)
            if (!(reason in skips)) reasons[++kinds] = reason
            skips[reason] += number
            skipped += number
        }
        END {
            printf "\n%-28s %8s %8s %7s\n%s%-28s %6d s\n\n", "phase", "elapsed", "CPU", "tests", table, "total", elapsed
            if (passed + failed + skipped) printf "total: %d passed, %d failed, %d skipped\n", passed, failed, skipped
            else printf "total: %d of %d phases passed\n", passed_phases, (ARGC - 1) / 2
            if (failed_phases) print "error: these phases failed:" failed_phases
            for (kind = 1; kind <= kinds; kind++) list = list (kind > 1 ? "; " : "") skips[reasons[kind]] " x " reasons[kind]
            is_refused = skipped && strict == "true"
            if (skipped) printf "%s%d skipped: %s\n", is_refused ? "error: nothing may be skipped with CI=true, but " : "", skipped, list
            exit failed_phases || failed || is_refused
        }' "${files[@]}"
}
