#!/usr/bin/env python3
"""Measures how long workers take to serve a new revision of a model: from Star, and from MinIO with `rclone sync`.

    python3 -m venv V && scripts/python.sh into V && V/bin/pip install torch transformers
    V/bin/python lab/bench/measure-rollout.py target/release/star --minio minio --rclone rclone

It needs root, 12 GiB of memory and 20 GB of disk. Each server and each worker has a network namespace.
The exit code is 1 if a target is missed, and 2 if one could not be measured. See DESIGN/benchmarks/models.md.
"""

from __future__ import annotations

import abc
import argparse
import random
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from statistics import mean, median, stdev
from typing import NamedTuple

from fleet import (
    CALL_SECONDS,
    FILES,
    MB,
    CallError,
    Machine,
    Targets,
    call_all,
    cpu_seconds,
    parser_of,
    run,
    servers_traffic,
    wait_until_idle,
)
from namespaces import addr, child, sh
from s3_systems import KEY_ID, SECRET
from sick_systems import READY_SECONDS, SERVERS, Star, clean_environment, positive, wait_until

MINIO_PORT = 9000
REMOTE = "models/model"
CASES = {"all weights": FILES, "one file": 1}
# The last digits of an output depend on the alignment of the weights.
TOLERANCE = 1e-4
NOISE_SHARE_MAX = 0.25
RCLONE_TRANSFERS = 4
UNVERIFIED = ["--ignore-checksum", "--s3-disable-checksum", "--local-hashes=none"]

Output = Sequence[float]


def is_same(one: Output, other: Output) -> bool:
    return all(abs(first - second) <= TOLERANCE for first, second in zip(one, other))


class Sample(NamedTuple):
    """The cost of one new revision. Bytes count both directions."""

    seconds: float
    push_seconds: float
    pusher_bytes: float
    replication_bytes: float
    worker_bytes: float
    pusher_cpu: float
    server_cpu: float
    worker_cpu: float


class Setup:
    """The machines and their processes, which both systems use."""

    def __init__(self, args: argparse.Namespace, star: Star) -> None:
        self.star = star
        self.source = Machine(star, 0)
        self.machines = [Machine(star, 1 + number) for number in range(args.workers)]
        self.folder = self.source.directory / "model"
        self.trainer = self.source.start()
        self.pusher = self.source.start()
        self.workers = [machine.start() for machine in self.machines]
        call_all([self.trainer, *self.workers], "import_torch")
        self.trainer.call("create", str(self.folder), args.model * MB, FILES)
        self.output: Output = self.trainer.call("train", str(self.folder), FILES)
        self.previous = self.output
        self.size = sum(path.stat().st_size for path in self.folder.iterdir())

    def train(self, files: int) -> None:
        self.previous = self.output
        self.output = self.trainer.call("train", str(self.folder), files)
        if is_same(self.output, self.previous):
            raise OSError("the new weights give the old output")

    def revision_of(self, output: Output) -> str:
        return "new" if is_same(output, self.output) else "old" if is_same(output, self.previous) else "neither"


