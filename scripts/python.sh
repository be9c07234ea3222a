#!/usr/bin/env bash
# Builds the Python package and tests it:
#   python.sh wheel DIRECTORY [STAR]   builds an optimized wheel into DIRECTORY, which includes the program STAR or a new build of it
#   python.sh prepare                  installs the libraries of the tests and compiles the debug wheel, ahead of `test`
#   python.sh test STAR                builds a debug wheel that includes the program STAR, and tests it, the S3 gateway and the admin port
#   python.sh into ENVIRONMENT         builds an optimized wheel without the program, and installs it into this virtual environment
# Exit code 3: Python is missing or too old. 4: pip could not install a package, for example without a network.
set -euo pipefail
cd "$(dirname "$0")/.."

oldest=11 # Python 3.11 is the first with the buffer protocol in its stable ABI.
target="${CARGO_TARGET_DIR:-$PWD/target}"
tools="$target/python-wheel"
# Libraries that the tests use. The package itself requires none of them.
libraries=(pytest numpy pandas pyarrow fsspec safetensors ml_dtypes polars duckdb onnx boto3 awscli playwright)

find_python() {
    local candidate
    for candidate in python3 python3.{11..19}; do
        "$candidate" -c "import sys; sys.exit(sys.version_info < (3, $oldest))" 2> /dev/null || continue
        "$candidate" -c 'import ensurepip, venv' 2> /dev/null \
            || scripts/need.sh "$("$candidate" -c 'import sys; print("python3.%d-venv" % sys.version_info[1])')"
        echo "$candidate"
        return
    done
    echo "error: the Python package needs Python 3.$oldest or newer, and this machine has $(python3 --version 2>&1 || echo none)" >&2
    return 1
}

# Runs `pip install` in the environment $1.
pip() {
    "$1/bin/pip" --disable-pip-version-check install --quiet "${@:2}" && return
    echo "error: pip could not install ${*:2} (see above)" >&2
    exit 4
}

# Succeeds if the Python of the environment $1 is new enough.
is_supported() { "$1/bin/python3" -c "import sys; sys.exit(sys.version_info < (3, $oldest))" 2> /dev/null; }

# Installs the built wheel into the environment $1, replacing any installed version.
install_wheel() { pip "$1" --no-index --no-deps --force-reinstall "$wheel"; }

# Builds the wheel with the cargo profile $1 into the directory $2, and removes older wheels there.
build() {
    if [ ! -x "$tools/bin/maturin" ]; then
        "$python" -m venv --clear "$tools"
        pip "$tools" 'maturin>=1.9.4,<2'
    fi
    mkdir -p "$2"
    rm -f "$2"/starstore-*.whl
    CARGO_TARGET_DIR="$target" "$tools/bin/maturin" build --quiet --profile "$1" --interpreter "$python" \
        --manifest-path star/python/Cargo.toml --out "$2"
    wheel="$(echo "$2"/starstore-*.whl)"
}

# Adds the program $1 to the built wheel, which pip then installs as the command `star`. $2 is `deflate` or `store`.
add_program() {
    wheel="$("$python" scripts/add-program.py "$wheel" "$1" "$2")"
}

# Creates the environment of the tests, unless it is complete, and builds the debug wheel.
prepare_tests() {
    environment="$target/python-test/environment"
    if ! is_supported "$environment" || [ "$(cat "$environment/installed" 2> /dev/null)" != "${libraries[*]}" ]; then
        "$python" -m venv --clear "$environment"
        pip "$environment" "${libraries[@]}"
        echo "${libraries[*]}" > "$environment/installed"
    fi
    build dev "$target/python-test/wheel"
}

python="$(find_python)" || exit 3
case "${1:-}" in
    wheel)
        directory="${2:?a directory}"
        [ $# -gt 2 ] || "${CARGO:-cargo}" build --quiet --locked --profile dist --package star-cli --bin star --target-dir "$target"
        build dist "$directory"
        add_program "${3:-$target/dist/star}" deflate
        echo "$wheel"
        ;;
    prepare) prepare_tests ;;
    test)
        star="$(realpath "${2:?the program star}")"
        prepare_tests
        # The tests on Triton need the package there, too. `make test` installs Triton.
        triton="${STAR_TEST_TRITON:-$target/triton}"
        if [ -e "$triton/server" ] && is_supported "$triton"; then
            install_wheel "$triton"
            export STAR_TEST_TRITON="$triton"
        else
            unset STAR_TEST_TRITON
        fi
        # Compressing a debug program would take many seconds.
        add_program "$star" store
        install_wheel "$environment"
        # Elsewhere, so that nothing but the installed package can be found.
        suites=("$PWD/star/python/tests" "$PWD/star/s3/tests" "$PWD/star/cli/tests/admin")
        examples="$PWD/docs/use/python.md"
        PATH="$PATH:$(realpath -m "$target/prometheus/usr/bin")"
        cd "$target/python-test"
        # One run for each suite, because they have modules of the same names. Pytest's own codes 3 and 4 would read as a skip.
        code=0
        for suite in "${suites[@]}"; do
            STAR_PROGRAM="$star" STAR_EXAMPLES="$examples" PYTHONDONTWRITEBYTECODE=1 \
                "$environment/bin/python" -m pytest -p no:cacheprovider --quiet "$suite" || code=1
        done
        exit "$code"
        ;;
    into)
        environment="$(realpath "${2:?an environment}")"
        is_supported "$environment" || { echo "error: $environment has a Python older than 3.$oldest" >&2; exit 3; }
        build release "$target/python-into"
        install_wheel "$environment"
        ;;
    *)
        sed -n '2,7s/^# *//p' "$0" >&2
        exit 2
        ;;
esac
