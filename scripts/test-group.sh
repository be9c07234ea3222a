#!/bin/sh
# Cargo's runner for test.sh: runs a test program only if it belongs to a group. test-group.sh simulated|real PROGRAM [ARGUMENT...]
set -eu
group="$1"
shift
case "$CARGO_PKG_NAME" in
    star-sim | star-model) [ "$group" != simulated ] || exec chrt --idle 0 "$@" ;;
    *) [ "$group" != real ] || exec "$@" ;;
esac
