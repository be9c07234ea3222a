"""The archive, the wheel and Cargo. Each runs the README's examples and `star demo` outside the checkout."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections import Counter
from pathlib import Path

from engine import DIST, package, run
from readme import BLOCKS, CHECKOUT, User, block, follow_the_readme, user_of


def demo(user: User) -> None:
    (user.home / "files").mkdir()
    for size in (0, 100, 5000, 1 << 20):
        (user.home / f"files/{size}.bin").write_bytes(os.urandom(size))
    assert "linearizable" in user.run("star", "demo", "--seconds", 1, "files")


def test_checksums() -> None:
    run("sha256sum", "--check", "SHA256SUMS", cwd=DIST)


def test_the_readme_has_only_the_examples_that_these_tests_run() -> None:
    # The first block needs the checkout.
    assert [line.split()[:2] for line in BLOCKS[0][1].splitlines()] == [["make", "run"], ["make", "test"]]
    languages = Counter(language for language, _ in BLOCKS[1:])
    assert languages == {"console": 1, "json": 1, "python": 3, "rust": 1, "sh": 3}


def test_archive(tmp_path: Path) -> None:
    run("tar", "-xf", package("*-linux-*.tar.gz"), "-C", tmp_path, "--strip-components=1")
    with user_of(tmp_path) as user:
        follow_the_readme(user)
        demo(user)
        user.run("service_manager", "--version")
        assert "--seconds" in user.run("star", "bench", "--help")


def test_wheel(tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", tmp_path)
    run(tmp_path / "bin/pip", "install", "--no-index", package("*.whl"))
    shutil.copy(DIST / "star-lab", tmp_path / "bin")  # For the demo, which runs the wheel's servers.
    with user_of(tmp_path) as user:
        follow_the_readme(user, has_python=True)
        demo(user)


def test_cargo_install(tmp_path: Path) -> None:
    """Compiles the last commit, not the working tree."""
    flags = ["--locked", "--root", tmp_path, *shlex.split(os.environ.get("CARGO_INSTALL_FLAGS", ""))]
    run("cargo", "install", *flags, "--git", CHECKOUT.as_uri(), "star-cli", "star-lab", cwd=tmp_path, timeout=None)
    with user_of(tmp_path) as user:
        follow_the_readme(user)
        demo(user)


def test_cargo_dependency(tmp_path: Path) -> None:
    """Builds the README's Rust example with the manual's dependencies: the last commit, and the newest crates."""
    manual = (CHECKOUT / "docs/use/rust.md").read_text().partition("```toml\n")[2].partition("```")[0]
    dependencies, count = re.subn(r'path = "[^"]*"', f'git = "{CHECKOUT.as_uri()}"', manual)
    assert count == 1
    crate = tmp_path / "example"
    (crate / "src").mkdir(parents=True)
    (crate / "Cargo.toml").write_text(f'[package]\nname = "example"\nedition = "2024"\n\n{dependencies}')
    (crate / "src/main.rs").write_text(block("rust", "fn main"))
    run("cargo", "install", "--debug", "--root", tmp_path, "--path", crate, cwd=tmp_path, timeout=None)
    with user_of(tmp_path) as user:
        user.run("example")
