# shellcheck shell=bash disable=SC2034
# Shared by the scripts that take the arguments PROGRAMS OUTPUT. GZIP_LEVEL=1 trades size for time.
set -euo pipefail
umask 022

if [ $# -ne 2 ] || [ ! -x "$1/star" ]; then
    echo "usage: $0 PROGRAMS OUTPUT" >&2
    echo "PROGRAMS is a directory with star, and optionally star-lab and service_manager" >&2
    exit 2
fi
packaging="$(dirname "$(realpath "${BASH_SOURCE[0]}")")"
programs="$(realpath "$1")"
mkdir -p "$2"
output="$(realpath "$2")"
work="$(mktemp --directory)"
trap 'rm -rf "$work"' EXIT

# The release, without the build's suffix: commit hashes have no order, so package managers could not compare them.
version="$("$programs/star" --version | sed 's/^star //; s/+.*//')"
level="${GZIP_LEVEL:-9}"
# All files get this time, so that the same programs give the same packages.
: "${SOURCE_DATE_EPOCH:=$(git -C "$packaging" log -1 --format=%ct 2> /dev/null || stat --format=%Y "$programs/star")}"
export SOURCE_DATE_EPOCH

# Writes a reproducible tar file to stdout.
pack() { tar --create --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner=0 --group=0 "$@"; }

compress() { gzip --no-name "-$level"; }

# publish FILE: moves a finished file of $work to the output directory, and prints its path.
publish() { mv "$work/$1" "$output/$1" && echo "$output/$1"; }

# install_program NAME DIRECTORY: copies a program without its symbols.
install_program() {
    mkdir -p "$2"
    strip --remove-section=.comment -o "$2/$1" "$programs/$1"
    chmod 755 "$2/$1"
}

# install_tree PREFIX: installs the files that the archive and the Debian package share.
install_tree() {
    local program share="$1/share"
    mkdir -p "$share"/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
    install_program star "$1/bin"
    for program in star-lab service_manager; do
        [ -e "$programs/$program" ] || continue
        install_program "$program" "$1/bin"
        install -m 644 "$packaging/man/$program.1" "$share/man/man1"
    done
    "$programs/star" man "$share/man/man1" > /dev/null
    "$programs/star" completions bash > "$share/bash-completion/completions/star"
    "$programs/star" completions zsh > "$share/zsh/site-functions/_star"
    "$programs/star" completions fish > "$share/fish/vendor_completions.d/star.fish"
    install -D -m 644 -t "$share/starstore/monitoring" "$packaging"/monitoring/{alerts.yml,dashboard.json}
    install -m 644 -t "$share/starstore" "$packaging/config.toml" "$packaging/../CHANGELOG.md"
    install -m 755 "$packaging/nightly-backup.sh" "$share/starstore"
}
