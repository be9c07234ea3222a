#!/usr/bin/env bash
# Builds all packages but the wheel, and SHA256SUMS, which also covers a wheel in OUTPUT: build.sh PROGRAMS OUTPUT
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/common.sh"

{
    "$packaging/archive.sh" "$@"
    "$packaging/image.sh" "$@"
    if [ -e /etc/debian_version ] && command -v dpkg-shlibdeps > /dev/null; then
        "$packaging/deb.sh" "$@"
    else
        echo "skipped the Debian package: it needs Debian or Ubuntu, with dpkg-dev" >&2
    fi
    pack --mode=u=rwX,go=rX --directory "$packaging/helm" star | compress > "$work/star-$version-chart.tgz"
    publish "star-$version-chart.tgz"
    install -m 644 "$packaging/compose.yaml" "$work"
    publish compose.yaml
    find "$output" -maxdepth 1 -name "starstore-$version-*.whl"
} | tee "$work/files"

cd "$output"
sed 's|.*/||' "$work/files" | xargs sha256sum > "$work/SHA256SUMS"
publish SHA256SUMS
