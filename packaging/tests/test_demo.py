"""Each way to get the program runs `star demo` outside the checkout."""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path

from engine import DIST, package, run


def demo(prefix: Path) -> None:
    files = prefix / "files"
    files.mkdir()
    for size in (0, 100, 5000, 1 << 20):
        (files / f"{size}.bin").write_bytes(os.urandom(size))
    script = 'ip link set lo up && exec env -i PATH="$0" star demo --seconds 1'
    assert "linearizable" in run("unshare", "--net", "sh", "-c", script, prefix / "bin", cwd=files)


def test_checksums() -> None:
    run("sha256sum", "--check", "SHA256SUMS", cwd=DIST)


def test_archive(tmp_path: Path) -> None:
    run("tar", "-xf", package("*-linux-*.tar.gz"), "-C", tmp_path, "--strip-components=1")
    demo(tmp_path)
    run(tmp_path / "bin/service_manager", "--version")
    assert "--seconds" in run(tmp_path / "bin/star", "bench", "--help")


def test_wheel(tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", tmp_path)
    run(tmp_path / "bin/pip", "install", "--no-index", package("*.whl"))
    run(tmp_path / "bin/python", "-c", "import starstore", cwd=tmp_path)
    demo(tmp_path)


def test_cargo_install(tmp_path: Path) -> None:
    """Compiles the last commit, not the working tree."""
    url = Path(__file__).resolve().parents[2].as_uri()
    flags = ["--locked", "--root", tmp_path, *shlex.split(os.environ.get("CARGO_INSTALL_FLAGS", ""))]
    run("cargo", "install", *flags, "--git", url, "star-cli", cwd=tmp_path, timeout=None)
    demo(tmp_path)
