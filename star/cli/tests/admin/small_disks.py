"""Small file systems that a test can fill, in a mount namespace that outlives the servers."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from deployment import Deployment

UNSHARE = ("unshare", "--map-root-user", "--mount")


class SmallDisks:
    """Mounts one file system of each size, at its name in the deployment's directory."""

    def __init__(self, star: Deployment, **sizes: str) -> None:
        if subprocess.run([*UNSHARE, "true"]).returncode:
            pytest.skip("needs user namespaces")
        mounts = "; ".join(f"mkdir {name}; mount -t tmpfs -o size={size} disk {name}" for name, size in sizes.items())
        holder = star.spawn(*UNSHARE, "sh", "-ec", f"{mounts}; echo mounted; exec sleep 86400")
        assert holder.stdout and holder.stdout.readline() == b"mounted\n"
        self.directory = Path(f"/proc/{holder.pid}/cwd")
        #: The prefix of a command that sees the file systems.
        self.wrapper = ("nsenter", f"--target={holder.pid}", "--user", "--mount", "--wd", "--preserve-credentials")

    def fill(self, name: str, free_bytes: int = 0) -> None:
        with (self.directory / name / "filler").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(self.directory / name).free - free_bytes)

    def free(self, name: str) -> None:
        (self.directory / name / "filler").unlink()
