#!/usr/bin/env bash
# Runs the checks of `make lint`: the format, the lints and types of Python and JavaScript, Clippy, and the API docs. It installs its tools.
# `lint.sh quick` runs only those that compile nothing, and `lint.sh slow` the others.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo="${CARGO:-cargo}"
if [ "${1:-}" != slow ]; then
    "$cargo" fmt --all --check
    scripts/check-python.sh
    scripts/check-console.sh
fi
[ "${1:-}" != quick ] || exit 0
scripts/need.sh cc
"$cargo" clippy --workspace --all-targets --keep-going --locked -- -D warnings
RUSTDOCFLAGS="-D warnings" "$cargo" doc --workspace --lib --no-deps --keep-going
# A client needs neither the feature `server` nor `writer`, which a run on the whole workspace switches on.
"$cargo" clippy --package star-client -- -D warnings
