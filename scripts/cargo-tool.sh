#!/usr/bin/env bash
# Installs a pinned version of a Cargo subcommand into target/tools/bin, unless a suitable one is installed: cargo-tool.sh NAME
# It prefers the build of conda-forge, because compiling one takes minutes.
set -euo pipefail
cd "$(dirname "$0")/.."

name="${1:?the name of a tool}"
# `oldest` is the first version that will do, and `version` the one to install.
case "$name" in
    cargo-nextest) oldest=0.9.133 version=0.9.143 ;;
    cargo-fuzz) oldest=0.12.0 version=0.13.2 ;;
    *)
        echo "error: $0 does not know the tool $name" >&2
        exit 2
        ;;
esac

mkdir -p "${CARGO_TARGET_DIR:-target}/tools/bin"
tools="$(realpath "${CARGO_TARGET_DIR:-target}/tools")"
PATH="$tools/bin:$PATH"

is_installed() {
    local found
    found="$("$name" "${name#cargo-}" --version 2> /dev/null | awk 'NR == 1 { print $2 }')" || return
    printf '%s\n' "$oldest" "$found" | sort --version-sort --check=quiet
}

install_from_conda() {
    local conda
    conda="$(command -v micromamba || command -v mamba || command -v conda)" || return
    rm -rf "${tools:?}/$name"
    "$conda" create --yes --quiet --prefix "$tools/$name" --override-channels --channel conda-forge "$name=$version" \
        > "$tools/$name.log" 2>&1 || return
    ln --symbolic --force "../$name/bin/$name" "$tools/bin/"
}

# Optimizing a tool takes far longer than all its runs.
install_from_source() {
    echo "compiling $name, which takes a few minutes" >&2
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 \
        "${CARGO:-cargo}" install --quiet --locked --force --version "$version" --root "$tools" --target-dir "$tools/build" "$name" || return
    rm -rf "$tools/build"
}

# Serialize concurrent runs that share this directory.
exec 9< "$tools"
flock 9
! is_installed || exit 0
echo "installing $name $version into $tools" >&2
{ install_from_conda && is_installed; } || { install_from_source && is_installed; } || {
    echo "error: cannot install $name $version (see above)" >&2
    echo "hint: after a network error, try again; or put $name $oldest or later into PATH" >&2
    exit 1
}
