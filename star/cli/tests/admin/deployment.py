"""Real `star` processes in a directory of their own, and an HTTP client for their admin ports."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Callable, Sequence

import pytest
from ports import free_ports
from times import LEASE_VARIABLE, LONG_LEASE_MS, TIMEOUT, WAIT_SECONDS, assert_timed, wait_until

STAR = os.environ["STAR_PROGRAM"]
REPOSITORY = Path(__file__).parents[4]


def program(*names: str) -> str:
    """Returns the first of these programs that is installed, or skips the test."""
    return next(filter(None, map(shutil.which, names)), None) or pytest.skip(f"needs {names[0]}")


def eventually(observe: Callable[[], object], expected: object = True, timeout_s: float = WAIT_SECONDS) -> None:
    seen = None

    def is_expected() -> bool:
        nonlocal seen
        seen = observe()
        return seen == expected

    wait_until(is_expected, timeout_s, lambda: f"Expected {expected!r}, but the last result was {seen!r}")


def request(
    addr: str, path: str, method: str = "GET", body: bytes | None = None, headers: dict[str, str] | None = None
) -> tuple[int, str]:
    """Returns the status and the body. The status is 0 if nothing listens."""
    with contextlib.closing(http.client.HTTPConnection(addr, timeout=TIMEOUT)) as connection:
        try:
            connection.request(method, path, body, headers or {})
        except ConnectionRefusedError:
            return 0, ""
        response = connection.getresponse()
        return response.status, response.read().decode()


def metric(addr: str, name: str, **labels: str) -> float:
    """Returns the sum of a metric's samples that have these labels."""
    return metric_in(request(addr, "/metrics")[1], name, **labels)


def metric_in(text: str, name: str, **labels: str) -> float:
    """Like `metric`, for one response of /metrics."""
    samples = re.findall(rf"^{name}{{(.*)}} (\S+)$", text, re.MULTILINE)
    return sum(float(value) for found, value in samples if all(f'{k}="{v}"' in found for k, v in labels.items()))


class Deployment(contextlib.ExitStack):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.addrs: dict[str, str] = {}
        self.admin: dict[str, str] = {}
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(("STAR_", "AWS_"))}
        self.environment["STAR_STORE__DIRECTORY"] = self.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        self.environment[LEASE_VARIABLE] = str(LONG_LEASE_MS)

    def reserve(self) -> str:
        """Returns an address that only this test uses."""
        return f"127.0.0.1:{free_ports(1)}"

    def configure(self, names: str, settings: str = "", lease_ms: int = LONG_LEASE_MS) -> None:
        if lease_ms < LONG_LEASE_MS:
            assert_timed()
        self.environment[LEASE_VARIABLE] = str(lease_ms)
        self.addrs, self.admin = ({name: self.reserve() for name in names} for _ in range(2))
        servers = (f'{{ name = "{name}", addr = "{addr}", zone = "rack-{name}" }}' for name, addr in self.addrs.items())
        (self.directory / "config.toml").write_text(f"[cluster]\nservers = [{', '.join(servers)}]\n{settings}\n")

    def spawn(self, *command: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, cwd=self.directory, env=self.environment, stdout=subprocess.PIPE)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def launch(self, *arguments: str) -> dict[str, Any]:
        """Starts `star up` or `star s3`, and returns what it prints when it is ready, with the generated secret."""
        has_store = arguments[0] == "up" or "--single" in arguments
        is_temporary = has_store and not any(word.startswith("--data") for word in arguments)
        process = self.spawn(STAR, *arguments, "--json", *["--temporary"] * is_temporary)
        self.callback(process.wait, TIMEOUT)
        self.callback(process.terminate)
        assert process.stdout
        ready = dict(json.loads(process.stdout.readline()))
        if "secret_file" in ready:
            ready["secret_key"] = json.loads((self.directory / ready["secret_file"]).read_text())["secret"]
        return ready

    def start(self, names: str, *flags: str, wrapper: Sequence[str] = ()) -> None:
        for name in names:
            listen = f"--set=admin.listen={self.admin[name]}"
            self.servers[name] = self.spawn(*wrapper, STAR, "serve", "--name", name, listen, *flags)

    def kill(self, name: str) -> None:
        self.servers[name].kill()
        self.servers[name].wait()

    def pause(self, name: str) -> None:
        self.servers[name].send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.servers[name].send_signal(signal.SIGCONT)

    def await_ready(self, names: str) -> None:
        eventually(lambda: {request(self.admin[name], "/readyz") for name in names}, {(200, "ready\n")})

    def ask(self, name: str, message: dict[str, Any]) -> bytes:
        """Sends a request of the JSON protocol to a server, and returns the response."""
        host, port = self.addrs[name].split(":")
        text = json.dumps(message).encode()
        with socket.create_connection((host, int(port)), TIMEOUT) as connection, connection.makefile("rb") as stream:
            connection.sendall(len(text).to_bytes(8, "big") + text)
            return stream.read(int.from_bytes(stream.read(8), "big"))

    def attempt(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [STAR, *arguments], cwd=self.directory, env=self.environment, input=stdin, capture_output=True
        )

    def run(self, *arguments: str, code: int = 0, stdin: bytes = b"") -> bytes:
        done = self.attempt(*arguments, stdin=stdin)
        assert done.returncode == code, done.stderr
        return done.stdout
