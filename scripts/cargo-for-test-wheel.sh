#!/usr/bin/env bash
# maturin runs this in place of Cargo for the wheel of the tests. Alone, the Python package's dependencies have other features than in
# the build of the tests, so Cargo would compile them all again. This builds the package together with the tests instead.
set -euo pipefail
cd "$(dirname "$0")/.."

[ "${1:-}" = rustc ] || exec "$REAL_CARGO" "$@"
# These would rerun the build scripts of PyO3, which needs none of them for Python's stable ABI.
unset "${!PYO3_@}" PYTHON_SYS_EXECUTABLE CARGO_ENCODED_RUSTFLAGS
RUSTC_WRAPPER="${RUSTC_WRAPPER:-$PWD/scripts/rustc-for-tests.sh}" \
    exec "$REAL_CARGO" build --workspace --lib --tests --locked --quiet --message-format json-render-diagnostics
