#!/usr/bin/env bash
# Installs Triton, the model server, and what it needs to run Python and ONNX models: triton.sh DIRECTORY
# The last step makes the link DIRECTORY/server, so an installation without it is not whole, and the next call begins anew.
set -euo pipefail

version=0.7.0 # of nvidia-pytriton, which brings Triton 2.51
first=8       # The oldest and the newest Python 3 that it runs on: numpy 1 ends with 3.12.
last=12

cannot() {
    echo "error: Triton cannot run here: $1" >&2
    exit 1
}

say() { echo "triton: $1" >&2; }

[ $# -eq 1 ] || { echo "usage: $0 DIRECTORY" >&2; exit 2; }
mkdir -p "$1"
directory="$(cd "$1" && pwd)"
cd "$(dirname "$0")/.."

is_whole() {
    [ -d "$directory/server/../../nvidia_pytriton-$version.dist-info" ] \
        && "$directory/bin/python3" -c 'import numpy, onnxruntime' 2> /dev/null
}

# Others that install the same wait, and find it done.
exec 9< "$directory"
flock --nonblock 9 || { say "waiting for another installation into $directory"; flock 9; }
! is_whole || exit 0

[ "$(uname -sm)" = "Linux x86_64" ] || cannot "it needs Linux on x86-64, and this is $(uname -sm)"
libc="$(getconf GNU_LIBC_VERSION 2> /dev/null || echo "another C library")"
[ "$(printf '%s\n' "glibc 2.35" "$libc" | sort --version-sort | head -n 1)" = "glibc 2.35" ] && [[ $libc = glibc* ]] \
    || cannot "it needs glibc 2.35 or newer, and this system has $libc"

# The minor version of a Python that fits; fails for others.
minor_of() {
    "$1" -c "import sys; v = sys.version_info; print(v[1]); sys.exit(v[0] != 3 or not $first <= v[1] <= $last)" 2> /dev/null
}

# Where the shared library of a Python is that the system does not know; empty if it does.
library_of() {
    local name="libpython3.$2.so.1.0" place
    ! PATH="$PATH:/sbin:/usr/sbin" ldconfig -p | grep -F "$name" > /dev/null || return 0
    place="$("$1" -c 'import sysconfig; print(sysconfig.get_config_var("LIBDIR"))')/$name"
    [ -f "$place" ] && echo "$place"
}

# Sets python, minor and library to the first Python that has all that is needed, and almost to the first that fits.
find_python() {
    local candidate
    almost=
    for candidate in /usr/bin/python3 python3 $(seq --format "python3.%.0f" "$last" -1 "$first"); do
        minor="$(minor_of "$candidate")" || continue
        [ -n "$almost" ] || almost="$minor"
        "$candidate" -c 'import ensurepip, venv' 2> /dev/null || continue
        library="$(library_of "$candidate" "$minor")" || continue
        python="$candidate"
        return
    done
    return 1
}

if ! find_python; then
    if [ -n "$almost" ]; then
        scripts/need.sh "python3.$almost" "python3.$almost-venv" "libpython3.$almost"
    else
        command -v python3 > /dev/null || scripts/need.sh python3
    fi
    find_python || cannot "it needs Python 3.$first to 3.$last, and this machine has $(python3 --version 2>&1 || echo none)"
fi

# Nothing but an installation of this script is replaced.
if [ -n "$(ls -A "$directory")" ] && [ ! -e "$directory/installing" ] && [ ! -L "$directory/server" ]; then
    echo "error: cannot install Triton into $directory: it contains other files" >&2
    exit 1
fi
touch "$directory/installing"
find "$directory" -mindepth 1 ! -name installing -delete

say "installing into $directory (about 100 MB to download, 330 MB on disk)"
"$python" -m venv "$directory"
pip() {
    "$directory/bin/python3" -m pip --disable-pip-version-check install "$@" >&2 || {
        echo "error: pip could not install Triton (see above)" >&2
        echo "hint: fix the cause and run this script again; it restarts the installation" >&2
        exit 1
    }
}
say "1 of 2: numpy and onnxruntime, for the models"
pip 'numpy<2' onnxruntime
say "2 of 2: Triton"
pip --no-deps "nvidia-pytriton==$version"

packages="lib/python3.$minor/site-packages"
server="$packages/pytriton/tritonserver"
cp "$directory/$server/python_backend_stubs/3.$minor/triton_python_backend_stub" "$directory/$server/backends/python/"
# Where the program looks for its libraries.
[ -z "$library" ] || ln -s "$library" "$directory/$packages/nvidia_pytriton.libs/"
missing="$(cd "$directory/$server" && ldd bin/tritonserver backends/python/triton_python_backend_stub | grep "not found" | sort -u || true)"
[ -z "$missing" ] || cannot "libraries are missing: $missing"
ln -s "$server" "$directory/server"
rm "$directory/installing"
say "installed"
