#!/usr/bin/env python3
"""Measures Star beside CRAQ under each limit, and prints the tables of DESIGN/benchmarks/craq.md. Needs root.

    scripts/measure-craq.py target/release/star report
    scripts/measure-craq.py target/release/star report --limits 1ms core --servers 5 --rounds 3

Runs `star compare` once for each limit, which takes about 14 minutes in all. Its full results are in one
subdirectory for each. A cell shows Star's throughput divided by that of CRAQ's best layout, or a count of both.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

# A write to the head takes the most delays, and one to the tail takes a further message. So each limit omits one.
LIMITS = {
    "1ms": "--apart --link-delay 1ms --craq-layouts nearest,tail",
    "0.25ms": "--apart --link-delay 0.25ms --craq-layouts nearest,tail",
    "quota": "--cpu-quota 12% --craq-layouts single,nearest",
    "core": "--craq-layouts single,nearest",
}
# The columns, with the start of the row's name in the JSON.
ROWS = {
    "SET, 1 client": "SET, 1 client",
    "SET, 64 clients": "SET, 64",
    "SET, 256 in flight": "SET, 256",
    "Half reads, Zipf": "50 % GET, 64 clients, Zipf",
    "GET, 64 clients": "GET, 64",
}
Cell = dict[str, Any]


def throughput(cell: Cell) -> float:
    rates = [report["read"]["ops_per_s"] + report["write"]["ops_per_s"] for report in cell["reports"]]
    return statistics.geometric_mean(rates)


def count(cell: Cell, name: str, form: str = ".3g") -> str:
    counted = [counts[name] for counts in cell["counts"] if counts[name] is not None]
    return format(statistics.median(counted), form) if counted else "-"


def figures(cells: list[Cell]) -> dict[str, str]:
    """Returns the entry of each table, from the cells of one row and size."""
    star = next(cell for cell in cells if cell["system"] == "star")
    craq = max((cell for cell in cells if cell["system"] == "craq"), key=throughput)

    def both(name: str, form: str = ".3g") -> str:
        return f"{count(star, name, form)} / {count(craq, name, form)}"

    return {
        "Throughput: Star divided by CRAQ": f"{throughput(star) / throughput(craq):.2f} {craq['layout']}",
        "Messages between servers per operation: Star / CRAQ": both("server_messages_per_op"),
        "System calls per operation: Star / CRAQ": both("system_calls_per_op"),
        "Star's time on the ring": count(star, "ring_share", ".0%"),
        "The delay's share of the load generator's core: Star / CRAQ": both("delay_cpu_share", ".0%"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program")
    parser.add_argument("out", type=Path)
    parser.add_argument("--limits", nargs="+", choices=list(LIMITS), default=list(LIMITS))
    parser.add_argument("--servers", default="3,5,7")
    parser.add_argument("--rounds", default="5")
    args, further = parser.parse_known_args()
    tables: dict[str, list[str]] = {}
    for limit in args.limits:
        command = [args.program, "compare", "--systems", "star,craq", "--servers", args.servers, "--seconds", "0.4"]
        command += ["--rounds", args.rounds, "--json", "--out", str(args.out / limit), *LIMITS[limit].split(), *further]
        command += [f"--rows={prefix}" for prefix in ROWS.values()]
        run = subprocess.run(command, stdout=subprocess.PIPE, check=False)
        if run.returncode != 0:
            sys.exit(run.returncode)
        cells = json.loads(run.stdout)
        for servers in sorted({cell["servers"] for cell in cells}):
            sized = [cell for cell in cells if cell["servers"] == servers]
            line = [figures([cell for cell in sized if cell["row"].startswith(row)]) for row in ROWS.values()]
            for title in line[0]:
                entries = " | ".join(entry[title] for entry in line)
                tables.setdefault(title, []).append(f"| {limit} | {servers} | {entries} |")
    header = f"| Limit | Servers | {' | '.join(ROWS)} |\n|{' --- |' * (len(ROWS) + 2)}"
    for title, lines in tables.items():
        print(f"## {title}\n", header, *lines, "", sep="\n")


if __name__ == "__main__":
    main()
