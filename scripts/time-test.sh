#!/usr/bin/env bash
# Cargo's runner in test.sh. It appends a test's CPU time, elapsed time and name to the file in TEST_STAR_TIMES.
[ -n "${NEXTEST_TEST_NAME:-}" ] || exec "$@"
TIMEFORMAT='%3U %3S %1R' LC_NUMERIC=C
exec 3>&1 4>&2
times="$({ time "$@" >&3 2>&4 3>&- 4>&-; } 2>&1)"
code=$?
# Bash reports a fatal signal before the times.
read -r user system elapsed <<< "${times##*$'\n'}"
milliseconds=$((10#${user/[.,]/} + 10#${system/[.,]/}))
printf '%d.%d\t%s\t%s %s\n' $((milliseconds / 1000)) $((milliseconds / 100 % 10)) "$elapsed" "$NEXTEST_BINARY_ID" "$NEXTEST_TEST_NAME" \
    >> "$TEST_STAR_TIMES"
exit "$code"
