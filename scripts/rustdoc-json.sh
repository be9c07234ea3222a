#!/usr/bin/env bash
# Cargo runs this in place of rustdoc for scripts/check-api.sh. It writes a crate's API as JSON to $API_JSON_DIR/CRATE.json.
# It skips programs, such as examples.
set -euo pipefail

arguments=()
crate=
while [ $# -gt 0 ]; do
    case "$1" in
        --crate-name) crate="$2" ;;
        --crate-type) [ "$2" != bin ] || exit 0 ;;
        -o | --out-dir) shift 2; continue ;;
    esac
    arguments+=("$1")
    shift
done
[ -n "$crate" ] || exec rustdoc "${arguments[@]}"

# JSON output is unstable. Only rustdoc gets RUSTC_BOOTSTRAP: in Cargo's environment it would rerun build scripts.
RUSTC_BOOTSTRAP=1 exec rustdoc "${arguments[@]}" -Z unstable-options --output-format json --out-dir "$API_JSON_DIR" --document-hidden-items
