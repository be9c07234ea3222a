"""The ways in which measure-sick-server.py makes a server sick.

Each is a context manager that raises an `OSError` if this machine cannot make the fault. It yields a function that
returns the kernel's evidence of the fault so far.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from namespaces import repeating
from sick_systems import NAMES, Cluster, Star

FIFREEZE, FITHAW = 0xC004_5877, 0xC004_5878
PTRACE_SEIZE, PTRACE_INTERRUPT, PTRACE_DETACH, WAIT_FOR_THREADS = 0x4206, 0x4207, 17, 0x4000_0000


@dataclass
class Evidence:
    has_acted: bool
    text: str


def state(task: Path) -> str:
    """Returns the letter by which the kernel shows a thread's state."""
    return (task / "stat").read_text().rpartition(")")[2].split()[0]


@contextlib.contextmanager
def stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def pauses(cluster: Cluster, sick: int) -> Iterator[Callable[[], Evidence]]:
    """Stops the process for 300 ms of each 500."""
    states = []

    def pause() -> None:
        with stopped(cluster.pids[sick]):
            time.sleep(0.3)
            states.append(state(Path(f"/proc/{cluster.pids[sick]}")))

    with repeating(pause, 0.2):
        yield lambda: Evidence(states.count("T") > len(states) / 2, f"stopped in {states.count('T')} pauses")


@contextlib.contextmanager
def quota(cluster: Cluster, sick: int) -> Iterator[Callable[[], Evidence]]:
    """Allows the process 1 ms of CPU time in each 100 ms, in a child of this process's cgroup."""
    lines = [line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {controller: path for controllers, path in lines for controller in controllers.split(",")}
    parent = Path(f"/sys/fs/cgroup/cpu{paths['cpu']}" if "cpu" in paths else f"/sys/fs/cgroup{paths['']}")
    limits = (
        {"cpu.cfs_period_us": "100000", "cpu.cfs_quota_us": "1000"} if "cpu" in paths else {"cpu.max": "1000 100000"}
    )
    group = Path(tempfile.mkdtemp(prefix="star-sick-", dir=parent))

    def evidence() -> Evidence:
        counts = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
        text = f"throttled in {counts['nr_throttled']} of {counts['nr_periods']} periods"
        return Evidence(int(counts["nr_throttled"]) > 0, text)

    try:
        for name, value in limits.items():
            if not (group / name).exists():
                raise OSError(f"the children of the cgroup {parent} have no CPU controller")
            (group / name).write_text(value)
        (group / "cgroup.procs").write_text(str(cluster.pids[sick]))
        yield evidence
    finally:
        for pid in (group / "cgroup.procs").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                (parent / "cgroup.procs").write_text(pid)
        # A process that is exiting cannot be moved, and stays for a moment.
        while (group / "cgroup.procs").read_text():
            time.sleep(0.1)
        group.rmdir()


@contextlib.contextmanager
def loss(cluster: Cluster, sick: int) -> Iterator[Callable[[], Evidence]]:
    """Drops 20 % of the server's packets, in each direction."""
    with cluster.network.losing(sick, 0.2) as count:

        def evidence() -> Evidence:
            dropped, packets = count()
            return Evidence(dropped > packets / 10, f"{dropped:,} of {packets:,} packets dropped")

        yield evidence


@contextlib.contextmanager
def disk(cluster: Cluster, sick: int) -> Iterator[Callable[[], Evidence]]:
    """Freezes the server's file system for 600 ms of each second. A synced write of our own measures each stall."""
    directory = cluster.data(sick)
    # Otherwise this would freeze a file system of the machine.
    if not directory.is_mount():
        raise OSError(f"{directory} is no file system of its own")
    stalls: list[bool] = []

    def write() -> float:
        began = time.monotonic()
        os.pwrite(probe, b"probe", 0)
        return time.monotonic() - began

    def stall() -> None:
        fcntl.ioctl(probe, FIFREEZE, 0)
        try:
            written = pool.submit(write)
            time.sleep(0.6)
        finally:
            fcntl.ioctl(probe, FITHAW, 0)
        stalls.append(written.result() > 0.5)

    with contextlib.ExitStack() as stack:
        probe = os.open(directory / "probe", os.O_CREAT | os.O_WRONLY | os.O_DSYNC)
        stack.callback(os.close, probe)
        pool = stack.enter_context(ThreadPoolExecutor(1))
        stack.enter_context(repeating(stall, 0.4))
        yield lambda: Evidence(sum(stalls) > len(stalls) / 2, f"{sum(stalls)} synced writes took over 500 ms")


@contextlib.contextmanager
def hang(cluster: Cluster, sick: int) -> Iterator[Callable[[], Evidence]]:
    """Stops the thread that serves Star's requests. No thread of etcd has a fixed job, so its whole process stops."""
    process = Path(f"/proc/{cluster.pids[sick]}")
    if not isinstance(cluster, Star):
        with stopped(cluster.pids[sick]):
            yield lambda: Evidence(state(process) == "T", "the whole process is stopped")
        return
    threads = {(task / "comm").read_text().strip(): task for task in (process / "task").iterdir()}
    thread = threads[f"server-{NAMES[sick]}"]
    tid = int(thread.name)
    ptrace = ctypes.CDLL(None, use_errno=True).ptrace
    if ptrace(PTRACE_SEIZE, tid, None, None) or ptrace(PTRACE_INTERRUPT, tid, None, None):
        raise OSError(f"ptrace: {os.strerror(ctypes.get_errno())}")

    def evidence() -> Evidence:
        count = sum(state(task) in "tT" for task in threads.values() if task.exists())
        return Evidence(state(thread) == "t" and count == 1, f"{count} of {len(threads)} threads is stopped")

    try:
        os.waitpid(tid, WAIT_FOR_THREADS)
        yield evidence
    finally:
        # If the thread has been killed, its process can end only after its tracer has waited for it.
        if ptrace(PTRACE_DETACH, tid, None, None):
            os.waitpid(tid, WAIT_FOR_THREADS)


FAULTS = {"pauses": pauses, "quota": quota, "loss": loss, "disk": disk, "hang": hang}
