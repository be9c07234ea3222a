"""Commands, and a container engine that shares neither images nor a network with the machine."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

DIST = Path(os.environ["DIST_DIR"])
S3_KEY = {"STAR_S3_ACCESS_KEY": "tester", "STAR_S3_SECRET_KEY": "test-secret"}


class CommandError(Exception):
    """A command exited with a code other than 0."""


def run(*command: object, timeout: float | None = 900, **options: Any) -> str:  # noqa: ANN401
    """Runs a command, and returns its output."""
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, timeout=timeout, **options)
    if done.returncode:
        raise CommandError(f"{' '.join(words)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return str(done.stdout).strip()


def eventually(command: Callable[[], str], expected: str = "") -> str:
    """Repeats a command until it succeeds, and its output contains `expected`."""
    deadline = time.monotonic() + 90
    while True:
        try:
            if expected in (output := command()):
                return output
        except CommandError as error:
            output = str(error)
        assert time.monotonic() < deadline, output
        time.sleep(1)


def package(pattern: str) -> Path:
    """Returns a file of the latest build. The directory may also have older ones."""
    files = [DIST / name for name in (DIST / "SHA256SUMS").read_text().split()[1::2]]
    (found,) = (file for file in files if file.match(pattern))
    return found


class Engine:
    """Podman in its own directory, and in its own network and mount namespaces."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "containers.conf").write_text(
            '[containers]\ndefault_ulimits = ["nofile=8192:8192", "nproc=4096:4096"]\n'
            'log_driver = "k8s-file"\nhttp_proxy = false\n'
            # Podman prefers crun, which refuses a machine with both versions of cgroups.
            '[engine]\nruntime = "runc"\n'
            f'cgroup_manager = "cgroupfs"\nevents_logger = "file"\ntmp_dir = "{directory}/tmp"\n'
            f'[network]\nnetwork_backend = "netavark"\nnetwork_config_dir = "{directory}/networks"\n'
        )
        self._podman = ["env", f"CONTAINERS_CONF={directory}/containers.conf", "podman", "--storage-driver=vfs"]
        self._podman += [f"--root={directory}/root", f"--runroot={directory}/run"]
        self.url = f"unix://{directory}/api"
        # Podman keeps its DNS records and its locks at fixed paths.
        mounts = 'mount --mkdir -t tmpfs run /run/containers && mount -t tmpfs shm /dev/shm && exec "$@"'
        isolated = ["unshare", "--net", "--mount", "sh", "-c", mounts, "-"]
        self._service = subprocess.Popen([*isolated, *self._podman, "system", "service", "--time=0", self.url])
        eventually(lambda: run("test", "-S", directory / "api"))
        self.host("ip", "link", "set", "lo", "up")

    def host(self, *command: object) -> str:
        """Runs a command where the published ports are."""
        return run("nsenter", "--target", self._service.pid, "--net", "--mount", *command)

    def __call__(self, *arguments: object) -> str:
        return self.host(*self._podman, *arguments)

    def http(self, *arguments: object) -> str:
        return self.host("curl", "-sS", "--fail-with-body", "--noproxy", "*", "--max-time", 120, *arguments)

    def s3(self, url: str, *arguments: object, key_file: str = "") -> str:
        """Sends a request that is signed with the content of a key file, or else with `S3_KEY`."""
        user = "{id}:{secret}".format(**json.loads(key_file)) if key_file else ":".join(S3_KEY.values())
        signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--header", "x-amz-content-sha256:UNSIGNED-PAYLOAD"]
        return self.http(*signed, "--user", user, *arguments, url)

    def close(self) -> None:
        """Prints the containers' logs, which pytest shows after a failure, and removes the containers."""
        try:
            for name in self("ps", "--all", "--format", "{{.Names}}").split():
                print(name, self.host("sh", "-c", '"$@" 2>&1 | tail -n 20', "-", *self._podman, "logs", name), sep="\n")
            self("rm", "--all", "--force", "--time=0")
            self("volume", "rm", "--all")
        finally:
            self._service.terminate()
            self._service.wait()