class System(abc.ABC):
    name: str

    def __init__(self, setup: Setup, pids: list[int]) -> None:
        self.setup = setup
        self.pids = pids

    @abc.abstractmethod
    def push(self) -> None:
        """Stores the trainer's folder."""

    @abc.abstractmethod
    def serve(self, number: int) -> Output:
        """Lets a worker fetch and load what is stored, and returns its output."""

    @abc.abstractmethod
    def roll_out(self) -> float:
        """Pushes, and makes each worker respond with the new revision's output. Returns when the push ended."""

    @abc.abstractmethod
    def start_push(self) -> subprocess.Popen[bytes]:
        """Starts a push in a process that may be killed."""

    @abc.abstractmethod
    def start_fetch(self) -> subprocess.Popen[bytes]:
        """Starts a download on the first worker's machine, in a process that may be killed."""

    @abc.abstractmethod
    def load(self) -> Output:
        """Lets the first worker load the model as a starting process would, and returns its output."""

    def counters(self) -> Sample:
        setup = self.setup
        source = setup.source.traffic()
        machines = [machine.traffic() for machine in setup.machines]
        to_clients = source.received + sum(one.received for one in machines)
        return Sample(
            seconds=time.monotonic(),
            push_seconds=time.monotonic(),
            pusher_bytes=sum(source),
            replication_bytes=sum(one.sent for one in servers_traffic(setup.star)) - to_clients,
            worker_bytes=sum(map(sum, machines)),
            pusher_cpu=cpu_seconds(setup.pusher.popen.pid),
            server_cpu=sum(map(cpu_seconds, self.pids)),
            worker_cpu=sum(cpu_seconds(worker.popen.pid) for worker in setup.workers),
        )

    def measure(self) -> tuple[Sample, bool]:
        """Returns the cost of a rollout, and whether every worker gave the new revision's output."""
        before = self.counters()
        pushed = self.roll_out()
        outputs = [worker.result() for worker in self.setup.workers]
        after = self.counters()._replace(push_seconds=pushed)
        is_right = all(self.setup.revision_of(output) == "new" for output in outputs)
        return Sample(*(new - old for new, old in zip(after, before))), is_right


class StarSystem(System):
    name = "Star"

    def push(self) -> None:
        self.setup.pusher.call("push", str(self.setup.folder))

    def serve(self, number: int) -> Output:
        output: Output = self.setup.workers[number].call("serve_current")
        return output

    def measure(self) -> tuple[Sample, bool]:
        call_all(self.setup.workers, "follow")
        for worker in self.setup.workers:
            worker.send("serve_next")
        # A push may begin at any time between two polls.
        time.sleep(random.random())
        return super().measure()

    def roll_out(self) -> float:
        self.push()
        return time.monotonic()

    def start_push(self) -> subprocess.Popen[bytes]:
        process = self.setup.source.start()
        process.send("push", str(self.setup.folder))
        return process.popen

    def start_fetch(self) -> subprocess.Popen[bytes]:
        process = self.setup.machines[0].start()
        process.send("get")
        return process.popen

    def load(self) -> Output:
        return self.serve(0)


class Minio(System):
    """Three servers with a drive each, beside Star's servers. An object has two data shards and one of parity."""

    name = "MinIO"

    def __init__(self, setup: Setup, args: argparse.Namespace) -> None:
        super().__init__(setup, [])
        star = setup.star
        self.program: str = args.rclone
        self.flags = [] if args.verify else UNVERIFIED
        self.transfers = FILES
        drives = [f"http://{addr(number)}:{MINIO_PORT}{star.directory}/minio{number}" for number in SERVERS]
        variables = {"MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": SECRET, "HOME": str(star.directory)}
        # MINIO_CI_CD allows drives on the root file system.
        variables |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CI_CD": "on"}
        for number in SERVERS:
            words = [args.minio, "server", "--quiet", "--address", f"{addr(number)}:{MINIO_PORT}", *drives]
            with open(star.logs / f"minio{number}.log", "wb") as log:
                options = {"env": clean_environment() | variables, "stdout": log, "stderr": log}
                self.pids.append(star.stack.enter_context(child(*star.network.launcher(number), *words, **options)).pid)

        def create_bucket() -> bool:
            for number in SERVERS:
                sh(*self.rclone(number), "--retries=1", "--low-level-retries=1", "mkdir", ":s3:models")
            return True

        if not wait_until(create_bucket, READY_SECONDS):
            raise OSError(f"MinIO did not start: {(star.logs / 'minio0.log').read_text()[-500:]}")

    def rclone(self, server: int) -> list[str]:
        endpoint = f"--s3-endpoint=http://{addr(server % len(SERVERS))}:{MINIO_PORT}"
        key = [f"--s3-access-key-id={KEY_ID}", f"--s3-secret-access-key={SECRET}"]
        return [self.program, "--config=", "--quiet", "--s3-provider=Minio", endpoint, *key]

    def sync(self, server: int, source: str, target: str) -> list[str]:
        """Each file takes one request, and no time goes into probing the bucket."""
        flags = [f"--transfers={self.transfers}", "--s3-upload-cutoff=1G", "--s3-no-check-bucket", "--s3-no-head"]
        return [*self.rclone(server), *flags, *self.flags, "sync", source, target]

    def folder(self, number: int) -> str:
        return str(self.setup.machines[number].directory / "model")

    def upload(self) -> list[str]:
        return self.sync(0, str(self.setup.folder), f":s3:{REMOTE}")

    def download(self, number: int) -> list[str]:
        return self.sync(1 + number, f":s3:{REMOTE}", self.folder(number))

    def push(self) -> None:
        self.setup.pusher.call("run", *self.upload())

    def serve(self, number: int) -> Output:
        output: Output = self.setup.workers[number].call("serve_folder", self.folder(number), *self.download(number))
        return output

    def roll_out(self) -> float:
        self.push()
        pushed = time.monotonic()
        for number, worker in enumerate(self.setup.workers):
            worker.send("serve_folder", self.folder(number), *self.download(number))
        return pushed

    def start_push(self) -> subprocess.Popen[bytes]:
        return self.setup.source.run(*self.upload())

    def start_fetch(self) -> subprocess.Popen[bytes]:
        return self.setup.machines[0].run(*self.download(0))

    def load(self) -> Output:
        output: Output = self.setup.workers[0].call("serve_folder", self.folder(0))
        return output


