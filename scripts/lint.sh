#!/usr/bin/env bash
# Runs the checks of `make lint`: lint.sh [text|rust|built]
# `text` compiles nothing: the format, and the lints and types of Python and JavaScript. It installs its tools.
# `rust` is Clippy and the API docs. It installs nothing but crates.
# `built` is the part of `rust` that remains after the build of `test.sh --lint`.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo="${CARGO:-cargo}"
case "${1:-}" in
    "" | text | rust | built) ;;
    *)
        echo "usage: $0 [text|rust|built]" >&2
        exit 2
        ;;
esac
if [ "${1:-text}" = text ]; then
    "$cargo" fmt --all --check
    scripts/check-python.sh
    scripts/check-console.sh
fi
[ "${1:-}" != text ] || exit 0
if [ "${1:-}" != built ]; then
    scripts/need.sh cc
    RUSTC_WORKSPACE_WRAPPER="$PWD/scripts/rustc-with-lints.sh" "$cargo" check --workspace --all-targets --keep-going --locked
fi
# A client needs neither the feature `server` nor `writer`, which all other runs of Cargo switch on.
# Its own directory keeps this run from holding Cargo's lock.
"$cargo" clippy --package star-client --target-dir "${CARGO_TARGET_DIR:-target}/lint" -- -D warnings
