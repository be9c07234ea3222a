#!/usr/bin/env bash
# Checks that programs written against the last release still compile, and that the libraries' API docs have no warnings.
# DESIGN/api-check.md describes the check.
set -euo pipefail
cd "$(dirname "$0")/.."

baseline=58aed83b
# The released libraries, by crate name.
crates=(
    star star_client star_core star_protocol star_objstore star_journal star_readers star_control star_raft star_host star_history
    star_models star_s3 star_cli craq raft_kv
)

fail() {
    echo "error: $1" >&2
    echo "hint: $2" >&2
    exit 1
}

[ ${#crates[@]} -gt 0 ] || fail "the API check has no crates to check" "list the released libraries in $0"
commit="$(git rev-parse --quiet --verify "$baseline^{commit}" 2> /dev/null)" \
    || fail "the API check needs the commit $baseline, which is not in this checkout" \
        "in a shallow clone, run git fetch --unshallow; instead of a source archive, use a git clone"
scripts/need.sh cc python3

cargo="${CARGO:-cargo}"
mkdir -p "${CARGO_TARGET_DIR:-target}/api-check"
CARGO_TARGET_DIR="$(cd "${CARGO_TARGET_DIR:-target}" && pwd)"
export CARGO_TARGET_DIR
directory="$CARGO_TARGET_DIR/api-check"
# Serialize concurrent runs that share this directory.
exec 9< "$directory"
flock 9

# write_json DIRECTORY RUSTDOC_FLAGS [CARGO_ARGUMENT...]
# Cargo does not know these files, and may take a crate's docs for current. A flag that differs on each run prevents that.
write_json() {
    rm -rf "$1"
    mkdir -p "$1"
    API_JSON_DIR="$1" RUSTDOC="$PWD/scripts/rustdoc-json.sh" RUSTDOCFLAGS="$2 --cfg api_check_$$_$RANDOM" \
        "$cargo" doc --workspace --no-deps --lib --locked "${@:3}"
}

write_json "$directory/current" "-D warnings" \
    || fail "the API docs have warnings, or a library does not compile (see above)" "fix that, and run this script again"

released="$directory/baseline-$({ echo "$commit ${crates[*]}"; rustdoc -vV; cat scripts/rustdoc-json.sh; } | git hash-object --stdin)"
if [ ! -d "$released" ]; then
    rm -rf "$directory"/baseline-* "$directory/source"
    mkdir "$directory/source"
    git archive "$commit" | tar -x -m -C "$directory/source"
    # Both trees share the compiled dependencies. With a wrapper, even one that does nothing, Cargo gives the baseline's own crates
    # other file names than the current ones, also while both have the same version.
    API_CRATES="${crates[*]}" RUSTC_WORKSPACE_WRAPPER="$(command -v env)" \
        write_json "$directory/unfinished" "--cap-lints allow" --manifest-path "$directory/source/Cargo.toml" \
        || fail "cargo could not document the commit $baseline (see above)" "after a network error, run this script again"
    mv "$directory/unfinished" "$released"
    rm -rf "$directory/source"
fi

python3 scripts/compare-api.py "$released" "$directory/current" "${crates[@]}"
echo "the API of ${#crates[@]} libraries is compatible with $baseline"
