#!/usr/bin/env python3
"""Checks that workers with a cache fetch and hold a model once for each machine, and do not affect writes.

    python3 -m venv V && scripts/python.sh into V
    V/bin/python lab/bench/measure-fleet.py target/release/star
    V/bin/python lab/bench/measure-fleet.py target/release/star --workers 2 --model 136 --large 32

It needs root, 10 GiB of memory and 25 GB of disk. Each server and each worker has a network namespace.
A push sends unchanged files of up to 4 MiB again, so a model below 34 MB misses that target.
The servers take turns with chunks of 4 MiB, so files of only a few chunks can miss the target of an even share.
The exit code is 1 if a target is missed, and 2 if one could not be measured. See DESIGN/benchmarks/models.md.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import hashlib
import itertools
import json
import os
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median_low

from fleet import CALL_SECONDS, FILES, MB, Machine, Targets, call_all, parser_of, run, servers_traffic, wait_until_idle
from namespaces import addr, repeating
from sick_systems import SERVERS, Star, positive

SYS_PIDFD_GETFD = 438
DATA_SEGMENTS_OUT_OFFSET = 156  # In `struct tcp_info`.
KEY = "counter"
WRITES = 200
READS = 21
# The workers stand for other machines, so they must not take the servers' CPU time.
NICENESS = 10
# Longer than a lease, and than a client's or a server's first retries.
WATCH_SECONDS = 3.0


def is_about(found: Sequence[int], expected: int) -> bool:
    """Allows 5 %, and the bytes of the small requests beside a small model."""
    return all(abs(one - expected) <= max(0.05 * expected, 200_000) for one in found)


def megabytes(sizes: Sequence[int]) -> str:
    return " to ".join(dict.fromkeys(f"{size / MB:,.1f}" for size in (min(sizes), max(sizes)))) + " MB"


def disk_bytes(directory: Path) -> int:
    """Counts a file with several hard links once."""
    stats = [path.stat() for path in directory.rglob("*") if path.is_file()]
    return sum({stat.st_ino: stat.st_blocks * 512 for stat in stats}.values())


def memory(pid: int, cache: Path) -> tuple[int, int]:
    """Returns a process's proportional share (PSS) of the files that it maps in a cache, and its anonymous memory."""
    mapped = anonymous = 0
    is_cache = False
    for line in Path(f"/proc/{pid}/smaps").read_text().splitlines():
        name, value, *_ = line.split() + [""]
        if not name.endswith(":"):
            is_cache = f"{cache}/" in line
        elif name == "Pss:" and is_cache:
            mapped += int(value) << 10
        elif name == "Anonymous:":
            anonymous += int(value) << 10
    return mapped, anonymous


@contextlib.contextmanager
def connections(pids: Sequence[int]) -> Iterator[list[socket.socket]]:
    """Yields duplicates of the processes' TCP connections, which give the kernel's counters in microseconds."""
    with contextlib.ExitStack() as stack:
        found = []
        for pid in pids:
            process = os.pidfd_open(pid)
            stack.callback(os.close, process)
            for path in Path(f"/proc/{pid}/fd").iterdir():
                # A descriptor may have been closed meanwhile, or may be a listener.
                with contextlib.suppress(OSError):
                    if not os.readlink(path).startswith("socket:"):
                        continue
                    if (copy := ctypes.CDLL(None).syscall(SYS_PIDFD_GETFD, process, int(path.name), 0)) >= 0:
                        link = stack.enter_context(socket.socket(fileno=copy))
                        if link.family == socket.AF_INET and link.getpeername():
                            found.append(link)
        yield found


def segments(link: socket.socket) -> int:
    """Returns how many segments with data a connection has sent. A small message is one segment."""
    info = link.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, DATA_SEGMENTS_OUT_OFFSET + 4)
    return int(struct.unpack_from("I", info, DATA_SEGMENTS_OUT_OFFSET)[0])


class Worker(Machine):
    def __init__(self, star: Star, number: int, processes: int) -> None:
        super().__init__(star, number, NICENESS)
        self.processes = [self.start() for _ in range(processes)]

    def memory(self) -> tuple[int, int]:
        mapped, anonymous = zip(*(memory(process.popen.pid, self.cache) for process in self.processes))
        return sum(mapped), sum(anonymous)

    def kill(self, silently: bool) -> None:
        if silently:
            self.disconnect()
        for process in self.processes:
            process.popen.kill()


