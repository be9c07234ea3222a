"""The step `restic` of measure-backup.py: each run must have a state that a busy restic repository really had."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import random
import signal
import subprocess
import time
from pathlib import Path

from backup_objects import generate
from backup_systems import COMMAND_SECONDS, GATEWAY, MIB, PASSPHRASE, Site, Target, environment, scratch
from fleet import Targets
from namespaces import child, repeating
from s3_systems import free_ports

BUCKET = "restic"
FILES, FILES_PER_SNAPSHOT, FILE_BYTES_MAX = 12, 3, MIB
# These keys lie between restic's `data/` and its `index/`, so that a run lists the two at different times.
FILLER_PREFIX, FILLER_KEYS = f"{BUCKET}/filler", 10_000
# A run of so little data would end between two of restic's writes. So it gets only short slices of time at first.
SLICES, SLICE_SECONDS, STOP_SECONDS = 20, 0.005, 0.4
# A killed process restarts after up to this many slices, which may be before or after its lease expires.
DOWN_SLICES_MAX, LEASE = 8, "1500 ms"


class Restic:
    """restic, with a repository in a bucket of a site."""

    def __init__(self, program: str, site: Site, key_file: Path, home: Path, seed: int) -> None:
        key = json.loads(key_file.read_text())
        self.program = program
        self.home = home
        self.url = f"s3:http://127.0.0.1:{site.s3_port}/{BUCKET}"
        self.variables = environment(home) | {
            "AWS_ACCESS_KEY_ID": key["id"],
            "AWS_SECRET_ACCESS_KEY": key["secret"],
            "RESTIC_PASSWORD": PASSPHRASE,
        }
        self.chooser = random.Random(seed)
        self.cycles = 0
        (home / "files").mkdir()

    def run(self, place: str, *words: str) -> subprocess.CompletedProcess[str]:
        command = [self.program, "--repo", place, "--no-cache", *words]
        return subprocess.run(
            command, cwd=self.home, env=self.variables, capture_output=True, text=True, timeout=COMMAND_SECONDS
        )

    def must(self, *words: str) -> None:
        if (result := self.run(self.url, *words)).returncode:
            raise OSError(f"restic {' '.join(words)}: {result.stderr[-1000:]}")

    def cycle(self) -> None:
        """Adds a snapshot with some new files, and removes the oldest one. That rewrites packs."""
        for number in self.chooser.sample(range(FILES), FILES_PER_SNAPSHOT):
            value = generate(self.chooser.randrange(FILE_BYTES_MAX), "restic", self.cycles, number)
            (self.home / "files" / str(number)).write_bytes(value)
        self.must("backup", "files")
        self.must("forget", "--keep-last", "2", "--prune", "--max-unused", "0")
        self.cycles += 1

    def damage(self, directory: Path) -> str | None:
        """Checks a copy of the repository, with all its data. The copy may have the lock of a command."""
        result = self.run(str(directory), "check", "--read-data", "--no-lock")
        return result.stderr[-500:] if result.returncode else None


def back_up_during_kill(site: Site, target: Target, victim: str, chooser: random.Random) -> bool:
    """Stretches a run, and kills and restarts a process. Returns whether the run was still going at the kill."""
    kill_at = chooser.randrange(SLICES - DOWN_SLICES_MAX)
    restart_at = kill_at + chooser.randint(1, DOWN_SLICES_MAX)
    was_running = False
    runs = Path(target.url) / "runs"
    earlier = set(runs.glob("*.begin"))
    words = [site.program, "backup", "--repo", target.url, "--transport", chooser.choice(["tcp", "auto"])]
    variables = environment(site.directory) | site.variables | target.variables
    log = site.directory / "backup.log"
    with log.open("wb") as output, child(
        *words, cwd=site.directory, env=variables, stdout=output, stderr=output
    ) as run:
        while run.poll() is None and set(runs.glob("*.begin")) == earlier:
            time.sleep(SLICE_SECONDS)
        for number in range(SLICES):
            run.send_signal(signal.SIGSTOP)
            if number == kill_at:
                was_running = run.poll() is None
                site.processes[victim].kill()
                site.processes[victim].wait()
            if number == restart_at:
                site.spawn(victim)
            time.sleep(STOP_SECONDS)
            run.send_signal(signal.SIGCONT)
            time.sleep(SLICE_SECONDS)
        if run.wait(COMMAND_SECONDS):
            print(f"        a backup ended with {run.returncode}: {log.read_text()[-500:]}", flush=True)
    site.wait_for_servers()
    return was_running


def measure_restic(args: argparse.Namespace, targets: Targets) -> None:
    chooser = random.Random(args.seed)
    with contextlib.ExitStack() as stack:
        site = Site(stack, args.program, args.directory, free_ports(), servers=3)
        site.create(args.memory, LEASE)
        key_file = site.add_key(site.directory / "admin.key", "--admin")
        site.s3(key_file).create_bucket(Bucket=BUCKET)
        with scratch("/dev/shm") as directory:
            for number in range(FILLER_KEYS):
                (directory / str(number)).write_text("filler")
            site.star("cp", "-r", str(directory), f"star://{FILLER_PREFIX}")
        target = site.directory_repository()
        restic = Restic(args.restic, site, key_file, stack.enter_context(scratch(args.directory)), args.seed)
        restic.must("init")
        restic.cycle()
        with repeating(restic.cycle):
            victims = itertools.islice(itertools.cycle([*site.servers, GATEWAY]), args.restic_runs)
            kills = sum(back_up_during_kill(site, target, victim, chooser) for victim in victims)
        print(f"        restic backed up and pruned {restic.cycles} times; {kills} kills were during a run", flush=True)

        def star(*words: str) -> str:
            return site.star(*words, "--repo", target.url, variables=target.variables)

        runs = [json.loads(line) for line in star("repo", "list", "--json").splitlines()]
        complete = [run["run"] for run in runs if run["state"] == "complete"]
        others = [run["state"] for run in runs if run["state"] != "complete"]
        text = f"{len(complete)} of {args.restic_runs} backups are complete; other runs: {', '.join(others) or 'none'}"
        targets.check(len(complete) == args.restic_runs, text)
        damaged = locked = 0
        for run in complete:
            with scratch("/dev/shm") as directory:
                star("restore", "--run", run, "--bucket", BUCKET, "--into", str(directory))
                locked += (directory / BUCKET / "locks").exists()
                if (damage := restic.damage(directory / BUCKET)) is not None:
                    damaged += 1
                    print(f"        run {run}: {damage}", flush=True)
        text = f"{len(complete) - damaged} of {len(complete)} restored runs pass `restic check --read-data`"
        targets.check(not damaged, f"{text}; {locked} are from the middle of a restic command")
