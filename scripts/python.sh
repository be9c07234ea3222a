#!/usr/bin/env bash
# Builds the Python package and tests it:
#   python.sh wheel DIRECTORY [STAR]   builds an optimized wheel into DIRECTORY, which includes the program STAR or a new build of it
#   python.sh test STAR [ARGUMENT...]  tests a debug wheel with the program STAR, the S3 gateway and the admin port; arguments go to pytest
#   python.sh install|prepare|run      the three steps of `test`; the last two take its arguments
#   python.sh pytest STAR ARGUMENT...  instead of `run`: one run of pytest, whose arguments name the tests
#   python.sh soak STAR                runs the tests that need PyTorch, transformers, zarr or dask, which take 6 GB
#   python.sh into ENVIRONMENT         builds an optimized wheel without the program, and installs it into this virtual environment
# Exit code 3: Python is missing or too old. 4: pip could not install a package, for example without a network.
set -euo pipefail
cd "$(dirname "$0")/.."

oldest=11 # Python 3.11 is the first with the buffer protocol in its stable ABI.
target="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")"
triton="${STAR_TEST_TRITON:-$target/triton}"
tools="$target/python-wheel"
# Libraries that the tests use. The package itself requires none of them.
libraries=(pytest pytest-timeout numpy pandas pyarrow fsspec safetensors ml_dtypes polars duckdb onnx boto3 awscli playwright huggingface_hub)
environment="$target/python-test/environment"
suites=(star/python/tests star/s3/tests star/cli/tests/admin lab/test_support/tests)
selection="not soak"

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
install_wheel() { (pip "$1" --no-index --no-deps --force-reinstall "$wheel") || exit 1; }

install_maturin() {
    [ ! -x "$tools/bin/maturin" ] || return 0
    "$python" -m venv --clear "$tools"
    pip "$tools" 'maturin>=1.9.4,<2'
}

# Builds the wheel with the cargo profile $1 into the directory $2, and removes older wheels there. Further arguments go to maturin.
build() {
    install_maturin
    mkdir -p "$2"
    rm -f "$2"/starstore-*.whl
    CARGO_TARGET_DIR="$target" "$tools/bin/maturin" build --quiet --profile "$1" --interpreter "$python" \
        --manifest-path star/python/Cargo.toml --out "$2" "${@:3}"
    wheel="$(echo "$2"/starstore-*.whl)"
}

# Adds the program $1 to the built wheel, which pip then installs as the command `star`. $2 is `deflate` or `store`.
add_program() {
    wheel="$("$python" packaging/add-program.py "$wheel" "$1" "$2")"
}

# Creates the environment of the tests, unless it is complete.
install_libraries() {
    install_maturin
    if ! is_supported "$environment" || [ "$(cat "$environment/installed" 2> /dev/null)" != "${libraries[*]}" ]; then
        "$python" -m venv --clear "$environment"
        # The tests import a small part of these libraries, which Python compiles when it is used.
        pip "$environment" --no-compile "${libraries[@]}"
        echo "${libraries[*]}" > "$environment/installed"
    fi
}

has_triton() { [ -e "$triton/server" ] && is_supported "$triton"; }

# Builds the debug wheel with the program $1, and installs it.
prepare() {
    install_libraries
    build dev "$target/python-test/wheel" --features star-core/planted-bugs
    # The tests on Triton need the package there, too. `make test-extended` installs Triton.
    ! has_triton || install_wheel "$triton"
    # Compressing a debug program would take many seconds.
    add_program "${1:?the program star}" store
    install_wheel "$environment"
}

# Runs pytest on the installed wheel and the program $1. Further arguments go to pytest.
run_pytest() (
    local root="$PWD"
    STAR_PROGRAM="$(realpath "${1:?the program star}")"
    export STAR_PROGRAM STAR_EXAMPLES="$root/docs/use/python.md" PYTHONPYCACHEPREFIX="$target/python-test/cache"
    # Container images often set this. Every Python process of every test would then compile all that it imports.
    unset PYTHONDONTWRITEBYTECODE STAR_TEST_TRITON
    ! has_triton || export STAR_TEST_TRITON="$triton"
    PATH="$PATH:$target/prometheus/usr/bin"
    # Elsewhere, so that nothing but the installed package can be found.
    cd "$target/python-test"
    exec "$environment/bin/python" -m pytest --config-file "$root/pyproject.toml" "${@:2}"
)

# Runs all suites with the program $1. Further arguments go to pytest.
run_suites() {
    local suite code failed=0 has_run=
    # One run for each suite, because they have modules of the same names.
    for suite in "${suites[@]}"; do
        code=0
        run_pytest "${1:-}" -m "$selection" "$PWD/$suite" "${@:2}" || code=$?
        # Code 5 means that the suite has no such test, which is a failure unless the arguments select tests.
        [ "$code" -eq 5 ] && [ $# -gt 1 ] && continue
        has_run=yes
        [ "$code" -eq 0 ] || failed=1
    done
    [ -n "$has_run" ] && [ "$failed" -eq 0 ]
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
    install) install_libraries ;;
    prepare) prepare "${2:-$target/debug/star}" ;;
    run) run_suites "${@:2}" ;;
    pytest) run_pytest "${@:2}" ;;
    test)
        prepare "${2:-}"
        run_suites "${@:2}"
        ;;
    soak)
        libraries+=(torch transformers peft sentence-transformers sentencepiece datasets zarr 'dask[dataframe]' s3torchconnector runai-model-streamer runai-model-streamer-s3)
        environment="$target/python-test/soak-environment"
        suites=(star/python/tests star/s3/tests/test_pytorch_clients.py)
        selection=soak
        prepare "${2:-}"
        run_suites "${@:2}"
        ;;
    into)
        environment="$(realpath "${2:?an environment}")"
        is_supported "$environment" || { echo "error: $environment has a Python older than 3.$oldest" >&2; exit 3; }
        build release "$target/python-into"
        install_wheel "$environment"
        ;;
    *)
        sed -n '2,9s/^# *//p' "$0" >&2
        exit 2
        ;;
esac
