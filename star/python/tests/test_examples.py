"""Tests the Python examples of the documentation, by running them and checking their output."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import Cluster

PAGE = Path(os.environ.get("STAR_EXAMPLES", Path(__file__).parents[3] / "docs" / "use" / "python.md"))
EXAMPLES = [
    (f"{page.stem} {number}", program)
    for page in sorted(PAGE.parent.glob("python*.md"))
    for number, program in enumerate(re.findall(r"^```python\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL))
]


def test_there_are_examples() -> None:
    assert len(EXAMPLES) >= 15


@pytest.mark.parametrize(("title", "program"), EXAMPLES, ids=[title for title, _ in EXAMPLES])
def test_example(cluster: Cluster, tmp_path: Path, title: str, program: str) -> None:
    for library in re.findall(r"^(?:import|from) (\w+)", program, re.MULTILINE):
        pytest.importorskip(library)
    file = tmp_path / "example.py"
    file.write_text(program.replace("127.0.0.1:7000", cluster.addresses[0]))
    is_test = "def test_" in program
    command = [sys.executable, *(["-m", "pytest"] if is_test else []), file.name]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    wanted = re.findall(r"  # prints (.+)$", program, re.MULTILINE)
    assert is_test or done.stdout.splitlines() == wanted, done.stderr
