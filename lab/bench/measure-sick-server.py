#!/usr/bin/env python3
"""Measures the latency of writes while one of three servers is sick, for Star and for etcd. It needs root.

    lab/bench/measure-sick-server.py target/release/star --etcd etcd
    lab/bench/measure-sick-server.py target/release/star --systems star --roles follower --faults loss disk

    pauses   the process is stopped for 300 ms of each 500
    quota    it may use 1 % of a core
    loss     20 % of its packets are lost, in each direction
    disk     its file system is frozen for 600 ms of each second
    hang     Star's request thread is stopped; etcd has no such thread, so its whole process is stopped

With --large, a client at each healthy server of Star also puts objects of 40 MiB in all phases, with a pause of a
second. A large put can delay small writes as much as a fault does. So the ratio, and the limit on the healthy p99, use
only the writes that were due between large puts. Further targets apply even if the ratio is void: the sick server is
out within 30 s, it stays out during the fault, and large puts succeed in each phase.

DESIGN/benchmarks/sick-server.md has the method. The exit code is 1 if Star misses a target or a value is wrong, and
otherwise 2 if something could not be measured.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import itertools
import math
import multiprocessing
import os
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path

from large_puts import LargePuts
from namespaces import repeating
from sick_faults import FAULTS
from sick_systems import (
    NAMES,
    READY_SECONDS,
    SERVERS,
    Cluster,
    Etcd,
    History,
    Standing,
    Star,
    exit_once,
    positive,
    wait_until,
)

RATIO_MAX = 2.0
OUT_SECONDS_MAX = 30.0
RETURN_SECONDS_MAX = 60.0
# Above this, a server that delays writes by one pause could meet the target.
HEALTHY_P99_MS_MAX = 150.0
# Fewer writes have no p99.
SAMPLES_MIN = 100
# A write fails if it is not acknowledged within the default timeout of Star's clients.
WRITE_SECONDS = 10.0
IN_FLIGHT_MAX = 512
# Unmeasured load before and after the phases. Cells that run together thus never measure each other's start or end.
MARGIN_SECONDS = 5.0
LATENCY_COLUMNS = ["Healthy", "First {first:g} s", "After {first:g} s", "p99 ratio", "Failed writes"]
MEMBER_COLUMNS = ["Demoted after", "Readmitted", "Member again after"]
LARGE_COLUMNS = ["Out after", *LATENCY_COLUMNS[:3], "Whole run", "p99 between puts: healthy / later"]
CHECK_COLUMNS = ["Evidence of the fault", "Reads at the sick server", "Writes read back", "Leader at the fault's end"]


@dataclass(frozen=True)
class Cell:
    system: str
    role: str
    fault: str

    def __str__(self) -> str:
        return f"{self.system}-{self.role}-{self.fault}"


@dataclass
class Result:
    cell: Cell
    # The texts for the columns of the tables.
    figures: list[str] = field(default_factory=list)
    checks: list[str] = field(default_factory=list)
    large: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    # Why the cell has no valid figures.
    obstacle: str | None = None


def key(number: int) -> str:
    return f"key-{number:08}"


def value(number: int) -> str:
    return f"{number:010}" * 10


def percentiles_ms(latencies: list[float]) -> tuple[float, float]:
    """Returns p50 and p99."""
    times = sorted(latencies)
    return 1000 * times[len(times) // 2], 1000 * times[math.ceil(0.99 * len(times)) - 1]


class Load:
    """An open loop of writes at the healthy servers, each to a new key, and reads at the sick one."""

    def __init__(self, cluster: Cluster, sick: int, rate: float) -> None:
        self.cluster = cluster
        self.sick = sick
        self.healthy = [number for number in SERVERS if number != sick]
        self.rate = rate
        self.began = time.monotonic()
        # In seconds from the scheduled time. It is infinite until the write is acknowledged.
        self.latencies: list[float] = []
        self.newest: int | None = None
        self.reads: Counter[str] = Counter()

    def due(self, number: int) -> float:
        return self.began + number / self.rate

    def write(self, number: int) -> None:
        for attempt in itertools.count():
            if time.monotonic() > self.due(number) + WRITE_SECONDS:
                return
            with contextlib.suppress(OSError):
                self.cluster.write(self.healthy[(number + attempt) % len(self.healthy)], key(number), value(number))
                self.latencies[number] = time.monotonic() - self.due(number)
                self.newest = number
                return
            # Without a backoff, the retries of an open loop would prolong an outage.
            time.sleep(min(0.01 * 2**attempt, 1.0))

    def read_newest(self) -> None:
        if (number := self.newest) is not None:
            try:
                is_current = self.cluster.read(self.sick, [key(number)]) == [value(number)]
                self.reads["current" if is_current else "stale"] += 1
            except OSError:
                self.reads["failed"] += 1

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        def schedule() -> None:
            number = len(self.latencies)
            time.sleep(max(0.0, self.due(number) - time.monotonic()))
            self.latencies.append(math.inf)
            pool.submit(self.write, number)

        with ThreadPoolExecutor(IN_FLIGHT_MAX) as pool, repeating(schedule), repeating(self.read_newest, 0.2):
            yield

    def sample(self, start: float, seconds: float, is_wanted: Callable[[float], bool] = lambda _: True) -> list[float]:
        """Returns the latencies of the writes that were due in a period, at a time that `is_wanted` accepts."""
        writes = ((self.due(number), latency) for number, latency in enumerate(self.latencies))
        return [latency for due, latency in writes if start <= due < start + seconds and is_wanted(due)]

    def count_wrong(self, server: int) -> int:
        """Reads all acknowledged writes at a server, and returns how many are missing or different."""
        numbers = [number for number, latency in enumerate(self.latencies) if latency < math.inf]
        found: list[str | None] = []

        def read_rest() -> bool:
            while batch := numbers[len(found) : len(found) + 1000]:
                found.extend(self.cluster.read(server, [key(number) for number in batch]))
            return True

        wait_until(read_rest, READY_SECONDS)
        return len(numbers) - sum(text == value(number) for number, text in zip(numbers, found))


def describe_membership(history: History, sick: int, began: float, ended: float, result: Result) -> None:
    def during_fault(times: list[float]) -> list[float]:
        return [at - began for at in times if began <= at < ended]

    demotions = during_fault(history.times(sick, lambda standing: standing.is_demoted))
    exits = during_fault(history.times(sick, lambda standing: standing.is_out))
    readmissions = during_fault(history.times(sick, lambda standing: not standing.is_demoted))
    if demotions:
        result.figures.append(f"{demotions[0]:.0f} s")
    else:
        result.figures.append(f"never; lease lost after {exits[0]:.0f} s" if exits else "never")
    result.figures.append(str(len(readmissions)))
    since, last = history.changes[sick][-1]
    if last.is_member_of_all and not last.is_demoted:
        since = max([ended, *history.times(sick, lambda standing: standing.is_member_of_all)])
        result.figures.append(f"{since - ended:.0f} s")
    else:
        since = math.inf
        result.figures.append("never")
    if since - ended > RETURN_SECONDS_MAX:
        result.failures.append(f"it was no member {RETURN_SECONDS_MAX:g} s after the fault")
    for other in set(SERVERS) - {sick}:
        if history.times(other, lambda standing: standing.is_demoted):
            result.failures.append(f"the healthy server {NAMES[other]} was demoted")


def check_exclusion(history: History, sick: int, began: float, ended: float, result: Result) -> None:
    """Checks that the sick server is out in time, and stays out."""
    is_ever_demoted = any(began <= at < ended for at in history.times(sick, lambda standing: standing.is_demoted))

    def is_excluded(standing: Standing) -> bool:
        # A server that hangs may only lose its lease. Any other may lose and regain it before its demotion.
        return standing.is_out and (standing.is_demoted or not is_ever_demoted)

    out = min((at for at in history.times(sick, is_excluded) if began <= at < ended), default=math.inf)
    result.large.append(f"{out - began:.0f} s" if out < math.inf else "never")
    if min(out, ended) - began > OUT_SECONDS_MAX:
        result.failures.append(f"it was not out within {OUT_SECONDS_MAX:g} s")
    elif out == math.inf:
        result.obstacle = result.obstacle or f"it was not out yet, but the fault lasted less than {OUT_SECONDS_MAX:g} s"
    if any(out < at < ended for at in history.times(sick, lambda standing: not is_excluded(standing))):
        result.failures.append("it was readmitted during the fault")


def describe_large_puts(puts: LargePuts, phases: list[tuple[float, float]], result: Result) -> None:
    counts = [puts.count(*phase) for phase in phases]
    result.large += [f"{succeeded} / {failed}" for succeeded, failed in [*counts, puts.count()]]
    for name, (succeeded, _) in zip(["healthy", "first", "later"], counts):
        if not succeeded:
            result.failures.append(f"no large put succeeded in the {name} phase")


def measure(cluster: Cluster, args: argparse.Namespace, result: Result) -> None:
    cell = result.cell
    began = math.inf

    def report(text: str) -> None:
        since = f" {time.monotonic() - began:5.1f} s:" if began < math.inf else ""
        print(f"{time.strftime('%T')} {cell}:{since} {text}", file=sys.stderr, flush=True)

    if cell.fault == "disk":
        cluster.mount_disks()
    cluster.start()
    leader = cluster.leader(0)
    sick = leader if cell.role == "leader" else (leader + 1) % len(NAMES)
    load = Load(cluster, sick, args.rate)
    history = History(cluster, load.healthy, report) if isinstance(cluster, Star) else None
    puts = LargePuts(cluster, load.healthy, report) if args.large and isinstance(cluster, Star) else None
    with load.running(), contextlib.ExitStack() as stack:
        if history:
            stack.enter_context(repeating(history.poll, 0.25))
        if puts:
            stack.enter_context(puts.running())
        report(f"{NAMES[leader]} leads, and {NAMES[sick]} will be sick")
        time.sleep(MARGIN_SECONDS + args.healthy)
        if (cluster.leader(load.healthy[0]) == sick) != (cell.role == "leader"):
            raise OSError("the leader changed before the fault")
        began = time.monotonic()
        with FAULTS[cell.fault](cluster, sick) as get_evidence:
            report("the fault begins")
            # The last measured writes must not gain from the end of the fault.
            time.sleep(args.first + args.later + 1)
            evidence = get_evidence()
            last_leader = "another"
            with contextlib.suppress(OSError):
                last_leader = "the sick server" if cluster.leader(load.healthy[0]) == sick else last_leader
        ended = time.monotonic()
        report(f"the fault ends: {evidence.text}")
        time.sleep(MARGIN_SECONDS)
        is_back = wait_until(lambda: cluster.serves(sick), args.wait)
    if history:
        history.poll()

    phases = [(began - args.healthy, args.healthy), (began, args.first), (began + args.first, args.later)]
    percentiles = [percentiles_ms(load.sample(*phase)) for phase in phases]
    p99s = [p99 for _, p99 in percentiles]
    if puts:
        samples = [load.sample(*phase, puts.is_idle) for phase in phases]
        p99s = [percentiles_ms(sample)[1] if len(sample) >= SAMPLES_MIN else math.nan for sample in samples]
        if math.isnan(p99s[0]) or math.isnan(p99s[2]):
            result.obstacle = "too few writes were due between large puts, so the ratio is void"
    if p99s[0] > HEALTHY_P99_MS_MAX:
        result.obstacle = "writes were slow before the fault, so the ratio is void. The machine may be too busy"
    ratio = p99s[2] / p99s[0]
    failed = load.latencies.count(math.inf)
    result.figures = [f"{p50:,.1f} / {p99:,.1f}".replace("inf", "failed") for p50, p99 in percentiles]
    result.figures += [f"{ratio:,.2f}", str(failed)]
    if history:
        describe_membership(history, sick, began, ended, result)
        if puts:
            check_exclusion(history, sick, began, ended, result)
            describe_large_puts(puts, phases, result)
            result.large.append(f"{p99s[0]:,.1f} / {p99s[2]:,.1f} ms")
        if ratio > RATIO_MAX:
            result.failures.append(f"p99 is {ratio:,.2f} times the healthy one")

    servers = list(SERVERS) if is_back else load.healthy
    wrong = sum(map(load.count_wrong, servers))
    result.checks = [
        evidence.text,
        ", ".join(f"{load.reads[kind]} {kind}" for kind in ("current", "failed", "stale")),
        f"{len(load.latencies) - failed:,} at {len(servers)} servers, {wrong} wrong",
        last_leader,
    ]
    if wrong or load.reads["stale"]:
        result.failures.append(f"{load.reads['stale']} stale reads, and {wrong} acknowledged writes are not readable")
    if not evidence.has_acted:
        result.obstacle = f"the fault did not act: {evidence.text}"
    report(" | ".join(result.figures))


def run_cell(args: argparse.Namespace, cell: Cell, sender: Connection) -> None:
    """Runs in a process of its own, whose namespaces it changes."""
    # Linux shares the CPU between sessions, so a busy cell delays the others less.
    # Ctrl-C then reaches only the parent, which sends SIGTERM.
    os.setsid()
    # A collection would pause the load. This process is short-lived.
    gc.disable()
    result = Result(cell)
    try:
        name = args.program if cell.system == "star" else args.etcd
        if not (program := shutil.which(name)):
            raise OSError(f"there is no program {name}")
        logs = args.logs and args.logs.resolve() / str(cell)
        with contextlib.ExitStack() as stack:
            kind = Star if cell.system == "star" else Etcd
            measure(kind(stack, os.path.abspath(program), args.directory, logs), args, result)
    except OSError as error:
        result.obstacle = str(error)
        print(f"{cell}: not measured: {error}", file=sys.stderr, flush=True)
    sender.send(result)


def run_together(args: argparse.Namespace, cells: list[Cell]) -> list[Result]:
    context = multiprocessing.get_context("fork")
    processes, receivers, results = [], [], []
    try:
        for cell in cells:
            receiver, sender = context.Pipe(duplex=False)
            with sender:
                process = context.Process(target=run_cell, args=(args, cell, sender))
                process.start()
            processes.append(process)
            receivers.append(receiver)
        for cell, process, receiver in zip(cells, processes, receivers):
            try:
                results.append(receiver.recv())
            except EOFError:
                results.append(Result(cell, obstacle="its process failed, see above"))
            process.join()
    finally:
        # Python waits for their cleanup when it exits.
        for process in processes:
            process.terminate()
    return results


def print_table(columns: list[str], rows: list[tuple[Cell, list[str]]]) -> None:
    lines = [["Fault", "System", "Sick server", *columns], ["---"] * (3 + len(columns))]
    for cell, texts in rows:
        padded = (texts or ["not measured"]) + ["–"] * len(columns)
        lines.append([cell.fault, cell.system.replace("star", "Star"), cell.role, *padded[: len(columns)]])
    print("".join(f"| {' | '.join(line)} |\n" for line in lines))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="the program `star`")
    parser.add_argument("--etcd", default="etcd", help="the program `etcd`")
    for name, choices in {"systems": ["star", "etcd"], "roles": ["follower", "leader"], "faults": [*FAULTS]}.items():
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices)
    parser.add_argument("--large", action="store_true", help="also put objects of 40 MiB into Star")
    parser.add_argument("--jobs", type=positive, default=5, help="how many cells run at once")
    parser.add_argument("--rate", type=positive, default=100, help="writes per second")
    parser.add_argument("--healthy", type=positive, default=30, help="seconds before the fault")
    parser.add_argument("--first", type=positive, default=30, help="seconds of the fault's first phase")
    parser.add_argument("--later", type=positive, default=30, help="seconds of its second phase")
    parser.add_argument("--wait", type=positive, default=90, help="seconds to wait for the server's return")
    parser.add_argument("--directory", default="/dev/shm", help="where the servers keep their journals")
    parser.add_argument("--logs", type=Path, help="a directory in which to keep the servers' logs")
    args = parser.parse_args()
    cells = [Cell(*names) for names in itertools.product(args.systems, args.roles, args.faults)]
    signal.signal(signal.SIGTERM, exit_once)
    results: list[Result] = []
    for first in range(0, len(cells), args.jobs):
        results += run_together(args, cells[first : first + args.jobs])

    results.sort(key=lambda result: args.faults.index(result.cell.fault))
    print(f"Latencies of {args.rate} writes a second, as p50 / p99 in ms:\n")
    columns = [column.format(first=args.first) for column in LATENCY_COLUMNS] + MEMBER_COLUMNS
    print_table(columns, [(result.cell, result.figures) for result in results])
    print_table(CHECK_COLUMNS, [(result.cell, result.checks) for result in results])
    if args.large:
        print("Large puts that ended in each phase, as succeeded / failed:\n")
        columns = [column.format(first=args.first) for column in LARGE_COLUMNS]
        print_table(columns, [(result.cell, result.large) for result in results if result.cell.system == "star"])
    for result in results:
        for failure in result.failures:
            print(f"error: {result.cell}: {failure}")
        if result.obstacle:
            print(f"not measured: {result.cell}: {result.obstacle}")
    sys.exit(1 if any(result.failures for result in results) else 2 * any(result.obstacle for result in results))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
