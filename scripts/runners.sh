# shellcheck shell=bash
# Runs tests with nextest and pytest, and runs those again that only ran out of time. test.sh and stress.sh source this file.
# The caller sets `target` and `logs`, two absolute directories.

PATH="$target/tools/bin:$PATH:/usr/sbin:/sbin"

# Every command names the same packages and targets, so that Cargo compiles each crate once.
targets=(--workspace --tests)

build_tests() { RUSTC_WRAPPER="${RUSTC_WRAPPER:-$PWD/scripts/rustc-for-tests.sh}" "${CARGO:-cargo}" test "${targets[@]}" --no-run; }

# nextest NAME FILTER [OPTION...]: runs Rust tests, and writes the report NAME.xml.
nextest() {
    printf '[profile.default.junit]\npath = "%s"\n' "$logs/$1.xml" > "$logs/$1.toml"
    cargo-nextest nextest run "${targets[@]}" --cargo-quiet --color never --tool-config-file "report:$logs/$1.toml" \
        --filterset "$2" "${@:3}"
}

# pytest NAME ARGUMENT...: runs Python tests, and writes the report NAME.xml.
pytest() { scripts/python.sh pytest "$target/debug/star" --junit-xml "$logs/$1.xml" "${@:2}"; }

# allowing_reruns RUNNER NAME ARGUMENT...: runs nextest or pytest. If tests only ran out of time, it lists them for `rerun`, and succeeds.
allowing_reruns() {
    local code=0
    rm -f "$logs/$2.xml"
    "$@" || code=$?
    # These codes mean that the run was complete, and that tests failed.
    case "$1 $code" in
        "nextest 100" | "pytest 1") python3 scripts/rerun.py "$logs/$2.xml" >> "$logs/reruns" ;;
        *) return "$code" ;;
    esac
}

# Runs each listed test once more, alone.
rerun() {
    local runner place name failed=0
    while IFS=$'\t' read -r runner place name; do
        echo "RERUN $name"
        case "$runner" in
            nextest) nextest rerun "binary_id(=$place) and test(=$name)" --run-ignored all --ignore-default-filter < /dev/null || failed=1 ;;
            pytest) pytest rerun "$place::$name" < /dev/null || failed=1 ;;
        esac
    done < "$logs/reruns"
    return "$failed"
}
