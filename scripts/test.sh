#!/usr/bin/env bash
# Runs all tests, and closes with the sum of what they say of themselves.
set -euo pipefail

cargo="${CARGO:-cargo}"
command -v "$cargo" > /dev/null || {
    echo "error: $cargo is not installed" >&2
    echo "hint: https://rustup.rs installs it; rust-toolchain.toml says which version is used" >&2
    exit 1
}

# Tests that need a program are named by it, and left out where it is not there.
options=()
without=()
for needs in redis-server:on_redis python3:in_python valgrind:under_valgrind; do
    command -v "${needs%%:*}" > /dev/null && continue
    options+=(--skip "${needs#*:}")
    without+=("${needs%%:*}")
done
# `make test` installs Triton there; the link is the last step.
if [ ! -e "${CARGO_TARGET_DIR:-target}/triton/server" ]; then
    options+=(--skip on_triton)
    without+=(Triton)
fi
# The power fails for a file system that the tests mount.
if ! { unshare --mount true && losetup --find && command -v mkfs.ext4; } > /dev/null 2>&1; then
    options+=(--skip when_power_fails)
    without+=("root with loop devices")
fi
# A full disk is a small file system in a namespace of the test.
if ! unshare --map-root-user --mount true > /dev/null 2>&1; then
    options+=(--skip on_a_small_disk)
    without+=("user namespaces")
fi

output="$(mktemp)"
trap 'rm -f "$output"' EXIT
start=$SECONDS
code=0
"$cargo" test --workspace --no-fail-fast -- ${options[@]+"${options[@]}"} 2>&1 | tee "$output" || code=$?

# The Python package, with the program that was just built.
python_code=0
scripts/python.sh test "${CARGO_TARGET_DIR:-target}/debug/star" 2>&1 | tee -a "$output" || python_code=$?
case $python_code in
    0) ;;
    3) without+=("Python 3.11 or newer") ;;
    4) without+=("packages of PyPI") ;;
    *) code=$python_code ;;
esac

awk -v code="$code" -v seconds="$((SECONDS - start))" -v without="${without[*]-}" '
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
        if (without != "") printf "%d tests skipped, for want of: %s\n", skipped, without
        result = (code == 0 && failed == 0 && passed > 0) ? "ok" : "FAILED"
        printf "test result: %s. %d passed; %d failed; %d ignored; 0 measured; %d filtered out; finished in %d.00s\n",
            result, passed, failed, ignored, skipped, seconds
        exit result != "ok"
    }' "$output" || code=1
exit "$code"
