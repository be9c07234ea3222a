"""Provides the program of release 0.2.0. It is built from git once, unless STAR_RELEASED_PROGRAM names it."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

RELEASE = "0.2.0"
COMMIT = "fdf09418"
REPOSITORY = Path(__file__).parents[3]


def build(program: Path) -> None:
    # Outside the checkout, so that Cargo finds none of its settings.
    with tempfile.TemporaryDirectory() as directory:
        archive = subprocess.check_output(["git", "archive", COMMIT], cwd=REPOSITORY)
        subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
        # That profile is the quickest to build, and has no debug assertions, like the released programs.
        flags = ["--locked", "--quiet", "--profile", "demo", "--package", "star-cli", "--target-dir", "target"]
        subprocess.run([os.environ.get("CARGO", "cargo"), "build", *flags], cwd=directory, check=True)
        program.parent.mkdir(parents=True, exist_ok=True)
        partial = program.with_name(f"{program.name}.{os.getpid()}")
        shutil.copy(Path(directory, "target/demo/star"), partial)
        partial.replace(program)


def released_program() -> str:
    """Returns the program's absolute path. A relative path in a variable starts at the checkout, as in the scripts."""
    if given := os.environ.get("STAR_RELEASED_PROGRAM"):
        program = REPOSITORY / given
    else:
        program = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target") / "released" / f"star-{COMMIT}"
        if not program.exists():
            build(program)
    version = subprocess.check_output([program, "--version"], text=True)
    assert RELEASE in version.split(), f"{program} is not release {RELEASE}, but {version}"
    return str(program)
