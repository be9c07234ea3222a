#!/usr/bin/env bash
# Builds the release binaries with link-time and profile-guided optimization (LTO, PGO), from a profile of servers under load.
#   dist.sh profile           records the profile
#   dist.sh build DIRECTORY   puts the programs into DIRECTORY; records the profile first if it is missing or outdated
set -euo pipefail
cd "$(dirname "$0")/.."

cargo="${CARGO:-cargo}"
mkdir -p "${CARGO_TARGET_DIR:-target}/pgo"
work="$(realpath "${CARGO_TARGET_DIR:-target}/pgo")"
profile="$work/servers.profdata"
host="$(rustc -vV | sed -n 's/^host: //p')"

# What `star --version` and `star status` show: the release, and the commit if there is one.
STAR_VERSION="$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)+dist"
if commit="$(git describe --always --dirty --exclude '*' 2> /dev/null)"; then
    STAR_VERSION+=".$commit"
fi

# Prints the path of an llvm-profdata that has the compiler's LLVM version, and installs one if there is none.
find_profdata() {
    local llvm of_rustup
    llvm="$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')"
    of_rustup="$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata"
    command -v "$of_rustup" || command -v "llvm-profdata-$llvm" && return
    rustup component add llvm-tools >&2 && command -v "$of_rustup" && return
    scripts/need.sh "llvm-$llvm" >&2 && command -v "llvm-profdata-$llvm" && return
    echo "error: recording a profile needs llvm-profdata of LLVM $llvm, and neither rustup nor apt-get could install it" >&2
    echo "hint: put llvm-profdata-$llvm into PATH" >&2
    return 1
}

# compile STAGE FLAG PROGRAM...: builds programs with one more compiler flag, into $work/STAGE/$host/dist.
# Both stages name the same packages, because the profile finds functions by symbols that depend on the enabled features.
# With --target, the flag does not apply to build scripts.
compile() {
    CARGO_ENCODED_RUSTFLAGS="$2" "$cargo" build --locked --profile dist --target "$host" --target-dir "$work/$1" \
        --package star-cli --package star-lab --package star-service-manager "${@:3}"
}

instrumented="$work/instrumented/$host/dist"
compile_instrumented() {
    compile instrumented "-Cprofile-generate=$work/counters" --bin star --bin star-lab
}

loads=(
    "--clients 64 --read-share 0"
    "--clients 4 --pipeline 64 --read-share 0"
    "--clients 64 --read-share 0.5"
    "--clients 16 --pipeline 16 --read-share 1"
    "--clients 64 --read-share 1"
    "--clients 8 --read-share 0.5 --value-size 65536 --keys 1000"
)

# Runs every load on temporary servers, with these arguments of `star bench`.
run_loads() {
    local load
    for load in "${loads[@]}"; do
        echo "profiling: $* $load" >&2
        # shellcheck disable=SC2086 # A load is several arguments.
        "$instrumented/star" bench --seconds 1 --transport tcp "$@" $load > /dev/null
    done
}

record() {
    rm -rf "$work/counters"
    run_loads --temporary --set journal.sync=off
    run_loads --temporary --set journal.sync=always
    # A journal in memory is written by other code than one on a disk.
    TMPDIR=/dev/shm run_loads --temporary --set journal.sync=always
    # The systems that Star is compared with get the same optimization.
    run_loads --system craq
    run_loads --system raft
    "$profdata" merge --sparse --output "$profile.new" "$work"/counters/*.profraw
    # The compiler optimizes code without counts for size, which would distort a comparison. These are parts of mangled symbols.
    local module
    for module in 13star_protocol 4craq8protocol 7raft_kv; do
        "$profdata" show --all-functions "$profile.new" | grep -F "$module" > /dev/null && continue
        echo "error: the profile has no counts for $module; its servers probably did not exit normally" >&2
        exit 1
    done
    mv "$profile.new" "$profile"
    echo "recorded $profile" >&2
}

case "${1:-}" in
    profile)
        profdata="$(find_profdata)"
        compile_instrumented
        record
        ;;
    build)
        directory="${2:?the directory for the programs}"
        profdata="$(find_profdata)"
        compile_instrumented
        [ "$profile" -nt "$instrumented/star" ] && [ "$profile" -nt "$instrumented/star-lab" ] || record
        # Only this stage gets the version, so that a new commit does not rebuild unchanged code twice.
        STAR_VERSION="$STAR_VERSION" compile optimized "-Cprofile-use=$profile" --bins
        install -D --target-directory "$directory" "$work/optimized/$host/dist"/{star,star-lab,service_manager}
        echo "$directory has star, star-lab and service_manager $STAR_VERSION" >&2
        ;;
    *)
        sed -n '2,4s/^# *//p' "$0" >&2
        exit 2
        ;;
esac
