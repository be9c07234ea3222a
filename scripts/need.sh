#!/usr/bin/env bash
# Makes sure that programs are installed: need.sh [--or-go-on] PROGRAM...
# Those that are missing are installed from Debian's packages, with sudo where this user is not root.
# --or-go-on: where this user may not install anything, says so and ends without an error.
set -euo pipefail

or_go_on=
if [ "${1:-}" = --or-go-on ]; then
    or_go_on=yes
    shift
fi

package_of() {
    case "$1" in
        cc) echo build-essential ;;
        # The package redis-server would also start a Redis with the machine. This one has the same program, without a service.
        redis-server) echo redis-tools ;;
        ip) echo iproute2 ;;
        mkfs.btrfs) echo btrfs-progs ;;
        mkfs.ext4) echo e2fsprogs ;;
        systemd-analyze) echo systemd ;;
        dbus-daemon) echo dbus ;;
        dpkg-shlibdeps) echo dpkg-dev ;;
        c++) echo g++ ;;
        *) echo "$1" ;;
    esac
}

# Some are no programs: a module of Python, and a library.
is_there() {
    case "$1" in
        python3*-venv) "${1%-venv}" -c 'import ensurepip, venv' 2> /dev/null ;;
        libpython3*) PATH="$PATH:/sbin:/usr/sbin" ldconfig -p | grep -F "$1.so.1.0" > /dev/null ;;
        *) command -v "$1" > /dev/null ;;
    esac
}

missing=()
packages=()
for program in "$@"; do
    is_there "$program" && continue
    missing+=("$program")
    packages+=("$(package_of "$program")")
done
[ ${#missing[@]} -gt 0 ] || exit 0

cannot() {
    echo "error: ${missing[*]} must be installed, and $1" >&2
    echo "hint: install it manually; on Debian and Ubuntu: apt-get install ${packages[*]/redis-tools/redis-server}" >&2
    exit 1
}

may_not() {
    [ -n "$or_go_on" ] || cannot "$1"
    echo "not installed: ${missing[*]}; $1" >&2
    exit 0
}

command -v apt-get > /dev/null || may_not "apt-get is not available"
as_root=()
if [ "$(id -u)" -ne 0 ]; then
    command -v sudo > /dev/null || may_not "this user is not root and sudo is not installed"
    as_root=(sudo)
    # Without a terminal nobody can type a password.
    [ -t 0 ] || as_root=(sudo --non-interactive)
    "${as_root[@]}" true || may_not "sudo failed for this user"
fi

echo "installing ${packages[*]}" >&2
apt_get() { "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -q -o DPkg::Lock::Timeout=600 "$@" < /dev/null; }
# The lists of packages may be there and current, or not there at all.
apt_get install --yes --no-install-recommends "${packages[@]}" \
    || { apt_get update && apt_get install --yes --no-install-recommends "${packages[@]}"; } \
    || cannot "apt-get failed (see above)"

# The program of redis-tools is the server if it is called so.
if ! command -v redis-server > /dev/null && [[ " ${missing[*]} " = *" redis-server "* ]]; then
    program="$(command -v redis-check-rdb)" || cannot "the package redis-tools does not provide it"
    "${as_root[@]}" ln -sf "$program" /usr/local/bin/redis-server
    echo "created /usr/local/bin/redis-server, a link to $program" >&2
    redis-server --version > /dev/null || cannot "$program does not run as redis-server"
fi
