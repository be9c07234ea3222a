#!/usr/bin/env python3
"""Compares engines for a key index on disk: their costs, and what they return after power cuts and damage.

    compare.py costs OBJECTS [ENGINE...] | cuts [ENGINE...] | damage [ENGINE...]

Run it as root, with a disk at TMPDIR. `DESIGN/benchmarks/index.md` has the results.
"""

from __future__ import annotations

import fcntl
import os
import random
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

HERE = Path(__file__).absolute().parent
TARGET = HERE.parents[1] / "target" / "index-engines"
PROGRAM = str(TARGET / "release" / "index-engines")
ENGINES = ["redb", "fjall-batches", "fjall-ingestion"]
MEMORY_BYTES = 512 << 20
CUTS = 40
FAULTS = 100
#: Stops an ext4 file system at once, without writing its journal or its dirty pages.
EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2


def parse(output: str) -> dict[str, float]:
    """Returns the last value of each name in the program's output."""
    return {name: float(value) for name, value in map(str.split, output.splitlines())}


@contextmanager
def memory_limit() -> Iterator[list[str]]:
    """Yields the prefix of a command that runs in a child of this process's cgroup. The page cache counts too."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    is_first_version = "memory" in paths
    own = f"/sys/fs/cgroup/memory{paths['memory']}" if is_first_version else f"/sys/fs/cgroup{paths['']}"
    group = Path(own, f"index-engines-{os.getpid()}")
    group.mkdir()
    try:
        (group / ("memory.limit_in_bytes" if is_first_version else "memory.max")).write_text(str(MEMORY_BYTES))
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
    finally:
        group.rmdir()


def files_in(directory: Path) -> list[Path]:
    """Returns the files that are not empty."""
    return sorted(path for path in directory.rglob("*") if path.is_file() and path.stat().st_size)


def costs(engine: str, directory: Path, objects: int) -> dict[str, str]:
    """Loads the objects, and reads some with an empty page cache."""
    arguments = [engine, str(directory), "100000", str(objects)]
    with memory_limit() as limited:
        began = time.monotonic()
        load = parse(subprocess.check_output([*limited, PROGRAM, "load", *arguments], text=True))
        seconds = time.monotonic() - began
        disk_bytes = sum(path.stat().st_blocks * 512 for path in files_in(directory))
        for path in files_in(directory):
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        read = parse(subprocess.check_output([*limited, PROGRAM, "read", *arguments], text=True))
    return {
        "load": f"{seconds:.0f} s",
        "CPU time for each insert": f"{load['cpu_seconds'] * 1e6 / objects:.1f} µs",
        "written for each insert": f"{load['written_bytes'] / objects:,.0f} B",
        "disk space for each object": f"{disk_bytes / objects:.0f} B",
        "heap during the load": f"{load['heap_kib'] / 1024:.0f} MiB",
        "start after a crash": f"{read['open_seconds'] * 1000:,.0f} ms",
        **{name: f"{read[f'{name}_us']:,.1f} µs, {read[f'{name}_bytes']:,.0f} B" for name in ("get", "miss", "page")},
        "heap after the reads": f"{read['heap_kib'] / 1024:.0f} MiB",
    }


def outcome(engine: str, directory: Path, per_checkpoint: int, durable: int) -> str:
    """Opens an index that must have at least `durable` checkpoints, and classifies what it returns."""
    command = [PROGRAM, "verify", engine, str(directory), str(per_checkpoint), "0"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    except subprocess.TimeoutExpired:
        return "hang"
    if done.returncode:
        return "error" if done.returncode == 1 else "panic"
    found = parse(done.stdout)
    if found["wrong"]:
        return "wrong result"
    if found["checkpoints"] < durable:
        return "earlier checkpoint"
    return "error" if found["errors"] else "intact"


@contextmanager
def mounted(image: Path, point: Path) -> Iterator[None]:
    """Mounts an image for the duration of a `with` block."""
    subprocess.run(["mount", "-o", "loop", image, point], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", point], check=True)


def cuts(engine: str, directory: Path) -> Counter[str]:
    """Cuts the power at random moments of a load. Five cuts in a row hit the same index."""
    image, point = directory / "image", directory / "mounted"
    point.mkdir()
    source = random.Random(1)
    outcomes: Counter[str] = Counter()
    for number in range(CUTS):
        if number % 5 == 0:
            image.unlink(missing_ok=True)
            subprocess.run(["mkfs.ext4", "-q", image, "2G"], check=True, stdout=subprocess.DEVNULL)
            with mounted(image, point):
                (point / "index").mkdir()
        with mounted(image, point):
            command = [PROGRAM, "load", engine, str(point / "index"), "2000", str(1 << 40)]
            with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as load:
                time.sleep(source.uniform(0, 0.4))
                descriptor = os.open(point, os.O_RDONLY)
                # A checkpoint counts as durable only if it was reported before the cut began.
                os.set_blocking(load.stdout.fileno(), False)  # type: ignore[union-attr]
                reported = load.stdout.buffer.read() or b""  # type: ignore[union-attr]
                fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
                os.close(descriptor)
                load.kill()
        found = parse(reported.decode())
        with mounted(image, point):
            outcomes[
                outcome(engine, point / "index", 2000, int(found.get("durable", found.get("checkpoints", 0))))
            ] += 1
    return outcomes


def damage(engine: str, directory: Path) -> Counter[str]:
    """Flips a bit, or zeroes a block, at a random place that is not zero. It also removes each file once."""
    whole, copy = directory / "whole", directory / "copy"
    whole.mkdir()
    subprocess.run([PROGRAM, "load", engine, str(whole), "2000", "20000"], check=True, stdout=subprocess.DEVNULL)
    contents = {path.relative_to(whole): path.read_bytes() for path in files_in(whole)}
    blocks = [
        (path, at) for path, data in contents.items() for at in range(0, len(data), 4096) if any(data[at : at + 64])
    ]
    source = random.Random(1)
    faults = [(kind, *source.choice(blocks)) for kind in ("bit", "block") for _ in range(FAULTS)]
    faults += [(kind, path, 0) for path in contents for kind in ("first block", "file")]
    outcomes: Counter[str] = Counter()
    for kind, path, at in faults:
        subprocess.run(["cp", "-a", "--sparse=always", whole, copy], check=True)
        block = contents[path][at : at + 4096]
        flipped = (int.from_bytes(block) ^ 1 << source.randrange(8 * len(block))).to_bytes(len(block))
        with (copy / path).open("r+b") as file:
            os.pwrite(file.fileno(), flipped if kind == "bit" else bytes(len(block)), at)
        if kind == "file":
            (copy / path).unlink()
        outcomes[f"{kind}: {outcome(engine, copy, 2000, 10)}"] += 1
        shutil.rmtree(copy)
    return outcomes


def main(step: str, *arguments: str) -> None:
    """Prints the results of one step for each engine."""
    subprocess.run(["cargo", "build", "--quiet", "--release", "--locked", "--target-dir", TARGET], cwd=HERE, check=True)
    objects, *engines = arguments if step == "costs" else ("0", *arguments)
    # The engine that never syncs shows that a cut does lose data.
    for engine in engines or ENGINES + ["fjall-unsynced"] * (step == "cuts"):
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            if step == "costs":
                results = list(costs(engine, directory, int(objects)).items())
            else:
                counts = (cuts if step == "cuts" else damage)(engine, directory)
                results = sorted((title, str(count)) for title, count in counts.items())
        print(engine, *(f"  {title}: {value}" for title, value in results), sep="\n", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < (3 if "costs" in sys.argv else 2) or sys.argv[1] not in ("costs", "cuts", "damage"):
        sys.exit(__doc__)
    main(*sys.argv[1:])
