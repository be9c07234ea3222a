#!/usr/bin/env python3
"""Measures Star beside CRAQ under each limit, and prints the tables of DESIGN/benchmarks/craq.md. Needs root.

    scripts/measure-craq.py target/release/star report
    scripts/measure-craq.py target/release/star report --limits 1ms core --servers 5 --rounds 3

Runs `star compare` once for each limit, which takes about 20 minutes in all. Its full results are in one
subdirectory for each. Star counts with its best placement, and CRAQ with its best layout. A cell shows the ratio of
their throughputs with its 95 % interval and both names, or a count of both.
"""

from __future__ import annotations

import argparse
import json
import re
import signal
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

LIMITS = {
    "1ms": "--apart --link-delay 1ms",
    "0.25ms": "--apart --link-delay 0.25ms",
    "core": "",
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
    return statistics.geometric_mean(filter(None, rates)) if any(rates) else 0.0


def count(cell: Cell, name: str, form: str = ".3g") -> str:
    counted = [counts[name] for counts in cell["counts"] if counts[name] is not None]
    return format(statistics.median(counted), form) if counted else "-"


def ratio(report: str, servers: int, row: str) -> str:
    """Returns a ratio of throughputs from the text of table.md, with its interval and both names."""
    table = report[report.index(f"## {servers} server{'s' * (servers != 1)}: throughput of") :]
    line = next(line for line in table.splitlines() if line.startswith(f"| {row}"))
    return re.sub(r"; wider than [^)]*|, no reader threads", "", line.split("|")[2].strip())


def figures(cells: list[Cell], report: str, servers: int, row: str) -> dict[str, str]:
    """Returns the entry of each table for one row and size."""
    cells = [cell for cell in cells if cell["servers"] == servers and cell["row"].startswith(row)]
    cells += [cell["other_placement"] for cell in cells if "other_placement" in cell]
    star = max((cell for cell in cells if cell["system"] == "star"), key=throughput)
    craq = max((cell for cell in cells if cell["system"] == "craq"), key=throughput)
    errors = sum(one["errors"] for cell in cells for one in cell["reports"])

    def both(name: str, form: str = ".3g") -> str:
        return f"{count(star, name, form)} / {count(craq, name, form)}"

    return {
        "Throughput: Star divided by CRAQ": ratio(report, servers, row) + (f", {errors} errors" if errors else ""),
        "Messages between servers per operation: Star / CRAQ": both("server_messages_per_op"),
        "System calls per operation: Star / CRAQ": both("system_calls_per_op"),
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
    if any(flag.startswith("--rows") for flag in further):
        parser.error(
            "the tables need all their rows; for one row, run `star compare --systems star,craq --rows PREFIX`"
        )
    # On Ctrl-C, `subprocess.run` would kill the comparison before it has removed its namespaces and cgroups.
    signal.signal(signal.SIGINT, lambda *_: None)
    exit_code = 0
    tables: dict[str, list[str]] = {}
    for limit in args.limits:
        command = [args.program, "compare", "--systems", "star,craq", "--servers", args.servers, "--seconds", "0.4"]
        command += ["--rounds", args.rounds, "--json", "--out", str(args.out / limit), *LIMITS[limit].split(), *further]
        command += [f"--rows={prefix}" for prefix in ROWS.values()]
        run = subprocess.run(command, stdout=subprocess.PIPE, check=False)
        if exit_code := run.returncode:
            break
        cells = json.loads(run.stdout)
        report = (args.out / limit / "table.md").read_text(encoding="utf-8")
        for servers in sorted({cell["servers"] for cell in cells}):
            line = [figures(cells, report, servers, row) for row in ROWS.values()]
            for title in line[0]:
                entries = " | ".join(entry[title] for entry in line)
                tables.setdefault(title, []).append(f"| {limit} | {servers} | {entries} |")
    header = f"| Limit | Servers | {' | '.join(ROWS)} |\n|{' --- |' * (len(ROWS) + 2)}"
    for title, lines in tables.items():
        print(f"## {title}\n", header, *lines, "", sep="\n")
    sys.exit(exit_code)


if __name__ == "__main__":
    main()
