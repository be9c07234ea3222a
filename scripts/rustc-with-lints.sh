#!/usr/bin/env bash
# Cargo's compiler wrapper for the crates of the workspace. Before it compiles a target, it runs Clippy on it, and rustdoc if it is a library.
# Both deny warnings. They read the dependencies that the compiler reads, so nothing is compiled for the lints alone.
# The API of libNAME.rmeta is left as JSON in the directory libNAME.api, for check-api.sh.
set -euo pipefail

[[ " $* " = *" --emit="* ]] || exec "$@"
command=("$@")
rustc="$1"
shift

# The options that all three programs take.
options=()
kind=test
suffix=
while [ $# -gt 0 ]; do
    case "$1 ${2:-}" in
        --emit=*) outputs="$1"; shift; continue ;;
        # The notice of a finished file would make Cargo start the crates that depend on this one.
        --json=*) options+=("${1/,artifacts/}"); shift; continue ;;
        "--out-dir "*) directory="$2"; shift 2; continue ;;
        "-C incremental="*) shift 2; continue ;;
        "-C extra-filename="*) suffix="${2#*=}" ;;
        "--crate-type "*) kind="$2" ;;
    esac
    options+=("$1")
    shift
done

if [[ $kind = *lib ]]; then
    # JSON output is unstable. Only rustdoc gets RUSTC_BOOTSTRAP: in Cargo's environment it would rerun build scripts.
    RUSTC_BOOTSTRAP=1 rustdoc "${options[@]}" -D warnings -Z unstable-options --output-format json --document-hidden-items \
        --out-dir "$directory/lib$CARGO_CRATE_NAME$suffix.api"
fi

[[ $outputs = *link* ]] || exec clippy-driver "${command[@]}" -D warnings
# Clippy could generate the code too, but it switches off optimizations and run-time checks.
scratch="$(mktemp --directory)"
trap 'rm -rf "$scratch"' EXIT
clippy-driver "$rustc" "${options[@]}" -D warnings --emit=metadata --out-dir "$scratch"
"${command[@]}"
