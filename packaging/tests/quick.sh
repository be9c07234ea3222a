#!/usr/bin/env bash
# Packages the program STAR, unpacks the packages, and serves an S3 request from the image's files: quick.sh STAR
# It downloads nothing. run.sh has the full tests.
set -euo pipefail
trap 'echo "error: $0:$LINENO: $BASH_COMMAND" >&2' ERR

# The script calls itself in new namespaces, whose processes and mounts end with it.
if [ "${1:-}" = --serve ]; then
    ip link set lo up
    mount -t proc proc root/proc
    touch root/dev/urandom
    mount --bind /dev/urandom root/dev/urandom
    mkdir root/dev/shm
    mount -t tmpfs -o size=64m shm root/dev/shm
    STAR_S3_ACCESS_KEY=tester STAR_S3_SECRET_KEY=test-secret unshare --root root /usr/bin/star s3 --single --data /data > log 2>&1 &
    trap '[ $? -eq 0 ] || cat log >&2' EXIT
    request() {
        curl --silent --fail --noproxy '*' --max-time 30 --retry 30 --retry-delay 1 --retry-connrefused --user tester:test-secret \
            --aws-sigv4 aws:amz:us-east-1:s3 --header x-amz-content-sha256:UNSIGNED-PAYLOAD "$@" http://127.0.0.1:9000/star/greeting
    }
    request --request PUT --data hello
    [ "$(request)" = hello ]
    kill $!
    wait $!
    exit
fi

star="$(realpath "${1:?the program star}")"
packaging="$(realpath "$(dirname "$0")/..")"
work="$(mktemp --directory)"
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir programs archive image root
strip -o programs/star "$star"
GZIP_LEVEL=1 "$packaging/build.sh" programs . > /dev/null
sha256sum --check --quiet SHA256SUMS

tar -xf star-*-linux-*.tar.gz -C archive --strip-components 1
archive/bin/star --config archive/share/starstore/config.toml config > /dev/null
[ -s archive/share/man/man1/star-serve.1 ]
"$packaging/tests/units.sh" archive /usr/local/bin/star
[ -x archive/share/starstore/nightly-backup.sh ]

# A new release must also change these files.
version="$(archive/bin/star --version | sed 's/^star //; s/+.*//')"
grep -qF "localhost/star:$version}" compose.yaml
grep -qxF "version: $version" "$packaging/helm/star/Chart.yaml"
grep -qxF "appVersion: $version" "$packaging/helm/star/Chart.yaml"

if grep -q '\.deb$' SHA256SUMS; then
    dpkg-deb --raw-extract ./*.deb deb
    grep -q '^Depends: .*libc6 (>= ' deb/DEBIAN/control
    cmp {deb/usr,archive}/bin/star
    "$packaging/tests/units.sh" deb /usr/bin/star
    [ -x deb/usr/share/starstore/nightly-backup.sh ]
else
    echo "SKIPPED [1] the Debian package: needs Debian or Ubuntu"
fi

if systemd-analyze --help 2> /dev/null | grep -e --offline > /dev/null; then
    for unit in star@ star-s3 star-backup star-verify; do
        systemd-analyze security --offline=true --threshold=29 "archive/lib/systemd/system/$unit.service" > /dev/null
    done
else
    echo "SKIPPED [1] the units' rating: needs systemd-analyze 250 or later"
fi

tar -xf star-*-image-*.tar.gz -C image
tar -xf "image/$(sed 's/.*"Layers": \["\(.*\)"\].*/\1/' image/manifest.json)" -C root --no-same-owner
isolated=(unshare --net --pid --mount-proc --kill-child)
[ "$(id -u)" -eq 0 ] || isolated+=(--map-root-user)
if "${isolated[@]}" ip link set lo up 2> /dev/null && curl --help all | grep -e --aws-sigv4 > /dev/null; then
    "${isolated[@]}" "$packaging/tests/quick.sh" --serve
else
    echo "SKIPPED [1] the image's S3 request: needs namespaces, ip, and curl 7.75 or later"
fi
