"""Tests of sharing objects between processes: forks, killed processes and worker pools."""

from __future__ import annotations

import gc
import multiprocessing
import multiprocessing.context
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from conftest import Cluster, running, wait_until_local
from times import TIMEOUT

import starstore

SIZE = 32 << 20
FORK = multiprocessing.get_context("fork")
SPAWN = multiprocessing.get_context("spawn")


def forked(work: Callable[[], bool]) -> bool:
    """Runs `work` in a forked child, and returns whether it succeeded."""
    pid = os.fork()
    if pid == 0:
        try:
            os._exit(0 if work() else 1)
        except BaseException as error:  # noqa: BLE001
            print(f"{error!r}", file=sys.stderr)
            os._exit(2)
    return os.waitpid(pid, 0)[1] == 0


def pinned_bytes(store: starstore.Client) -> int:
    """Returns the size of the replaced objects that some process still pins."""
    return store.capacity()["pinned_bytes"]


def private_bytes() -> int:
    """Returns the size of the anonymous memory that only this process has.

    `Private_Dirty` alone includes shared memory that no other process has mapped at the moment.
    `Anonymous` alone includes what a fork has inherited.
    """
    with open("/proc/self/smaps") as file:
        kib = [int(line.split()[1]) for line in file if line.startswith(("Private_Dirty:", "Anonymous:"))]
    return sum(map(min, kib[::2], kib[1::2])) << 10


def test_a_copy_counts_as_private_memory_and_a_sole_reader_has_none(store: starstore.Client) -> None:
    store.set_array("sole/k", np.ones(SIZE, np.uint8))
    wait_until_local(store, "sole/k")

    def child() -> bool:
        before = private_bytes()
        shared = store.get_array("sole/k")
        assert shared.max() == 1 and private_bytes() - before < SIZE / 4
        copy = shared.copy()
        return private_bytes() - before > int(copy.nbytes) / 2

    assert forked(child)


