#!/usr/bin/env bash
# Builds the archive, whose layout is that of /usr/local: archive.sh PROGRAMS OUTPUT
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/common.sh"

name="star-$version-linux-$(uname -m)"
root="$work/$name"
install_tree "$root"
install -D -m 644 -t "$root/share/doc/starstore" "$packaging/../LICENSE"
mkdir -p "$root/lib/systemd/system"
for unit in "$packaging"/*.{service,timer}; do
    sed '/^ExecStart=/s|/usr/|/usr/local/|g' "$unit" > "$root/lib/systemd/system/${unit##*/}"
done
pack --directory "$work" "$name" | compress > "$work/$name.tar.gz"
publish "$name.tar.gz"
