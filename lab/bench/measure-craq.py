#!/usr/bin/env python3
"""Measures Star beside CRAQ and Redis, and prints the tables of DESIGN/benchmarks/craq.md. Needs root.

    lab/bench/measure-craq.py target/release/star report
    lab/bench/measure-craq.py target/release/star report --limits virtual core --loads 64 256 --servers 7 --rounds 1

Runs `star compare` once for each limit, which takes less than ten minutes in all. Its full results are in one
subdirectory for each. Each system counts with its best layout. Of redis-server and valkey-server on the PATH, the
faster counts. Further flags go to `star compare`.
"""

from __future__ import annotations

import argparse
import json
import signal
import statistics
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

LIMITS = {
    "1ms": "--systems star,craq --apart --link-delay 1ms",
    "0.25ms": "--systems star,craq --apart --link-delay 0.25ms",
    "virtual": "--systems star,craq --virtual-time",
    "core": "--systems star,craq,redis,valkey",
}
# The lines of each table: the title, the limit, and the systems of which the fastest counts.
LINES = [
    ("CRAQ, 1 ms of delay", "1ms", ["craq"]),
    ("CRAQ, 0.25 ms", "0.25ms", ["craq"]),
    ("CRAQ, machines 50 µs apart, virtual time", "virtual", ["craq"]),
    ("CRAQ, a shared core", "core", ["craq"]),
    ("Redis or Valkey with `WAIT`, a shared core", "core", ["redis", "valkey"]),
]
# The columns: the title, and the row of `star compare`.
LOADS = {
    "1": ("One client", "SET, 1 client"),
    "64": ("64 clients", "SET, 64 clients"),
    "256": ("256 in flight", "SET, 256 in flight on 4 connections"),
    "half": ("Half reads", "50 % GET, 64 clients, Zipf"),
    "64k": ("64 KiB", "SET of 64 KiB, 16 clients"),
}
MODEL = """\
In virtual time, the protocols, codec, store and system calls are real, under a thin server loop. Delays, interfaces
of 10 Gbit/s and wake-ups are modelled, and the utilization is that of the busiest server."""
Json = dict[str, Any]


def rate(report: Json) -> float:
    return float(report["read"]["ops_per_s"] + report["write"]["ops_per_s"])


@dataclass
class Cell:
    """The rounds of one system in one layout."""

    json: Json

    @property
    def name(self) -> str:
        return str(self.json.get("layout") or self.json.get("placement") or self.json["system"])

    @property
    def rates(self) -> list[float]:
        return [rate(report) for report in self.json["reports"]]

    @property
    def throughput(self) -> float:
        return statistics.geometric_mean(self.rates) if all(self.rates) else 0.0

    def utilization(self, is_virtual: bool) -> str:
        field = "busiest_cpu_us_per_op" if is_virtual else "cpu_us_per_op"
        shares = [(report[field] or 0) * rate(report) / 1e6 for report in self.json["reports"]]
        return f"{100 * statistics.median(shares):.0f}"

    def messages(self) -> str:
        counted = [counts["server_messages_per_op"] for counts in self.json["counts"]]
        return f"{statistics.median(counted):.2g}" if all(counted) else "-"


def ratio(star: Cell, other: Cell) -> str:
    return f"{star.throughput / other.throughput:.2f}" if other.throughput else "-"


def figures(cells: list[Cell], others: list[str], is_virtual: bool) -> dict[str, str]:
    """Returns the entry of each table for the cells of one load and size. There are none if a system is missing."""
    stars = [cell for cell in cells if cell.json["system"] == "star"]
    rivals = [cell for cell in cells if cell.json["system"] in others]
    if not stars or not rivals:
        return {}
    star = max(stars, key=lambda cell: cell.throughput)
    other = max(rivals, key=lambda cell: cell.throughput)
    nearest = next(cell for cell in stars if cell.name == "nearest")
    errors = sum(report["errors"] for cell in stars + rivals for report in cell.json["reports"])
    rounds = [own / its for own, its in zip(star.rates, other.rates) if its] or [0.0]
    return {
        "Star's throughput divided by the other's": ratio(star, other) + (f" ({errors} errors)" if errors else ""),
        "The lowest and the highest round": f"{min(rounds):.2f} to {max(rounds):.2f}",
        "Utilization of the servers' core in %, Star : the other": (
            f"{star.utilization(is_virtual)} : {other.utilization(is_virtual)}"
        ),
        "The ratio if Star's clients write to their nearest server, for one client a follower": ratio(nearest, other),
        "Operations per second, Star : the other": f"{star.throughput:,.0f} : {other.throughput:,.0f}",
        "Messages between servers per operation, Star : the other": f"{star.messages()} : {other.messages()}",
        "The best layouts, Star : the other": f"{star.name} : {other.name}",
    }


def show(results: dict[str, list[Cell]], loads: list[str], sizes: list[int]) -> None:
    tables: dict[str, list[str]] = {}
    for line, limit, others in LINES:
        columns = []
        for load in loads:
            cells = [cell for cell in results.get(limit, []) if cell.json["row"] == LOADS[load][1]]
            by_size = [[cell for cell in cells if cell.json["servers"] == size] for size in sizes]
            columns.append([figures(cells, others, limit == "virtual") for cells in by_size])
        for title in dict.fromkeys(title for column in columns for entry in column for title in entry):
            entries = [" / ".join(entry[title] for entry in column if entry) for column in columns]
            tables.setdefault(title, []).append(f"| {line} | {' | '.join(entries)} |")
    header = f"| Beside | {' | '.join(LOADS[load][0] for load in loads)} |\n|{' --- |' * (len(loads) + 1)}"
    for title, lines in tables.items():
        print(f"## {title}, on {' / '.join(map(str, sizes))} servers\n", header, *lines, "", sep="\n")
    if "virtual" in results:
        print(MODEL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program")
    parser.add_argument("out", type=Path)
    parser.add_argument("--limits", nargs="+", choices=list(LIMITS), default=list(LIMITS))
    parser.add_argument("--loads", nargs="+", choices=list(LOADS), default=list(LOADS))
    parser.add_argument("--servers", nargs="+", type=int, default=[3, 7])
    parser.add_argument("--rounds", default="3")
    parser.add_argument("--seconds", default="0.25", help="the length of one system's slice of a round")
    args, further = parser.parse_known_args()
    # On Ctrl-C, `subprocess.run` would kill the comparison before it has removed its namespaces.
    signal.signal(signal.SIGINT, lambda *_: None)
    exit_code = 0
    results: dict[str, list[Cell]] = {}
    for limit in args.limits:
        # With large values, the thread that delays packets would be the limit.
        loads = [load for load in args.loads if load != "64k" or "--apart" not in LIMITS[limit]]
        if not loads:
            continue
        command = [args.program, "compare", *LIMITS[limit].split(), "--servers", ",".join(map(str, args.servers))]
        command += ["--seconds", args.seconds, "--rounds", args.rounds, "--json", "--out", str(args.out / limit)]
        command += [*(f"--rows={LOADS[load][1]}" for load in loads), *further]
        print(f"measuring {limit}", file=sys.stderr)
        run = subprocess.run(command, stdout=subprocess.PIPE, check=False)
        exit_code = exit_code or run.returncode
        cells = json.loads(run.stdout.splitlines()[0]) if run.stdout.startswith(b"[") else []
        results[limit] = [Cell(one) for cell in cells for one in [cell, *cell.get("other_placements", [])]]
        if run.returncode == 130:
            break
    show(results, args.loads, args.servers)
    sys.exit(exit_code)


if __name__ == "__main__":
    main()