def test_parent_and_child_have_separate_pins(store: starstore.Client) -> None:
    before = pinned_bytes(store)
    numbers = np.arange(SIZE // 8)
    store.set_array("f/k", numbers)
    array = store.get_array("f/k")
    draft = store.get_array("f/k", writable=True)
    draft[0] = 7
    (ours, theirs), (done, end) = os.pipe(), os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            # Wait until the parent has dropped its arrays and overwritten the key.
            os.read(ours, 1)
            assert (array == numbers).all(), "a pinned object does not change"
            assert draft[0] == 7 and (draft[1:] == numbers[1:]).all(), "a draft does not change"
            del array, draft
            store["f/child"] = b"1"
            assert store.get_array("f/k")[0] == 1, "the child has connections"
            os.write(end, b"all is well")
        except BaseException as error:  # noqa: BLE001
            os.write(end, repr(error).encode())
        os.read(ours, 1)
        os._exit(0)
    del array, draft
    for _ in range(8):
        store.set_array("f/k", np.ones(SIZE // 8))
    pinned_before = pinned_bytes(store) - before
    os.write(theirs, b"1")
    report = os.read(done, 1000)
    pinned_after = pinned_bytes(store) - before
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    assert report == b"all is well"
    assert pinned_before >= SIZE > pinned_after, "the child released its pins while it was still running"
    assert store["f/child"] == b"1"


def test_a_killed_process_loses_its_pins(cluster: Cluster, store: starstore.Client) -> None:
    before = pinned_bytes(store)
    store["k/k"] = bytes(SIZE)
    program = (
        "import sys, time, starstore\n"
        "store = starstore.connect(*sys.argv[1:], timeout=60)\n"
        "found, room = store.get_in_place('k/k'), store.create('k/never', 1 << 20)\n"
        "print('holds', flush=True)\n"
        "time.sleep(600)"
    )
    child = subprocess.Popen([sys.executable, "-c", program, *cluster.addresses], stdout=subprocess.PIPE)
    assert child.stdout is not None and child.stdout.readline() == b"holds\n"
    store["k/k"] = b""
    wait_until_local(store, "k/k")
    assert pinned_bytes(store) >= before + SIZE
    child.kill()
    child.communicate()
    assert pinned_bytes(store) <= before


def test_rooms_and_watches_stay_with_their_process(store: starstore.Client) -> None:
    room, watch = store.create("o/k", 1 << 20), store.watch("o/")

    def child() -> bool:
        # Forked processes may write one room together.
        memoryview(room)[:3] = b"abc"
        for call in (room.seal, room.abort, watch.next):
            with pytest.raises(RuntimeError, match="after a fork"):
                call()
        return True

    assert forked(child)
    assert room.seal() == store["o/k"].version and bytes(memoryview(store["o/k"])[:3]) == b"abc"
    event = watch.next(timeout=TIMEOUT)
    assert event is not None and event.key == "o/k"


def test_a_child_cannot_change_a_sealed_room() -> None:
    def write_late() -> None:
        sealed.wait()
        memoryview(room)[:3] = b"xyz"

    with running(1) as cluster:
        store = cluster.connect()
        room, sealed = store.create("k", 1 << 20), FORK.Event()
        memoryview(room)[:3] = b"abc"
        assert room.in_place
        child = FORK.Process(target=write_late, daemon=True)
        child.start()
        room.seal()
        sealed.set()
        child.join()
        assert child.exitcode == 0 and bytes(store["k"])[:3] == b"abc"


def test_a_worker_keeps_its_arrays_after_setuid_and_without_descriptors() -> None:
    if os.geteuid() != 0:
        pytest.skip("setuid needs root")

    def parent(cluster: Cluster) -> bool:
        store = cluster.connect()
        store.set_array("weights", np.ones(1 << 18))
        found = store.get_in_place("weights")
        original, replaced = bytes(found), FORK.Event()
        os.setuid(65534)
        if (pid := os.fork()) == 0:
            is_intact = False
            try:
                os.closerange(3, 1024)
                replaced.wait(TIMEOUT)
                is_intact = found == original and bytes(found.draft()) == original
            finally:
                os._exit(not is_intact)
        del found
        for number in range(16):
            store.set_array("weights", np.full(1 << 18, number))
        was_pinned = pinned_bytes(store) >= len(original)
        replaced.set()
        is_intact = os.waitpid(pid, 0)[1] == 0
        while pinned_bytes(store):
            time.sleep(0.01)
        return was_pinned and is_intact

    # The worker opens connections as its new user.
    with running(1, "cluster.open=true") as cluster:
        assert forked(lambda: parent(cluster))


def descriptors() -> set[int]:
    return {int(link.name) for link in list(Path("/proc/self/fd").iterdir()) if link.is_symlink()}


@pytest.mark.parametrize("reuses", [False, True])
@pytest.mark.parametrize("continues", [False, True])
def test_descriptors_that_the_program_has_closed_are_left_alone(
    store: starstore.Client, tmp_path: Path, reuses: bool, continues: bool
) -> None:
    def child() -> bool:
        own = os.open(tmp_path / "own", os.O_CREAT | os.O_WRONLY)
        inherited = descriptors()
        store["d/k"] = b"1"
        room, watch, writer = store.create("d/room", 1 << 20), store.watch("d/"), store.writer("d/stream")
        closed = descriptors() - inherited
        for number in closed:
            if reuses:
                os.dup2(own, number)
            else:
                os.close(number)
        for call in (room.seal, watch.next, writer.commit):
            with pytest.raises(RuntimeError, match="has closed its descriptors"):
                call()
        if continues:
            store["d/k"] = b"2"
        del room, watch, writer, call
        gc.collect()
        if continues:
            store["d/k"] = b"3"
            assert store["d/k"] == b"3"
        store.close()
        assert not reuses or all(os.path.sameopenfile(own, number) for number in closed)
        return bool(closed) and os.fstat(own).st_size == 0

    assert forked(child)


def sample(addresses: list[str], worker: int, results: multiprocessing.Queue[tuple[int, int, int]]) -> None:
    """Reads every fourth of a million samples."""
    store = starstore.connect(*addresses, timeout=TIMEOUT)
    before = private_bytes()
    samples = store.get_array("samples")
    total = 0
    for number in range(worker, len(samples), 4):
        total += int(samples[number, 0])
    results.put((worker, total, private_bytes() - before))


@pytest.mark.parametrize("context", [FORK, SPAWN], ids=["fork", "spawn"])
def test_four_workers_share_a_million_samples_that_were_just_written(
    cluster: Cluster,
    store: starstore.Client,
    context: multiprocessing.context.ForkContext | multiprocessing.context.SpawnContext,
) -> None:
    samples = np.arange(8_000_000, dtype=np.int32).reshape(1_000_000, 8)
    results = context.Queue()
    workers = [context.Process(target=sample, args=(cluster.addresses, number, results)) for number in range(4)]
    store.set_array("samples", samples)
    for worker in workers:
        worker.start()
    found = sorted(results.get(timeout=TIMEOUT) for _ in workers)
    for worker in workers:
        worker.join()
    for worker, total, own_bytes in found:
        assert total == int(samples[worker::4, 0].sum())
        assert own_bytes < samples.nbytes / 4, f"worker {worker} has a copy"