def print_table(samples: dict[tuple[str, str], list[Sample]]) -> None:
    print("\n| Changed | System | Time (range) | Push alone | MB: pusher, between servers, workers | CPU s: pusher, servers, workers |")  # fmt: skip # noqa: E501
    print("| --- | --- | ---: | ---: | ---: | ---: |")
    for (case, system), found in samples.items():
        middle = Sample(*map(median, zip(*found)))
        times = [sample.seconds for sample in found]
        sizes = [middle.pusher_bytes, middle.replication_bytes, middle.worker_bytes]
        cells = [
            f"{middle.seconds:.2f} s ({min(times):.2f} to {max(times):.2f})",
            f"{middle.push_seconds:.2f} s",
            " + ".join(f"{size / MB:,.0f}" for size in sizes),
            " + ".join(f"{cpu:.1f}" for cpu in (middle.pusher_cpu, middle.server_cpu, middle.worker_cpu)),
        ]
        print(f"| {' | '.join([case, system, *cells])} |")
    print()


def compare(targets: Targets, case: str, ours: list[Sample], theirs: list[Sample]) -> None:
    differences = [one.seconds - other.seconds for one, other in zip(ours, theirs)]
    noise = 2 * stdev(differences) / len(differences) ** 0.5
    text = f"{case}: Star's time minus MinIO's is {mean(differences):+.2f} s, with a noise of {noise:.2f} s"
    if abs(mean(differences)) <= noise and noise > NOISE_SHARE_MAX * mean(one.seconds for one in theirs):
        targets.skip(f"{text}, which could hide a large difference")
    else:
        targets.check(mean(differences) <= noise, text)
    clients = [sum(one.pusher_bytes + one.worker_bytes for one in found) for found in (ours, theirs)]
    servers = [sum(one.replication_bytes for one in found) for found in (ours, theirs)]
    outside = clients[0] / clients[1]
    total = (clients[0] + servers[0]) / (clients[1] + servers[1])
    text = f"{case}: Star sends {outside:.3f} times the bytes, or {total:.3f} with those between servers"
    targets.check(max(outside, total) <= 1.05, text)


def kill_late(start: Callable[[], subprocess.Popen[bytes]], machine: Machine, size: int) -> None:
    """Kills a transfer after three quarters of the model."""
    before = machine.traffic()
    process = start()
    deadline = time.monotonic() + CALL_SECONDS
    while max(machine.traffic().since(before)) < 0.75 * size:
        if process.poll() is not None or time.monotonic() > deadline:
            raise OSError("a transfer ended before it could be killed")
        time.sleep(0.001)
    process.kill()
    process.wait()