class Fleet:
    def __init__(self, args: argparse.Namespace, star: Star, targets: Targets) -> None:
        self.star = star
        self.check = targets.check
        self.size: int = args.model * MB
        self.numbers = itertools.count()
        self.trainer = Machine(star, 0)
        self.pusher = self.trainer.start()
        self.folder = self.trainer.directory / "model"
        self.folder.mkdir()
        self.paths = [f"model-{number + 1:05}-of-{FILES:05}.safetensors" for number in range(FILES)]
        self.hashes: dict[str, str] = {}
        index = {"weight_map": {path: path for path in self.paths}}
        (self.folder / "model.safetensors.index.json").write_text(json.dumps(index))
        (self.folder / "config.json").write_text('{"model_type": "llama"}')
        self.messages_alone = self.messages_per_write()
        self.workers = [Worker(star, 1 + number, args.processes) for number in range(args.workers)]
        self.processes = [process for worker in self.workers for process in worker.processes]

    def push(self, files: int) -> None:
        """Gives some files new random bytes, and pushes the folder."""
        size = self.size // FILES
        for path in self.paths[:files]:
            header = json.dumps({path: {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
            tensor = os.urandom(size)
            (self.folder / path).write_bytes(len(header).to_bytes(8, "little") + header + tensor)
            self.hashes[path] = hashlib.sha256(tensor).hexdigest()
        before = self.trainer.traffic()
        self.pusher.call("push", str(self.folder))
        sent = [self.trainer.traffic().since(before).sent]
        self.check(is_about(sent, files * size), f"a push of {files} changed of {FILES} files sends {megabytes(sent)}")
        wait_until_idle(self.star.pids)

    def fetch(self, expected: int) -> None:
        """Lets all processes get the revision at once."""
        before = [worker.traffic() for worker in self.workers]
        call_all(self.processes, "get")
        received = [worker.traffic().since(old).received for worker, old in zip(self.workers, before)]
        self.check(is_about(received, expected), f"each of {len(received)} machines receives {megabytes(received)}")

    def check_contents(self) -> None:
        """The processes of a machine divide the files among them, because they map the same pages."""
        for worker in self.workers:
            for number, process in enumerate(worker.processes):
                process.send("hash_tensors", self.paths[number :: len(worker.processes)])
        seen = [dict(item for one in worker.processes for item in one.result().items()) for worker in self.workers]
        self.check(all(hashes == self.hashes for hashes in seen), "each machine sees the pushed bytes, by SHA-256")

    def check_disks(self, expected: int) -> None:
        sizes = [disk_bytes(worker.cache) for worker in self.workers]
        self.check(is_about(sizes, expected), f"each cache takes {megabytes(sizes)}")

    def write(self, server: int) -> None:
        number = next(self.numbers)
        self.star.request(server, type="SET", key=KEY, value=number, request_id=str(number))

    @contextlib.contextmanager
    def writing(self) -> Iterator[list[float]]:
        """Writes through all servers during the block, and collects the latencies. A failed write is infinite."""
        latencies: list[float] = []

        def step() -> None:
            began = time.monotonic()
            try:
                self.write(len(latencies) % len(SERVERS))
                latencies.append(time.monotonic() - began)
            except OSError:
                latencies.append(float("inf"))

        with repeating(step, 0.02):
            yield latencies

    def leader(self) -> int:
        """Returns the server that orders the writes of the key. Clients send lone writes there."""
        before = [self.star.status(number)["counters"]["stamped"] for number in SERVERS]
        for _ in range(10):
            self.write(0)
        return max(SERVERS, key=lambda number: self.star.status(number)["counters"]["stamped"] - before[number])

    def messages_per_write(self) -> int:
        """Sums each connection's median during single writes. Heartbeats and polls fall into few of them."""
        leader = self.leader()
        with connections(self.star.pids) as links:
            counts = [list(map(segments, links))]
            for _ in range(WRITES):
                self.write(leader)
                # The last acknowledgements between the servers may follow the response.
                time.sleep(0.005)
                counts.append(list(map(segments, links)))
            peers = {link.getpeername()[0] for link in links}
        if not peers >= set(map(addr, SERVERS)):
            raise OSError("cannot read the counters of the servers' connections")
        return sum(median_low(new - old for old, new in zip(column, column[1:])) for column in zip(*counts))

    def first_revision(self) -> list[float]:
        """Returns the latencies of writes during the downloads."""
        self.push(FILES)
        anonymous_before = [worker.memory()[1] for worker in self.workers]
        before = servers_traffic(self.star)
        with self.writing() as latencies:
            self.fetch(self.size)
        sent = [new.since(old).sent for new, old in zip(servers_traffic(self.star), before)]
        is_shared = max(sent) <= 1.5 * min(sent) and sum(sent) >= self.size * len(self.workers)
        self.check(is_shared, f"each server sends {megabytes(sent)}, a factor of {max(sent) / min(sent):.2f}")
        self.check_contents()
        self.check_disks(self.size)
        mapped, anonymous = zip(*(worker.memory() for worker in self.workers))
        self.check(is_about(mapped, self.size), f"each machine's processes map {megabytes(mapped)} together, by PSS")
        grown = [new - old for new, old in zip(anonymous, anonymous_before)]
        # An allocator keeps the buffers of a download, which do not grow with the model.
        self.check(max(grown) <= max(self.size / 4, 100 * MB), f"their private memory grows by {megabytes(grown)}")
        return latencies

    def one_changed_file(self) -> None:
        self.push(1)
        self.fetch(self.size // FILES)
        self.check_contents()
        self.check_disks(self.size + self.size // FILES)

    def repeated_reads(self, mebibytes: int) -> None:
        """Counts at both ends. The median omits the client's refresh of the list of servers."""
        worker = self.workers[0]
        first = worker.processes[0]
        # Another process fetches the object, so that only the machine's cache can save the transfer.
        last = worker.processes[-1]
        digest = self.pusher.call("put_large", "large", mebibytes)
        last.call("size_of", "large")
        wait_until_idle(self.star.pids)

        def served() -> int:
            counters = [self.star.status(number)["counters"] for number in SERVERS]
            return sum(one["reads_clean"] + one["reads_dirty"] for one in counters)

        def sent() -> int:
            names, values = Path(f"/proc/{worker.pid}/net/netstat").read_text().splitlines()[:2]
            return int(values.split()[names.split().index("TCPOrigDataSent")])

        before = worker.traffic()
        counts = [(sent(), served())]
        for _ in range(READS):
            first.call("size_of", "large")
            counts.append((sent(), served()))
        requests, reads = (median_low(new - old for old, new in zip(one, one[1:])) for one in zip(*counts))
        each = worker.traffic().since(before).received // READS
        self.check(
            requests == reads == 1 and each < 10_000,
            f"a repeated read of {mebibytes:,} MiB: {requests} sent request, {reads} read at a server, {each:,} bytes",
        )
        self.check(first.call("hash_of", "large") == digest, "it gives the written bytes, by SHA-256")

    def writes_beside_workers(self) -> None:
        call_all(self.processes, "poll")
        time.sleep(1)
        messages = self.messages_per_write()
        self.check(
            1 < messages == self.messages_alone,
            f"the servers send {messages} messages for a write, with its response, and {self.messages_alone} "
            "without workers",
        )

    def check_latencies(self, what: str, latencies: list[float], baseline: list[float]) -> None:
        """A write that waited for a lease, of 600 ms, or for a timeout would exceed the allowance."""
        texts = [f"{median_low(one) * 1000:.0f} / {max(one) * 1000:.0f} ms" for one in (latencies, baseline)]
        self.check(
            max(latencies) <= 2 * max(baseline) + 0.25 < float("inf"),
            f"writes while {what} are killed take {texts[0]} (median / worst), and {texts[1]} without kills",
        )

    def kill_idle(self, workers: list[Worker]) -> None:
        with self.writing() as baseline:
            time.sleep(WATCH_SECONDS)
        with self.writing() as latencies:
            for number, worker in enumerate(workers):
                worker.kill(silently=number % 2 == 0)
            time.sleep(WATCH_SECONDS)
        self.check_latencies(f"{len(workers)} polling workers", latencies, baseline)

    def kill_downloading(self, workers: list[Worker], baseline: list[float]) -> None:
        self.push(FILES)
        waiting = {number: worker.traffic() for number, worker in enumerate(workers)}
        deadline = time.monotonic() + CALL_SECONDS
        with self.writing() as latencies:
            for worker in workers:
                for process in worker.processes:
                    process.send("get")
            while waiting:
                for number, before in list(waiting.items()):
                    worker = workers[number]
                    if any(process.has_result() for process in worker.processes) or time.monotonic() > deadline:
                        raise OSError("a worker could not be killed during its download")
                    if worker.traffic().since(before).received >= self.size / 4:
                        worker.kill(silently=number % 2 == 0)
                        del waiting[number]
                time.sleep(0.002)
            time.sleep(WATCH_SECONDS)
        self.check_latencies(f"{len(workers)} downloading workers", latencies, baseline)


def measure(args: argparse.Namespace, star: Star, targets: Targets) -> None:
    fleet = Fleet(args, star, targets)
    during_downloads = fleet.first_revision()
    fleet.one_changed_file()
    fleet.repeated_reads(args.large)
    fleet.writes_beside_workers()
    fleet.kill_idle(fleet.workers[1::2])
    fleet.kill_downloading(fleet.workers[::2], during_downloads)


def main() -> None:
    parser = parser_of(__doc__, workers=16)
    parser.add_argument("--processes", type=positive, default=4, help="how many run on each worker")
    parser.add_argument("--large", type=positive, default=2048, help="the size in MiB of the object that is reread")
    args = parser.parse_args()
    if not 2 <= args.workers <= 150:
        parser.error("--workers must be from 2 to 150")
    # The caches saturate the one disk, which real servers would not share with them.
    run(args, measure, uses_disk=False)


if __name__ == "__main__":
    main()
