"""Starts a closed cluster with `star up`, and gateways that tests may kill."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import starstore
from gateway import STAR, Key, run, running
from ports import free_ports
from times import TIMEOUT

CONFIG = """
cluster = {{ servers = [{servers}], keys_directory = "keys" }}
store = {{ directory = "store", capacity_bytes = "256 MiB" }}
service.directory = "service"
admin.listen = "off"
"""


class Cluster:
    """A running cluster. Its commands use the key folder, so they have all rights."""

    def __init__(self, directory: Path, environment: dict[str, str]) -> None:
        self.directory, self.environment = directory, environment
        self.admin = self.add_key("admin", "--admin")

    def command(self, *words: str) -> list[str]:
        return [STAR, "--config", "config.toml", *words]

    def star(self, *words: str) -> str:
        """Runs a command that must succeed, and returns its output."""
        return run(self.command(*words), self.directory, self.environment)

    def try_star(self, *words: str) -> subprocess.CompletedProcess[str]:
        command, environment = self.command(*words), self.environment
        return subprocess.run(
            command, cwd=self.directory, env=environment, capture_output=True, text=True, timeout=TIMEOUT
        )

    def add_key(self, name: str, *rights: str) -> Key:
        self.star("keys", "add", name, *rights)
        fields = json.loads((self.directory / f"{name}.key").read_text())
        return Key(fields["id"], fields["secret"])

    def native(self, key_name: str = "admin") -> starstore.Client:
        return starstore.connect(key_file=self.directory / f"{key_name}.key", timeout=TIMEOUT)

    @contextmanager
    def gateway(self, *flags: str) -> Iterator[RestartableGateway]:
        """Runs a gateway for the duration of a `with` block."""
        with ExitStack() as stack:
            yield RestartableGateway(self, stack, flags)


class RestartableGateway:
    """A gateway that keeps its port when it restarts, so that its client `s3` stays valid."""

    def __init__(self, cluster: Cluster, stack: ExitStack, flags: tuple[str, ...]) -> None:
        port = free_ports(1)
        self.cluster, self.stack = cluster, stack
        self.command = cluster.command("s3", "--listen", f"127.0.0.1:{port}", "--json", "--until-stdin-closes", *flags)
        #: While this file names a step of a versioned change, a debug build kills itself before that step.
        self.crash_file = cluster.directory / f"crash-{port}"
        self.start()
        self.s3 = self.process.client(cluster.admin)

    def start(self) -> None:
        self.crash_file.write_text("")
        environment = {**self.cluster.environment, "STAR_S3_CRASH_FILE": str(self.crash_file)}
        self.process = self.stack.enter_context(running(self.command, self.cluster.directory, environment))

    def kill(self) -> None:
        """Sends SIGKILL. Only `restart` reaps the process, so its id is not reused before that."""
        os.kill(self.process.pid, signal.SIGKILL)

    def restart(self) -> None:
        self.kill()
        self.stack.close()
        self.start()


@contextmanager
def closed_cluster(directory: Path, servers: int, variables: dict[str, str]) -> Iterator[Cluster]:
    """Runs a cluster for the duration of a `with` block. All its processes and commands get `variables`."""
    port, environment = free_ports(servers), {**os.environ, **variables}
    listed = ", ".join(f'{{ name = "s{number}", addr = "127.0.0.1:{port + number}" }}' for number in range(servers))
    directory.mkdir(exist_ok=True)
    (directory / "config.toml").write_text(CONFIG.format(servers=listed))
    star, log = [STAR, "--config", "config.toml"], directory / "up.log"
    run([*star, "keys", "init"], directory, environment)
    with log.open("w") as errors:
        process = subprocess.Popen(
            [*star, "up", "--json", "--temporary"],
            cwd=directory,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=errors,
        )
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert b'"ready":true' in line, f"the cluster did not start: {line!r} {log.read_text()}"
        yield Cluster(directory, environment)
    finally:
        process.terminate()
        process.communicate(timeout=TIMEOUT)