def check_replacement(setup: Setup, ours: StarSystem, minio: Minio, targets: Targets) -> None:
    """Shows which revision a worker serves when an update meets a running model, or is interrupted."""
    worker = setup.workers[0]
    found: dict[str, list[str]] = {}
    # With all files in flight, a kill may come before the first is complete. This is rclone's default.
    minio.transfers = RCLONE_TRANSFERS

    def under_running_model(system: System) -> Output:
        system.push()
        if system is minio:
            worker.call("run", *minio.download(0))
        else:
            worker.call("get")
        output: Output = worker.call("forward", system.name)
        system.serve(0)
        return output

    def with_inplace(system: System) -> Output:
        flags = minio.flags
        minio.flags = [*flags, "--inplace"]
        output = under_running_model(system)
        minio.flags = flags
        return output

    def after_killed_download(system: System) -> Output:
        system.push()
        kill_late(system.start_fetch, setup.machines[0], setup.size)
        output = system.load()
        system.serve(0)
        return output

    def after_killed_push(system: System) -> Output:
        kill_late(system.start_push, setup.source, setup.size)
        wait_until_idle(system.pids)
        return system.serve(0)

    def outcome(step: Callable[[System], Output], system: System) -> str:
        try:
            return setup.revision_of(step(system))
        except CallError as error:
            print(f"{system.name}: {str(error).splitlines()[-1]}")
            return "an error"

    for event, step, right in [
        ("a running model, after its machine fetched a revision", under_running_model, "old"),
        ("the same, with rclone's `--inplace`", with_inplace, "old"),
        ("a model that is loaded after a killed download", after_killed_download, "new"),
        ("a model that is fetched and loaded after a killed push", after_killed_push, "old"),
    ]:
        setup.train(FILES)
        found[event] = [outcome(step, system) for system in (ours, minio)]
        targets.check(found[event][0] == right, f"{event}: Star's output is {found[event][0]!r}")
    print("\n| Which revision's output | Star | MinIO and rclone |\n| --- | --- | --- |")
    for event, revisions in found.items():
        print(f"| {' | '.join([event, *revisions])} |")


def measure(args: argparse.Namespace, star: Star, targets: Targets) -> None:
    setup = Setup(args, star)
    ours = StarSystem(setup, star.pids)
    minio = Minio(setup, args)
    systems = [ours, minio]
    print(f"{args.workers} workers, a model of {setup.size / MB:.0f} MB, {args.rounds} rounds", flush=True)
    # The first load in a process imports more code.
    for system in systems:
        system.push()
        for number in range(args.workers):
            system.serve(number)
    samples: dict[tuple[str, str], list[Sample]] = {(case, system.name): [] for case in CASES for system in systems}
    wrong = 0
    for number in range(args.rounds):
        for case, files in CASES.items():
            setup.train(files)
            for system in systems[:: -1 if number % 2 else 1]:
                wait_until_idle(ours.pids + minio.pids)
                sample, is_right = system.measure()
                samples[case, system.name].append(sample)
                wrong += not is_right
                print(f"round {number + 1}, {case}, {system.name}: {sample.seconds:.2f} s", flush=True)
    print_table(samples)
    targets.check(not wrong, f"in {wrong} rollouts, a worker's output differed from the trainer's")
    for case in CASES:
        compare(targets, case, samples[case, ours.name], samples[case, minio.name])
    check_replacement(setup, ours, minio, targets)


def program(name: str) -> str:
    if (path := shutil.which(name)) is None:
        raise argparse.ArgumentTypeError(f"{name} is not installed")
    return path


def main() -> None:
    parser = parser_of(__doc__, workers=4)
    parser.add_argument("--minio", type=program, default="minio", help="the program `minio`")
    parser.add_argument("--rclone", type=program, default="rclone", help="the program `rclone`, 1.71 or newer")
    parser.add_argument("--rounds", type=positive, default=6)
    parser.add_argument("--verify", action="store_true", help="let rclone compute and compare checksums")
    args = parser.parse_args()
    if args.rounds < 2:
        parser.error("--rounds must be at least 2, because the noise is estimated from them")
    run(args, measure)


if __name__ == "__main__":
    main()
