#!/usr/bin/env bash
# Runs the checks of `make lint`: lint.sh [text|rust]
# `text` compiles nothing: the format, and the lints and types of Python and JavaScript. It installs its tools.
# `rust` is Clippy, the API docs and the API check. It installs nothing but crates.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo="${CARGO:-cargo}"
case "${1:-}" in
    "" | text | rust) ;;
    *)
        echo "usage: $0 [text|rust]" >&2
        exit 2
        ;;
esac
if [ "${1:-}" != rust ]; then
    "$cargo" fmt --all --check
    scripts/check-python.sh
    scripts/check-console.sh
fi
if [ "${1:-}" != text ]; then
    scripts/need.sh cc
    # This is `cargo clippy -- -D warnings`, in a form whose results the API check can reuse.
    RUSTC_WORKSPACE_WRAPPER="$(command -v clippy-driver)"
    export RUSTC_WORKSPACE_WRAPPER CLIPPY_ARGS=-Dwarnings
    "$cargo" check --workspace --all-targets --keep-going
    scripts/check-api.sh
    # A client needs neither the feature `server` nor `writer`, which all other runs of Cargo switch on.
    "$cargo" check --package star-client
fi
