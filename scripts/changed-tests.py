"""Lists the tests that a change adds or alters, for stress.sh: changed-tests.py COMMIT

It compares the working tree, new files included, with the commit.
A change between a file's tests, as to a helper, counts for all of them.
A line is `nextest FILTER` or `pytest FILE[::TEST]`, separated by a tab.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

#: A test with its attributes or decorators, up to the end of its body. The formatters guarantee this layout.
RUST_TEST = re.compile(
    r"^( *)#\[(?:tokio::)?test\b.*\n(?:\1[#/ )\]].*\n)*\1(?:async )?fn (?P<name>\w+)(?:.*\}$|(?s:.*?)^\1\}$)",
    re.MULTILINE,
)
PYTHON_TEST = re.compile(r"^(?:@.*\n(?:[ )\]].*\n)*)*def (?P<name>test_\w+).*\n(?:\n*[ )].*\n)*", re.MULTILINE)


def git(*arguments: str) -> str:
    command = ["git", "-c", "core.quotePath=false", *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def changed_lines(commit: str) -> dict[Path, set[int]]:
    """Returns the numbers of the changed lines of each file. A deletion counts for the line before it."""
    changed: dict[Path, set[int]] = {}
    lines: set[int] = set()
    options = ["--unified=0", "--no-prefix", "--no-color", "--no-ext-diff", "--diff-filter=d"]
    for line in git("diff", *options, commit, "--", "*.rs", "*.py").splitlines():
        if line.startswith("+++ "):
            lines = changed.setdefault(Path(line[4:].rstrip("\t")), set())
        elif hunk := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))?", line):
            lines.update(range(int(hunk[1]), int(hunk[1]) + max(int(hunk[2] or 1), 1)))
    for name in git("ls-files", "--others", "--exclude-standard", "*.rs", "*.py").splitlines():
        changed[Path(name)] = set(range(1, Path(name).read_text().count("\n") + 1))
    return changed


def changed_tests(path: Path, lines: set[int]) -> list[str]:
    text = path.read_text()
    spans = {}
    for test in (RUST_TEST if path.suffix == ".rs" else PYTHON_TEST).finditer(text):
        first = text.count("\n", 0, test.start()) + 1
        spans[test["name"]] = range(first, first + test[0].rstrip("\n").count("\n") + 1)
    is_for_tests = "tests" in path.parts or path.stem == "tests"
    code = {
        number
        for number, line in enumerate(text.splitlines(), 1)
        if not re.match(r"\s*($|//|# |use |mod |import |from )", line)
    }
    has_changed_helper = is_for_tests and bool((lines & code).difference(*spans.values()))
    if has_changed_helper and not spans:
        print(f'note: {path} has helpers but no test; TESTS="NAME..." selects the tests that use it', file=sys.stderr)
    return [name for name, span in spans.items() if has_changed_helper or not lines.isdisjoint(span)]


def package_of(path: Path) -> str:
    manifest = next(parent / "Cargo.toml" for parent in path.parents if (parent / "Cargo.toml").exists())
    return re.findall(r'^name = "(.*)"', manifest.read_text(), re.MULTILINE)[0]  # type: ignore[no-any-return]


def main() -> None:
    for path, lines in sorted(changed_lines(sys.argv[1]).items()):
        is_suite = path.name.startswith("test_") and path.suffix == ".py" and path.parts[0] != "packaging"
        if is_suite and re.search("^class Test", path.read_text(), re.MULTILINE):
            print(f"pytest\t{path}")
            continue
        names = changed_tests(path, lines)
        if names and path.suffix == ".rs":
            print(f"nextest\tpackage({package_of(path)}) and test(/(^|::)({'|'.join(names)})$/)")
        elif is_suite:
            print("".join(f"pytest\t{path}::{name}\n" for name in names), end="")


if __name__ == "__main__":
    main()
