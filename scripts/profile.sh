#!/usr/bin/env bash
# Records what servers do under load. Release builds are optimized by that: see .cargo/rustc.sh.
set -euo pipefail
cd "$(dirname "$0")/.."

version="$(rustc -V | cut -d ' ' -f 2)"
target="${CARGO_TARGET_DIR:-target}/profile"
mkdir -p "$target"
target="$(cd "$target" && pwd)"
recorded="$target/recorded"
profile=".cargo/servers-$version.profdata"

# That of the compiler's own LLVM: from rustup, or else from the system's packages.
llvm="$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')"
merge="$(find "$(rustc --print sysroot)" -name llvm-profdata -type f)"
merge="${merge:-$(command -v "llvm-profdata-$llvm" || true)}"
if [ -z "$merge" ]; then
    rustup component add llvm-tools
    merge="$(find "$(rustc --print sysroot)" -name llvm-profdata -type f)"
fi

rm -rf "$recorded"
STAR_PROFILE_INTO="$recorded" cargo build --release --target-dir "$target" --package star-cli --package star-lab
rm -rf "$recorded" # Build scripts may have run.

# Journals in memory are written by other code than those on disk.
for directory in "${TMPDIR:-/tmp}" /dev/shm; do
    for sync in off always; do
        for load in \
            "--clients 64 --read-share 0" \
            "--clients 4 --pipeline 64 --read-share 0" \
            "--clients 64 --read-share 0.5" \
            "--clients 16 --pipeline 16 --read-share 1" \
            "--clients 64 --read-share 1" \
            "--clients 8 --read-share 0.5 --value-size 65536"; do
            echo "journal.sync = $sync in $directory: $load"
            # shellcheck disable=SC2086 # These are several words.
            TMPDIR="$directory" "$target/release/star" bench --seconds 1 --transport tcp --set "journal.sync=$sync" $load > /dev/null
        done
    done
done

"$merge" merge --sparse --output "$profile" "$recorded"/*.profraw
echo "$profile is new: $(stat -c %s "$profile") bytes"
