#!/usr/bin/env bash
# Runs the checks of `make lint`: the format, the lints and types of Python and JavaScript, Clippy, and the API docs. It installs its tools.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo="${CARGO:-cargo}"
"$cargo" fmt --all --check
scripts/check-python.sh
scripts/check-console.sh
scripts/need.sh cc
"$cargo" clippy --workspace --all-targets --keep-going --locked -- -D warnings
RUSTDOCFLAGS="-D warnings" "$cargo" doc --workspace --lib --no-deps --keep-going
# A client needs neither the feature `server` nor `writer`, which a run on the whole workspace switches on.
"$cargo" clippy --package star-client -- -D warnings
