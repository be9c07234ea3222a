#!/usr/bin/env bash
# Cargo's compiler wrapper in test.sh. A profile applies to all targets of a package, so Cargo would optimize each test program like its
# library. That pays only for the tests that compute a lot. The others mostly wait for sockets, and compile far faster without it.
# Not sh: dash drops variables such as CARGO_BIN_EXE_star-lab.

# Huge pages save the compiler about a tenth of its time.
export MALLOC_CONF=thp:always,metadata_thp:always
case " $* " in
    *" --test "*) ;;
    *) exec "$@" ;;
esac
case "$CARGO_PKG_NAME/$CARGO_CRATE_NAME" in
    star-model/* | star-journal/* | star-objstore/*) exec "$@" ;;
    star-control/star_control | star-replication/counts) exec "$@" ;;
    *) exec "$@" -C opt-level=0 ;;
esac
