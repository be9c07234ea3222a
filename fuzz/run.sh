#!/usr/bin/env bash
# Runs fuzz targets under libFuzzer, one at a time. Without names, it runs all of them.
set -euo pipefail
cd "$(dirname "$0")/.."

if [[ ! "${1:-}" =~ ^[1-9][0-9]*$ ]]; then
    echo "usage: $0 SECONDS_PER_TARGET [TARGET...]" >&2
    exit 2
fi
seconds="$1"
shift

scripts/cargo-tool.sh cargo-fuzz
PATH="$(realpath "${CARGO_TARGET_DIR:-target}")/tools/bin:$PATH"

# The fuzzer must test the dependency versions that the product uses. Cargo adds libFuzzer to the copy.
[ fuzz/Cargo.lock -nt Cargo.lock ] || cp Cargo.lock fuzz/Cargo.lock
# Without a sanitizer, the build needs no nightly compiler.
cargo-fuzz fuzz build --dev --debug-assertions --sanitizer none --target-dir fuzz/target decoders
program="fuzz/target/$(rustc --print host-tuple)/debug/decoders"

# A target that crashes cannot remove its files.
TMPDIR="$(mktemp -d -p /dev/shm)"
export TMPDIR
trap 'rm -rf "$TMPDIR"' EXIT

all="$(STAR_FUZZ_SEEDS=fuzz/corpus "$program" 2> /dev/null)" || STAR_FUZZ_SEEDS=fuzz/corpus "$program" # Again, to show the error.
code=0
for target in ${*:-$all}; do
    grep -qxF -- "$target" <<< "$all" || {
        echo "error: there is no target $target; the targets are: ${all//$'\n'/ }" >&2
        exit 2
    }
    artifacts="fuzz/artifacts/$target"
    mkdir -p "$artifacts"
    if STAR_FUZZ_TARGET="$target" "$program" "fuzz/corpus/$target" -artifact_prefix="$artifacts/" -max_total_time="$seconds" \
        -timeout=10 -rss_limit_mb=2048 > "$artifacts.log" 2>&1; then
        printf '%-18s %s\n' "$target" "$(tail -n 1 "$artifacts.log")"
    else
        printf '%-18s FAILED, see %s\n' "$target" "$artifacts.log"
        grep -E -A 1 'panicked at|^SUMMARY|^memory allocation|Test unit written' "$artifacts.log" | cut -c 1-300 || true
        code=1
    fi
done
exit "$code"
