#!/bin/sh
# Runs the tests of the mapped store, which has most of the unsafe code, under a sanitizer:
#   scripts/sanitize.sh [address|thread] [arguments of `cargo test`]
# "thread" builds the standard library anew and needs its source: rustup component add rust-src
set -eu
cd "$(dirname "$0")/.."

sanitizer=${1:-address}
[ $# -eq 0 ] || shift
# Sanitizers are unstable, but the stable toolchain ships their runtimes. So the tests need no second compiler.
export RUSTC_BOOTSTRAP=1
host=$(rustc --print host-tuple)
case $sanitizer in
address) build_std= ;;
thread)
    # The standard library's own accesses count too. It does not know fences: what a fence alone orders is reported by
    # mistake, if it is not atomic.
    build_std=-Zbuild-std
    if [ ! -d "$(rustc --print sysroot)/lib/rustlib/src/rust/library" ]; then
        echo "the source of the standard library is missing: rustup component add rust-src" >&2
        exit 1
    fi
    ;;
*)
    echo "unknown sanitizer $sanitizer; use address or thread" >&2
    exit 1
    ;;
esac

# Tests that let a reader die forget it on purpose, which is no leak of ours.
export ASAN_OPTIONS="${ASAN_OPTIONS:-detect_leaks=0}"
# The tests of schedules switch stacks by themselves, which a sanitizer takes for damage; they run no unsafe code of ours.
# shellcheck disable=SC2086
RUSTFLAGS="-Zsanitizer=$sanitizer" CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-target}/sanitize" \
    cargo test $build_std --target "$host" --package star-objstore --lib --tests "$@" -- --skip schedules::
