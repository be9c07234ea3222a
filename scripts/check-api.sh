#!/usr/bin/env bash
# Checks that programs written against a release still compile, and that the libraries' API docs have no warnings: check-api.sh [--record]
# --record then records the API of the working tree as released. DESIGN/api-check.md describes the check.
set -euo pipefail
cd "$(dirname "$0")/.."

# The released libraries, by crate name.
crates=(
    star star_client star_core star_protocol star_objstore star_journal star_readers star_control star_raft star_host star_history
    star_models star_s3 star_admin star_backup star_import star_cli craq raft_kv
)

case "$*" in
    "" | --record) ;;
    *)
        echo "usage: $0 [--record]" >&2
        exit 2
        ;;
esac
scripts/need.sh cc python3

directory="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}/api-check")"
mkdir -p "$directory"
# Serialize concurrent runs that share this directory.
exec 9< "$directory"
flock 9
rm -rf "$directory/json"
mkdir "$directory/json"

# Cargo does not know these files, and may take a crate's docs for current. A flag that differs on each run prevents that.
# With --examples, dependencies have the same features as in the run of Clippy, so Cargo does not check them again.
API_JSON_DIR="$directory/json" RUSTDOC="$PWD/scripts/rustdoc-json.sh" RUSTDOCFLAGS="-D warnings --cfg api_check_$$_$RANDOM" \
    "${CARGO:-cargo}" doc --workspace --no-deps --lib --examples --locked || {
    echo "error: the API docs have warnings, or a library does not compile (see above)" >&2
    echo "hint: fix that, and run this script again" >&2
    exit 1
}

python3 scripts/compare-api.py "$@" scripts/released-api.txt "$directory/json" "${crates[@]}"
echo "the API of ${#crates[@]} libraries is compatible with their releases"
