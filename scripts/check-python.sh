#!/usr/bin/env bash
# Lints, format-checks and type-checks all Python files, with the rules in pyproject.toml.
# The first run installs ruff, mypy, and pytest (for its type annotations).
set -euo pipefail
cd "$(dirname "$0")/.."

packages=(ruff==0.17.9 mypy==2.5.0 pytest==9.2.0)
directory="${CARGO_TARGET_DIR:-target}/python-checks"
python="$directory/bin/python3"

# The marker file is written last, so an installation without it is incomplete. A Python upgrade can also break the environment.
is_installed() {
    [ "$(cat "$directory/installed" 2> /dev/null)" = "${packages[*]}" ] && "$python" -c 'import mypy, ruff' 2> /dev/null
}

# Serialize concurrent runs that share this installation.
mkdir -p "$directory"
exec 9< "$directory"
flock 9
if ! is_installed; then
    scripts/need.sh python3
    python3 -c 'import ensurepip, venv' 2> /dev/null \
        || scripts/need.sh "$(python3 -c 'import sys; print("python3.%d-venv" % sys.version_info[1])')"
    echo "installing ${packages[*]} into $directory" >&2
    python3 -m venv --clear "$directory"
    "$python" -m pip --disable-pip-version-check --quiet install "${packages[@]}" >&2 || {
        echo "error: pip could not install ${packages[*]} (see above)" >&2
        echo "hint: they need Python 3.10 or newer, and this is $("$python" --version)" >&2
        echo "hint: after a network error, run this script again" >&2
        exit 1
    }
    echo "${packages[*]}" > "$directory/installed"
fi

# All files that git tracks. Unlike git ls-files this leaves out those that were just deleted.
mapfile -d '' files < <(git grep --files-with-matches --null '' -- '*.py' '*.pyi' 2> /dev/null)
# Outside a git checkout, check all files except those in build and hidden directories.
[ ${#files[@]} -gt 0 ] \
    || mapfile -d '' files < <(find . \( -name target -o -name '.?*' \) -prune -o \( -name '*.py' -o -name '*.pyi' \) -type f -print0)

failed=
"$python" -m ruff check --no-cache --quiet "${files[@]}" || failed=yes
"$python" -m ruff format --no-cache --quiet --check "${files[@]}" || failed=yes
# mypy treats files with the same name as one module, so it checks one directory at a time.
while [ ${#files[@]} -gt 0 ]; do
    batch=()
    later=()
    for file in "${files[@]}"; do
        if [ "${file%/*}" = "${files[0]%/*}" ]; then batch+=("$file"); else later+=("$file"); fi
    done
    "$python" -m mypy --cache-dir "$directory/mypy" --no-error-summary "${batch[@]}" || failed=yes
    files=("${later[@]}")
done
if [ -n "$failed" ]; then
    echo "error: the Python checks failed (see above)" >&2
    echo "hint: $directory/bin/ruff format FILE formats a file, and ruff check --fix FILE fixes findings marked [*]" >&2
    exit 1
fi
