"""A closed cluster whose servers each have their own configuration, key folder and data disks."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any

from crashes import LOGGED_CRASHES
from gateway import STAR, Gateway, running
from ports import free_ports
from times import TIMEOUT, wait_until

#: The output of `star status --json`.
Status = Any
#: The exit codes of `star status --check`.
CHECK_CODES = {"ok": 0, "degraded": 5, "unavailable": 1}
#: A server that has relapsed stays demoted for up to five minutes.
WAIT_SECONDS = 900


class SeparateServers(ExitStack):
    """Commands run in `directory`, which needs the key folder. Each server has a subdirectory, and a log beside it."""

    def __init__(self, directory: Path, founders: str, settings: list[str]) -> None:
        super().__init__()
        self.directory, self.founders, self.settings = directory, founders, settings
        self.shm = self.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        self.addrs = {name: f"127.0.0.1:{free_ports(1)}" for name in founders}
        self.gateway_addr = f"127.0.0.1:{free_ports(1)}"
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        #: Each is called at every poll, and raises if work in the background has failed.
        self.monitors: list[Callable[[], None]] = []
        self.write_config(directory, [])

    def write_config(self, directory: Path, settings: list[str]) -> None:
        servers = ", ".join(f'{{ name = "{name}", addr = "{self.addrs[name]}" }}' for name in self.founders)
        lines = [f"cluster.servers = [{servers}]", f'store.directory = "{self.shm}"', 'admin.listen = "off"']
        (directory / "config.toml").write_text("\n".join([*lines, *self.settings, *settings, ""]))

    def install(self, name: str, *settings: str) -> None:
        """Prepares a server's machine."""
        machine = self.directory / name
        disks = [machine / f"disk{number}" for number in (1, 2)]
        for disk in disks:
            disk.mkdir(parents=True)
        shutil.copytree(self.directory / "keys", machine / "keys")
        self.write_config(machine, [f"journal.data_directories = {json.dumps(list(map(str, disks)))}", *settings])
        if name not in self.addrs:
            self.addrs[name] = f"127.0.0.1:{free_ports(1)}"

    def journal(self, name: str) -> Path:
        return self.directory / name / ".star/journal/star" / name

    def spawn(self, log: str, command: list[str], directory: Path | None = None) -> subprocess.Popen[bytes]:
        """Starts a process that ends with the test. Its output is appended to `log`.out and `log`.log."""
        with (self.directory / f"{log}.out").open("a") as output, (self.directory / f"{log}.log").open("a") as errors:
            process = subprocess.Popen(
                command, cwd=directory or self.directory, stdin=subprocess.PIPE, stdout=output, stderr=errors
            )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def start(self, name: str, *flags: str) -> None:
        words = ["serve", "--name", name]
        if name not in self.founders:
            founders = ",".join(self.addrs[founder] for founder in self.founders)
            words = ["server", "add", name, self.addrs[name], "--connect", founders]
        command = [STAR, "--config", "config.toml", *words, *flags]
        self.servers[name] = self.spawn(name, command, self.directory / name)

    def stop(self, name: str) -> None:
        server = self.servers.pop(name)
        server.terminate()
        assert server.wait(TIMEOUT) == 0, self.log_end(name)

    def kill(self, names: str) -> None:
        for name in names:
            self.servers[name].kill()
        for name in names:
            assert self.servers.pop(name).wait() == -signal.SIGKILL, self.log_end(name)

    @contextmanager
    def pausing(self, name: str, seconds: float) -> Iterator[None]:
        """Makes a server sick for the duration of a `with` block: it is stopped for `seconds`, again and again."""
        server, is_over = self.servers[name], threading.Event()

        def pause_repeatedly() -> None:
            while not is_over.wait(seconds * 2 / 3):
                server.send_signal(signal.SIGSTOP)
                time.sleep(seconds)
                server.send_signal(signal.SIGCONT)

        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(pause_repeatedly)
            try:
                yield
            finally:
                is_over.set()
                done.result()

    def gateway(self) -> AbstractContextManager[Gateway]:
        """Runs a gateway on the first server's machine. Its address is always the same."""
        flags = ["--listen", self.gateway_addr, "--json", "--until-stdin-closes"]
        command = [STAR, "--config", "config.toml", "s3", *flags]
        return running(command, self.directory / self.founders[0], dict(os.environ))

    def command(self, *words: str) -> list[str]:
        return [STAR, "--config", "config.toml", *words]

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = self.command(*words)
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=TIMEOUT)

    def star(self, *words: str) -> str:
        """Runs a command that must succeed, and returns its output."""
        done = self.attempt(*words)
        assert done.returncode == 0, f"star {' '.join(words)}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
        return done.stdout

    def status(self) -> Status:
        """Checks that the exit code matches the judgement, and that no killed server is overlooked."""
        done = self.attempt("status", "--check", "--json", "--timeout", "10s")
        status = json.loads(done.stdout)
        level = status["health"]["level"]
        assert done.returncode == CHECK_CODES[level], done
        if level == "ok":
            assert all(line["name"] in self.servers for line in status["servers"]), done
        return status

    def log_end(self, name: str) -> str:
        return f"{self.directory / name}.log ends with: {(self.directory / f'{name}.log').read_text()[-3000:]}"

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Waits for a condition. It fails at once if a server exits, or a monitor raises."""

        def holds() -> object:
            for name, server in self.servers.items():
                assert server.poll() is None, f"{name} has exited with {server.returncode}. {self.log_end(name)}"
            for monitor in self.monitors:
                monitor()
            return condition()

        wait_until(holds, WAIT_SECONDS, lambda: f"Expected that {what}. {self.attempt('status').stdout}")

    def wait_for_status(self, what: str, condition: Callable[[Status], object]) -> Status:
        """Returns the first status that meets a condition."""
        status = None

        def holds() -> object:
            nonlocal status
            status = self.status()
            return condition(status)

        self.wait(what, holds)
        return status

    def is_well(self, status: Status) -> bool:
        return status["health"]["level"] == "ok" and len(status["servers"]) == len(self.servers)

    def wait_until_well(self) -> Status:
        return self.wait_for_status("all is well", self.is_well)

    def assert_no_crash(self) -> None:
        for log in self.directory.glob("*.log"):
            lines = [line for line in log.read_text().splitlines() if any(words in line for words in LOGGED_CRASHES)]
            assert not lines, f"{log}: {lines[0]}"
