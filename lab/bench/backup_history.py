"""The step `history` of measure-backup.py: how much of a repository the commands for one key read."""

from __future__ import annotations

import argparse
import contextlib
import json
from pathlib import Path

from backup_objects import Objects, generate
from backup_systems import Site
from fleet import MB, Targets
from s3_systems import free_ports

READ_SHARE_MAX = 0.01


def measure_history(args: argparse.Namespace, targets: Targets) -> None:
    objects = Objects.small(args.seed, args.objects, args.value_bytes)
    # Only the oldest run has this key, which lies between the others.
    key, value = objects.key(args.objects), generate(args.value_bytes, "deleted")
    with contextlib.ExitStack() as stack:
        site = Site(stack, args.program, args.directory, free_ports(), args.servers)
        site.create(args.memory)
        client = stack.enter_context(site.connect(site.add_key(site.directory / "admin.key", "--admin")))
        target = site.directory_repository()
        objects.load(client)
        client.set(key, value)
        site.back_up(target)
        client.delete(key)
        for run in range(1, args.history_runs):
            numbers = objects.chooser.sample(range(args.objects), round(args.objects * args.history_share))
            client.set_many({objects.key(number): generate(objects.sizes[number], run, number) for number in numbers})
            site.back_up(target)
        size = sum(path.stat().st_size for path in Path(target.url).rglob("*") if path.is_file())

        read_bytes = 0
        for words in (["repo", "history", key], ["restore", "--key", key, "--transport", "tcp"]):
            usage = site.measure(target, *words)
            read_bytes += usage.read_bytes
            print(f"        star {' '.join(words)}: read {usage.read_bytes / MB:.2f} MB in {usage.seconds:.1f} s")
        text = f"both read {read_bytes / size:.2%} of {size / MB:,.0f} MB, with {args.history_runs} runs"
        targets.check(read_bytes < READ_SHARE_MAX * size, text)

        history = site.star("repo", "history", key, "--json", "--repo", target.url, variables=target.variables)
        states = [json.loads(line)["state"] for line in history.splitlines()]
        targets.check(states == ["added", "deleted"] + ["absent"] * (args.history_runs - 2), "the history is right")
        restored = client.get(key)
        targets.check(restored is not None and bytes(restored) == value, "the key has its value again")
