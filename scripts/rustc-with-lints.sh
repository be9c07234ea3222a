#!/usr/bin/env bash
# Cargo's compiler wrapper for the crates of the workspace. Before it compiles a target, it runs Clippy on it, and rustdoc if it is a library.
# Both deny warnings. They read the dependencies that the compiler reads, so nothing is compiled for the lints alone.
set -euo pipefail

[[ " $* " = *" --emit="* ]] || exec "$@"
command=("$@")
rustc="$1"
shift

# The options that all three programs take.
options=()
kind=test
while [ $# -gt 0 ]; do
    case "$1 ${2:-}" in
        --emit=*) outputs="$1"; shift; continue ;;
        # The notice of a finished file would make Cargo start the crates that depend on this one.
        --json=*) options+=("${1/,artifacts/}"); shift; continue ;;
        "--out-dir "* | "-C incremental="*) shift 2; continue ;;
        "--crate-type "*) kind="$2" ;;
    esac
    options+=("$1")
    shift
done

scratch="$(mktemp --directory)"
trap 'rm -rf "$scratch"' EXIT

if [[ $kind = *lib ]]; then
    # JSON is far quicker to write than HTML, but unstable. RUSTC_BOOTSTRAP in Cargo's environment would rerun build scripts.
    RUSTC_BOOTSTRAP=1 rustdoc "${options[@]}" -D warnings -Z unstable-options --output-format json --out-dir "$scratch"
fi

if [[ $outputs != *link* ]]; then
    clippy-driver "${command[@]}" -D warnings
    exit
fi
# Clippy could generate the code too, but it switches off optimizations and run-time checks.
clippy-driver "$rustc" "${options[@]}" -D warnings --emit=metadata --out-dir "$scratch"
"${command[@]}"
