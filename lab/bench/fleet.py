"""Worker machines beside three servers, for measure-fleet.py and measure-rollout.py."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from namespaces import addr, child, sh
from sick_systems import PORT, SERVERS, Star, clean_environment, exit_once, positive

MB = 1_000_000
FILES = 8
CALL_SECONDS = 900.0


class Traffic(NamedTuple):
    """The bytes that have passed an interface, with the headers of their packets."""

    received: int
    sent: int

    def since(self, before: Traffic) -> Traffic:
        return Traffic(self.received - before.received, self.sent - before.sent)


def traffic(pid: str) -> Traffic:
    """Returns the counters of `eth0` in the network namespace of a process."""
    fields = Path(f"/proc/{pid}/net/dev").read_text().split("eth0:")[1].split()
    return Traffic(int(fields[0]), int(fields[8]))


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process, and of the children that it has waited for."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


class CallError(Exception):
    """A function of fleet_worker.py raised an exception."""


class Process:
    """A process that runs the functions of fleet_worker.py, one at a time."""

    def __init__(self, popen: subprocess.Popen[bytes]) -> None:
        assert popen.stdin and popen.stdout
        self.popen = popen
        self.calls = popen.stdin
        self.results = popen.stdout

    def send(self, function: str, *arguments: object) -> None:
        self.calls.write(json.dumps([function, *arguments]).encode() + b"\n")
        self.calls.flush()

    def has_result(self, seconds: float = 0.0) -> bool:
        return bool(select.select([self.results], [], [], seconds)[0])

    def result(self) -> Any:  # noqa: ANN401
        if not self.has_result(CALL_SECONDS):
            raise CallError(f"no result after {CALL_SECONDS:.0f} s")
        if not (line := self.results.readline()):
            raise CallError(f"a worker ended with the code {self.popen.wait()}")
        message = json.loads(line)
        if "error" in message:
            raise CallError(message["error"])
        return message["result"]

    def call(self, function: str, *arguments: object) -> Any:  # noqa: ANN401
        self.send(function, *arguments)
        return self.result()


def call_all(processes: Sequence[Process], function: str, *arguments: object) -> list[Any]:
    """Calls a function in all processes at once."""
    for process in processes:
        process.send(function, *arguments)
    return [process.result() for process in processes]


class Machine:
    """A network namespace with a directory and a cache. Its processes cannot see the servers' mapped stores."""

    def __init__(self, star: Star, number: int, niceness: int = 0) -> None:
        self.star = star
        self.niceness = niceness
        self.device = f"machine{number}"
        self.pid = star.network.add_namespace(star.stack, self.device)
        self.launcher = ["nsenter", "-t", self.pid, "-n"]
        sh(*self.launcher, "ip", "link", "set", "eth0", "up")
        sh(*self.launcher, "ip", "addr", "add", f"10.77.0.{101 + number}/24", "dev", "eth0")
        self.directory = star.directory / self.device
        self.directory.mkdir()
        self.cache = self.directory / "cache"

    def run(self, *words: str) -> subprocess.Popen[bytes]:
        """Starts a program, which ends with the script at the latest."""
        hiding = ["unshare", "-m", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', self.star.stores]
        command = [*self.launcher, *hiding, "nice", f"-n{self.niceness}", *words]
        variables = clean_environment() | {"STAR_CACHE_DIR": str(self.cache), "HF_HUB_OFFLINE": "1"}
        return self.star.stack.enter_context(
            child(*command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )

    def start(self) -> Process:
        """Starts a process, and returns when it has connected to Star."""
        process = Process(self.run(sys.executable, str(Path(__file__).with_name("fleet_worker.py"))))
        process.call("connect", *(f"{addr(number)}:{PORT}" for number in SERVERS))
        return process

    def traffic(self) -> Traffic:
        return traffic(self.pid)

    def disconnect(self) -> None:
        """Cuts the machine off, so that no server learns when its connections end."""
        sh("ip", "link", "set", self.device, "nomaster")


def servers_traffic(star: Star) -> list[Traffic]:
    return [traffic(pid) for pid in star.network.pids]


def wait_until_idle(pids: Sequence[int]) -> None:
    """Waits for the background work of servers, for at most a minute, and for the disk."""
    for _ in range(60):
        os.sync()
        before = sum(map(cpu_seconds, pids))
        time.sleep(1)
        if sum(map(cpu_seconds, pids)) - before < 0.2:
            return


class Targets:
    """Prints whether each target is met."""

    def __init__(self) -> None:
        self.missed = 0
        self.unmeasured = 0

    def check(self, is_met: bool, text: str) -> None:
        self.missed += not is_met
        print(f"{'ok' if is_met else 'MISSED':6}  {text}", flush=True)

    def skip(self, reason: object) -> None:
        self.unmeasured += 1
        print(f"not measured: {reason}", flush=True)


def parser_of(description: str | None, workers: int) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the program `star`")
    parser.add_argument("--workers", type=positive, default=workers, help="how many machines read the model")
    parser.add_argument("--model", type=positive, default=500, help="the model's size in MB")
    parser.add_argument("--directory", default="/var/tmp", help="where the servers and workers keep their files")
    parser.add_argument("--logs", type=Path, help="a directory in which to keep the servers' logs")
    return parser


def run(
    args: argparse.Namespace, measure: Callable[[argparse.Namespace, Star, Targets], None], *, uses_disk: bool = True
) -> NoReturn:
    """Starts the servers, and measures. Exits with 1 if a target is missed, or else with 2 if one is not measured.

    Unless it `uses_disk`, a server keeps everything in memory.
    """
    signal.signal(signal.SIGTERM, exit_once)
    targets = Targets()
    try:
        with contextlib.ExitStack() as stack:
            star = Star(stack, args.program, os.path.abspath(args.directory), args.logs)
            if not uses_disk:
                control = stack.enter_context(tempfile.TemporaryDirectory(prefix="star-fleet-", dir="/dev/shm"))
                star.settings = ['journal.sync = "off"', f'control.directory = "{control}"']
            star.start()
            measure(args, star, targets)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except Exception as error:
        targets.skip(error if isinstance(error, (OSError, CallError)) else traceback.format_exc())
    sys.exit(1 if targets.missed else 2 if targets.unmeasured else 0)
