# shellcheck shell=bash
# Runs named phases, and reports their times, their tests and what they skipped. test.sh, stress.sh and soak.sh source this file.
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
    measure "$@" | tee "$logs/$1.log" || { echo "== $1 FAILED after $SECONDS s; see above, or $logs/$1.log"; return 1; }
}

# start_phase NAME COMMAND...: starts a phase in the background, in a process group of its own. A failure is shown at once.
start_phase() {
    phases+=("$1")
    echo "== $1: in the background, with its output in $logs/$1.log"
    set -m
    {
        measure "$@" > "$logs/$1.log" && exit
        printf '== %s FAILED after %s s; the end of %s:\n%s\n' "$1" "$SECONDS" "$logs/$1.log" "$(tail -n 200 "$logs/$1.log")"
        exit 1
    } < /dev/null &
    set +m
    background[$1]=$!
}

# await_phase NAME: waits for a phase in the background.
await_phase() {
    local code=0
    wait "${background[$1]}" || code=$?
    unset "background[$1]"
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

# Prints the table of phases, the totals, and what was skipped or run again. Fails if a phase failed, or if anything was skipped with CI=true.
# It reads the summaries of nextest, cargo test and pytest. A skip is a line `SKIPPED [COUNT] WHAT: REASON`, as pytest prints it.
# A line `RERUN TEST` precedes the second run of a test.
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
            all_cpu += $3 + $4
            if ($1) failed_phases = failed_phases " " name
            else passed_phases++
            if ($1) failed_tests = failed_tests failed_in_phase
            failed_in_phase = ""
            tests = 0
            next
        }
        /^ +(FAIL|TIMEOUT|SIG[A-Z]+) \[/ || /^(FAILED|ERROR) [^ ]*\.py/ {
            if (!seen[FILENAME, $0]++) failed_in_phase = failed_in_phase substr($0, 1, 400) "\n"
        }
        /^ +Summary \[/ || /^test result: / || /^[0-9]+ (passed|failed|skipped|error).* in [0-9.]+s/ {
            failures = count("failed") + count("timed") + count("error")
            tests += count("passed") + failures
            passed += count("passed")
            failed += failures
        }
        /^RERUN / {
            reruns = reruns (reruns ? ", " : "") substr($0, 7)
            failed--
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
            printf "\n%-28s %8s %8s %7s\n%s", "phase", "elapsed", "CPU", "tests", table
            printf "%-28s %6d s %6d s\n\n", "total", elapsed, all_cpu
            printf "%s", failed_tests
            if (passed + failed + skipped) printf "total: %d passed, %d failed, %d skipped\n", passed, failed, skipped
            else printf "total: %d of %d phases passed\n", passed_phases, (ARGC - 1) / 2
            if (failed_phases) print "error: these phases failed:" failed_phases
            for (kind = 1; kind <= kinds; kind++) list = list (kind > 1 ? "; " : "") skips[reasons[kind]] " x " reasons[kind]
            is_refused = skipped && strict == "true"
            if (skipped) last = (is_refused ? "error: nothing may be skipped with CI=true, but " : "") skipped " skipped: " list
            if (reruns) last = last (last ? ". " : "") "ran out of time, and ran once more alone: " reruns
            if (last) print last
            exit failed_phases || failed || is_refused
        }' "${files[@]}"
}
