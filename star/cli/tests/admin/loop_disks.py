"""File systems on loop devices, with sparse images. They need root."""

from __future__ import annotations

import subprocess
from pathlib import Path

from deployment import Deployment, program


def mount_disk(star: Deployment, name: str, size: int) -> Path:
    # pytest reuses its paths, and a server refuses a new disk where the user's records name an earlier one.
    star.environment["XDG_STATE_HOME"] = str(star.directory / "state")
    path = star.directory / name
    image = path.with_suffix(".image")
    path.mkdir()
    with image.open("wb") as file:
        file.truncate(size)
    star.callback(image.unlink)
    subprocess.run([program("mkfs.ext4"), "-q", "-m0", "-N", "8192", "-J", "size=16", image], check=True)
    subprocess.run(["mount", "-o", "loop,noinit_itable", image, path], check=True)
    star.callback(lambda: subprocess.run(["umount", "--lazy", "--quiet", path]))
    return path
