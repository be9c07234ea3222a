"""The step `load` of measure-backup.py: what a run costs under steady writes and at rest, beside another build."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

from backup_systems import MEMORY_MIB_MAX, Site, Target, Usage
from fleet import Targets, cpu_seconds, wait_until_idle
from namespaces import child
from s3_systems import free_ports

DELAY_SECONDS_MAX = 0.1
WARM_UP_SECONDS = 1.0


class Build:
    """A program's own site and writer, and the figures of its runs."""

    def __init__(
        self, stack: contextlib.ExitStack, args: argparse.Namespace, name: str, program: str, package: str | None
    ) -> None:
        self.name = name
        self.site = Site(stack, program, args.directory, free_ports(), args.servers)
        self.site.create(args.memory)
        key_file = self.site.add_key(self.site.directory / "admin.key", "--admin")
        script = Path(__file__).with_name("backup_writer.py")
        words = map(str, (sys.executable, script, key_file, args.seed, args.objects, args.value_bytes, args.rate))
        variables = os.environ | ({"PYTHONPATH": package} if package else {})
        self.writer = stack.enter_context(child(*words, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.read_line()
        wait_until_idle(self.site.pids)
        self.usages: dict[str, list[Usage]] = defaultdict(list)
        # For each run under load: the longest write during it, and the longest of as much time without it.
        self.longest: list[tuple[float, float]] = []

    def read_line(self) -> bytes:
        assert self.writer.stdout
        if not (line := self.writer.stdout.readline()):
            raise OSError(f"the writer of {self.name} has failed")
        return line

    def toggle_writes(self) -> None:
        assert self.writer.stdin
        self.writer.stdin.write(b"\n")
        self.writer.stdin.flush()

    def servers_seconds(self) -> float:
        return sum(map(cpu_seconds, self.site.pids))

    def back_up(self, title: str, target: Target, is_loaded: bool) -> None:
        """Runs a backup, and then waits as long again. The servers' CPU time is the difference of the two periods."""
        if is_loaded:
            self.toggle_writes()
            time.sleep(WARM_UP_SECONDS)
        began, before = time.monotonic(), self.servers_seconds()
        usage = self.site.back_up(target)
        ended, after = time.monotonic(), self.servers_seconds()
        time.sleep(ended - began)
        text = f"{usage}; the servers add {2 * after - before - self.servers_seconds():.1f} s"
        self.usages[title].append(usage)
        if is_loaded:
            self.toggle_writes()
            writes = json.loads(self.read_line())
            during = [latency for due, latency in writes if began <= due < ended]
            alone = [latency for due, latency in writes if due >= ended]
            self.longest.append((max(during), max(alone)))
            text += (
                f"; the longest of {len(during):,} writes {max(during) * 1e3:.0f} ms, alone {max(alone) * 1e3:.0f} ms"
            )
        print(f"        {self.name}, {title}: {text}", flush=True)

    def run_round(self) -> None:
        for state, is_loaded in [("at rest", False), ("under load", True)]:
            target = self.site.directory_repository()
            for run in ("first run", "second run"):
                self.back_up(f"{run} {state}", target, is_loaded)

    def cpu_seconds(self, title: str) -> float:
        return median(usage.cpu_seconds for usage in self.usages[title])


def measure_load(args: argparse.Namespace, targets: Targets) -> None:
    with contextlib.ExitStack() as stack:
        build = Build(stack, args, "star", args.program, None)
        baselines = [Build(stack, args, "baseline", args.baseline, args.baseline_package)] if args.baseline else []
        for number in range(args.rounds):
            for one in [build, *baselines][:: -1 if number % 2 else 1]:
                one.run_round()
    during, alone = map(max, zip(*build.longest))
    text = f"the longest write took {during * 1e3:.0f} ms during the runs, and {alone * 1e3:.0f} ms without them"
    targets.check(during <= alone + DELAY_SECONDS_MAX, text)
    resident = max(usage.resident for usages in build.usages.values() for usage in usages)
    targets.check(resident <= MEMORY_MIB_MAX, f"the most memory of a run: {resident:.0f} MiB")
    for baseline in baselines:
        for title in build.usages:
            ours, theirs = build.cpu_seconds(title), baseline.cpu_seconds(title)
            targets.check(ours <= theirs, f"CPU time of the {title}: {ours:.2f} s, and the baseline's {theirs:.2f} s")
