#!/usr/bin/env bash
# Provides prometheus and promtool for the tests, in DIRECTORY/usr/bin unless they are in PATH: prometheus.sh DIRECTORY
# Debian's packages are only unpacked, because installing them would start a server on all interfaces.
set -euo pipefail

mkdir -p "${1:?a directory}"
cd "$1"
has() { PATH="$PWD/usr/bin:$PATH" command -v "$1" > /dev/null; }
# Newer releases of Debian have promtool in a package of its own.
for program in prometheus promtool; do
    has "$program" && continue
    apt-get -qq download "$program"
    dpkg-deb --extract "$program"_*.deb .
    rm "$program"_*.deb
done
