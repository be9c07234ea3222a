#!/usr/bin/env bash
# Runs Clippy and rustdoc, and checks that programs written against a release still compile: check-api.sh [--record|--built]
# --record records the API of the working tree as released. --built takes the results of the build of `test.sh --lint`.
# DESIGN/api-check.md describes the check.
set -euo pipefail
cd "$(dirname "$0")/.."

# The released libraries, by crate name.
crates=(
    star star_client star_core star_protocol star_objstore star_journal star_readers star_control star_raft star_host star_history
    star_models star_s3 star_admin star_backup star_import star_cli craq raft_kv
)

build=(check --workspace --all-targets --keep-going)
case "$*" in
    "" | --record) ;;
    --built)
        build=(test --workspace --tests --examples --no-run --quiet)
        shift
        ;;
    *)
        echo "usage: $0 [--record|--built]" >&2
        exit 2
        ;;
esac
scripts/need.sh cc python3

messages="$(RUSTC_WORKSPACE_WRAPPER="$PWD/scripts/rustc-with-lints.sh" \
    "${CARGO:-cargo}" "${build[@]}" --locked --message-format json-render-diagnostics)" || {
    echo "error: Clippy or rustdoc has warnings, or a crate does not compile (see above)" >&2
    exit 1
}

directory="$(mktemp --directory)"
trap 'rm -rf "$directory"' EXIT
while read -r library; do
    [ ! -d "$library.api" ] || cp "$library.api"/*.json "$directory"
done < <(grep --only-matching --perl-regexp '[^"]+(?=\.rmeta")' <<< "$messages")

python3 scripts/compare-api.py "$@" scripts/released-api.txt "$directory" "${crates[@]}"
echo "the API of ${#crates[@]} libraries is compatible with their releases"
