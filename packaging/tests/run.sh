#!/usr/bin/env bash
# Installs and runs the packages of `make dist`: run.sh DIRECTORY [ARGUMENTS OF PYTEST]
# It needs root on Debian, and installs its tools. These variables are optional:
#   DEBIAN_ROOT           an unused debootstrap root with systemd and dbus, which is copied instead of a download
#   CARGO_INSTALL_FLAGS   flags for `cargo install`, such as --debug; it builds in CARGO_TARGET_DIR if that is set
set -euo pipefail
DIST_DIR="$(realpath "${1:?the directory with the packages}")"
cd "$(dirname "$0")/../.."

fail() {
    echo "error: $1" >&2
    exit 1
}

[ "$(id -u)" -eq 0 ] || fail "these tests need root, for containers and network namespaces"
[ -e "$DIST_DIR/SHA256SUMS" ] || fail "$DIST_DIR has no packages: run \`make dist\` first"
for package in aardvark-dns curl debootstrap iproute2 iptables lintian netavark podman runc; do
    [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2> /dev/null)" = installed ] || scripts/need.sh "$package"
done
scripts/need.sh python3 python3-venv

[ -z "${CARGO_TARGET_DIR:-}" ] || CARGO_TARGET_DIR="$(realpath --canonicalize-missing "$CARGO_TARGET_DIR")"
tools="${CARGO_TARGET_DIR:-$PWD/target}/dist-test"
if ! "$tools/python/bin/python" -c 'import awscli, pytest, yaml' 2> /dev/null; then
    python3 -m venv --clear "$tools/python"
    "$tools/python/bin/pip" --disable-pip-version-check install --quiet awscli pytest pyyaml
fi
# Debian 12 has neither Helm nor a current Compose.
PATH="$tools/conda/bin:$PATH:/usr/libexec/docker/cli-plugins"
if ! { command -v helm && command -v docker-compose; } > /dev/null; then
    conda="$(command -v micromamba || command -v mamba || command -v conda)" || fail "install helm and docker-compose, or conda"
    "$conda" create --quiet --yes --prefix "$tools/conda" --override-channels --channel conda-forge kubernetes-helm docker-compose
fi

export DIST_DIR PYTHONDONTWRITEBYTECODE=1
# The settings in pyproject.toml are for the suites of `make test`, whose tests are short.
exec "$tools/python/bin/python" -m pytest --config-file /dev/null --rootdir . -p no:cacheprovider --verbose --tb=short packaging/tests "${@:2}"
