"""Checks, by a download's system calls, that a power cut leaves no cached file with missing bytes."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from test_cache import MIB, Server, assert_reads, own, server  # noqa: F401

pytestmark = pytest.mark.extended

CALLS = "write,pwrite64,fdatasync,fsync,utimensat,rename,renameat,renameat2"


def test_a_file_is_synced_before_it_counts_as_complete(server: Server, tmp_path: Path) -> None:  # noqa: F811
    """A power cut keeps any of the calls after the last sync. A file counts if it has its name and its time."""
    if subprocess.run("strace -o /dev/null true", shell=True, capture_output=True).returncode:
        pytest.skip("strace cannot trace a process here")
    value = server.write("synced", 8 * MIB)
    trace = tmp_path / "trace"
    with server.reader("synced", "strace", "-f", "-y", "-s0", f"-o{trace}", f"-etrace={CALLS}") as reader:
        assert_reads(reader, value, cached=True)
    calls = re.findall(r"^\d+ +(\w+)\(.*/downloads/", trace.read_text(), re.MULTILINE)
    assert re.fullmatch(r"(write )+fdatasync utimensat rename\w*", " ".join(calls)), calls
