#!/usr/bin/env bash
# Provides servers for the tests, in DIRECTORY/usr/bin or usr/sbin unless they are in PATH: unpack.sh DIRECTORY PROGRAM...
# Debian's packages are only unpacked, because installing them would start the servers with the machine.
# Shared libraries that they need and the machine lacks go to DIRECTORY/libraries, for LD_LIBRARY_PATH.
set -euo pipefail
shopt -s nullglob

mkdir -p "${1:?a directory}/libraries"
cd "$1"
for program in "${@:2}"; do
    # An earlier package may have included it.
    ! PATH="$PWD/usr/bin:$PWD/usr/sbin:$PATH" command -v "$program" > /dev/null || continue
    package="${program/#etcd/etcd-server}"
    libraries="$(apt-get --simulate --no-install-recommends install "$package" |
        awk '$1 == "Inst" && $2 ~ /^lib/ && $2 !~ /^libjs/ { print $2 }')"
    # The program is the last, so that an interrupted run is repeated.
    for name in $libraries "$package"; do
        apt-get -qq download "$name"
        dpkg-deb --extract "$name"_*.deb .
        rm "$name"_*.deb
        for library in {,usr/}lib/*/*.so.*; do ln -sf "../$library" libraries/; done
    done
done
