#!/usr/bin/env bash
# Runs the tests and prints the totals. With --quick, it leaves out the slow test programs, the doc tests and the Python package.
set -euo pipefail

cargo="${CARGO:-cargo}"
command -v "$cargo" > /dev/null || {
    echo "error: $cargo is not installed" >&2
    echo "hint: https://rustup.rs installs it; rust-toolchain.toml says which version is used" >&2
    exit 1
}

target="${CARGO_TARGET_DIR:-target}"

# A test that has a requirement carries a marker in its name, and fails if the requirement is missing. This table skips such tests
# instead: marker, requirement, and a command that succeeds if it is met.
options=()
without=()
while IFS='|' read -r marker requirement probe; do
    eval "$probe" < /dev/null > /dev/null 2>&1 && continue
    options+=(--skip "$marker")
    without+=("$requirement")
done << 'END'
on_redis|redis-server|command -v redis-server
in_python|python3|command -v python3
on_triton|Triton|[ -e "$target/triton/server" ]
under_valgrind|valgrind|valgrind --tool=callgrind --callgrind-out-file=/dev/null true
under_strace|strace|strace -o /dev/null true
when_power_fails|root with loop devices|unshare --mount true && losetup --find && command -v mkfs.ext4
on_a_small_disk|user namespaces|unshare --map-root-user --mount true
in_a_network_namespace|user namespaces with iproute2|unshare --map-root-user --mount --net ip link set lo up
in_network_namespaces|root with iproute2|[ "$(id -u)" = 0 ] && unshare --net tc qdisc add dev lo root tbf rate 1gbit burst 1m limit 1m
in_a_time_namespace|time namespaces|unshare --time --boottime 100 --fork true
as_another_user|root|[ "$(id -u)" = 0 ] && setpriv --reuid 1001 --regid 1001 --clear-groups true
under_io_uring|io_uring|python3 -c 'import ctypes as c; exit(c.CDLL(None).syscall(425, 1, c.create_string_buffer(120)) < 0)'
with_schedstat|scheduler statistics|grep -qvx '0 0 0' /proc/thread-self/schedstat
END

# The integration tests that --quick leaves out, by the name of their file or folder under tests/.
slow=(
    bad_input bench beyond_memory chaos compare counts craq damage_matrix disks exhaustive faults fill full_stop journal_recovery
    keys last_copy leaving model open_loop pieces planted raft reach reader_histories slow_socket star triton up write_threads
)
# Both runs build with --workspace, so that they share all compiled code.
programs=()
case "${1:-}" in
    "") ;;
    --quick)
        programs=(--lib --bins)
        for path in {*,*/*}/tests/{*.rs,*/main.rs}; do
            name="$(basename "${path%/main.rs}" .rs)"
            [[ -f "$path" && "$path" != */src/* && " ${slow[*]} " != *" $name "* ]] && programs+=(--test "$name")
        done
        ;;
    *)
        echo "usage: $0 [--quick]" >&2
        exit 2
        ;;
esac

output="$(mktemp)"
trap 'rm -f "$output" "$output.simulated"' EXIT
start=$SECONDS
code=0
run() { "$cargo" test --workspace --no-fail-fast "$@" -- ${options[@]+"${options[@]}"} 2>&1; }
run_group() { run --tests --config "target.'cfg(all())'.runner = ['$PWD/scripts/test-group.sh', '$1']"; }

if [ $# -gt 0 ]; then
    run "${programs[@]}" | tee "$output" || code=$?
else
    "$cargo" test --workspace --no-run
    run --doc | tee "$output" || code=$?
    # Tests of real servers mostly wait. Work that no clock affects gets the CPU time that they leave, at the lowest priority.
    # It is part of the pipeline and not a background job, so that Ctrl-C reaches it.
    {
        simulated_code=0
        run_group simulated > "$output.simulated" || simulated_code=$?
        # `python.sh test` repeats and reports what fails here.
        chrt --idle 0 scripts/python.sh prepare > /dev/null 2>&1 || true
        exit "$simulated_code"
    } | run_group real < /dev/null | tee -a "$output" || code=$?
    tee -a "$output" < "$output.simulated"
fi

# The Python package, with the program that was just built.
python_code=0
[ $# -gt 0 ] || scripts/python.sh test "$target/debug/star" 2>&1 | tee -a "$output" || python_code=$?
case $python_code in
    0) ;;
    3) without+=("Python 3.11 or newer") ;;
    4) without+=("packages of PyPI") ;;
    *) code=$python_code ;;
esac

[ $# -gt 0 ] || packaging/tests/quick.sh "$target/debug/star" || code=$?

printf '\nslowest test programs:\n'
awk '/^ *(Running|Doc-tests) / { name = $0; sub(/^ *(Running )?/, "", name); sub(/\(.*\//, "(", name); sub(/-[0-9a-f]+\)$/, ")", name) }
    /^test result: / { printf "%6.0f s  %s\n", $NF, name }' "$output" | sort -rn | sed -n 1,10p

awk -v code="$code" -v seconds="$((SECONDS - start))" -v without="$(IFS=,; echo "${without[*]-}" | sed 's/,/, /g')" '
    /^test result: / {
        for (field = 4; field < NF; field++) {
            if ($(field + 1) ~ /^passed/) passed += $field
            if ($(field + 1) ~ /^failed/) failed += $field
            if ($(field + 1) ~ /^ignored/) ignored += $field
            if ($(field + 1) ~ /^filtered/) skipped += $field
        }
        suites++
    }
    # The last line of pytest.
    /^[0-9]+ (passed|failed|skipped).* in [0-9.]+s/ {
        for (field = 1; field < NF; field++) {
            if ($(field + 1) ~ /^passed/) passed += $field
            if ($(field + 1) ~ /^(failed|error)/) failed += $field
            if ($(field + 1) ~ /^skipped/) skipped += $field
        }
        suites++
    }
    /^(FAILED|ERROR) .*\.py/ { failures = failures "\n  " $0 }
    /^test .* \.\.\. FAILED$/ || /^error: test failed/ { failures = failures "\n  " $0 }
    END {
        if (failures != "") print "\nfailed:" failures
        printf "\n%d test programs\n", suites
        if (without != "") printf "%d tests skipped, because this machine lacks: %s\n", skipped, without
        result = (code == 0 && failed == 0 && passed > 0) ? "ok" : "FAILED"
        printf "test result: %s. %d passed; %d failed; %d ignored; 0 measured; %d filtered out; finished in %d.00s\n",
            result, passed, failed, ignored, skipped, seconds
        exit result != "ok"
    }' "$output" || code=1
exit "$code"
