"""A network namespace for each server of a measuring script. It needs root, and touches no network of the machine."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import heapq
import json
import os
import select
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

CLONE_NEWNS, CLONE_NEWNET = 0x2_0000, 0x4000_0000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x4004_54CA, 0x0001, 0x1000


def addr(number: int) -> str:
    return f"10.77.0.{number + 1}"


def mac(number: int) -> str:
    return f"02:00:00:00:00:{number + 1:02x}"


def sh(*words: str) -> str:
    """Runs a program, and returns its output. If it fails, the `OSError` has its message."""
    result = subprocess.run(words, capture_output=True, text=True)
    if result.returncode:
        raise OSError(f"{' '.join(words)}: {result.stderr.strip()}")
    return result.stdout


@contextlib.contextmanager
def child(*words: str, **options: Any) -> Iterator[subprocess.Popen[bytes]]:  # noqa: ANN401
    """Runs a program during the block. It also ends if this process is killed."""
    with subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *words], **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def repeating(step: Callable[[], object], interval: float = 0.0) -> Iterator[None]:
    """Calls `step` repeatedly in a thread during the block. Its exception is raised at the end of the block."""
    is_over = threading.Event()
    errors: list[Exception] = []

    def run() -> None:
        try:
            while not is_over.is_set():
                step()
                is_over.wait(interval)
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
    if errors:
        raise errors[0]


class Network:
    """Namespaces that a bridge joins with this process. The kernel removes them, and later mounts, when it exits."""

    def __init__(self, stack: contextlib.ExitStack, count: int) -> None:
        """Moves this process to namespaces of its own, so it must not have started a thread."""
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | CLONE_NEWNS):
            raise OSError(f"cannot create namespaces, which needs root: {os.strerror(ctypes.get_errno())}")
        sh("mount", "--make-rprivate", "/")
        sh("ip", "link", "set", "lo", "up")
        sh("ip", "link", "add", "br0", "type", "bridge")
        sh("ip", "link", "set", "br0", "up")
        sh("ip", "addr", "add", "10.77.0.100/24", "dev", "br0")
        self.pids: list[str] = []
        for number in range(count):
            self.pids.append(self.add_namespace(stack, f"v{number}"))
            self.inside(number, "ip", "link", "set", "lo", "up")
            self.inside(number, "ip", "link", "set", "eth0", "address", mac(number), "up")
            self.inside(number, "ip", "addr", "add", f"{addr(number)}/24", "dev", "eth0")

    def add_namespace(self, stack: contextlib.ExitStack, device: str) -> str:
        """Joins the `eth0` of a new namespace to the bridge, and returns the id of the process that holds it."""
        idle = child("unshare", "-n", "sh", "-c", "echo up; exec sleep infinity", stdout=subprocess.PIPE)
        holder = stack.enter_context(idle)
        assert holder.stdout
        holder.stdout.readline()
        sh("ip", "link", "add", device, "type", "veth", "peer", "name", "eth0", "netns", str(holder.pid))
        sh("ip", "link", "set", device, "master", "br0", "up")
        return str(holder.pid)

    def add_client(self, stack: contextlib.ExitStack, client: int, server: int) -> list[str]:
        """Returns the prefix of a command that runs in a new namespace, which has a route to only one server."""
        prefix = ["nsenter", "-t", self.add_namespace(stack, f"client{client}"), "-n"]
        sh(*prefix, "ip", "link", "set", "eth0", "up")
        sh(*prefix, "ip", "addr", "add", f"10.77.0.{101 + client}/32", "dev", "eth0")
        sh(*prefix, "ip", "route", "add", f"{addr(server)}/32", "dev", "eth0")
        return prefix

    def launcher(self, number: int) -> list[str]:
        """Returns the prefix of a command that runs in a server's namespace."""
        return ["nsenter", "-t", self.pids[number], "-n"]

    def inside(self, number: int, *words: str) -> str:
        return sh(*self.launcher(number), *words)

    @contextlib.contextmanager
    def losing(self, number: int, share: float) -> Iterator[Callable[[], tuple[int, int]]]:
        """Drops packets to and from a server at random. Yields a function that counts the dropped ones, and all."""
        # Classic BPF works on kernels without netem: load a random number, compare it, and drop or pass the packet.
        program = f"4,32 0 0 4294963256,53 1 0 {int(share * 2**32)},6 0 0 2,6 0 0 0"
        # The receiver drops them, because TCP notices a drop at the sender.
        ends = [([], f"v{number}"), (self.launcher(number), "eth0")]

        def received() -> int:
            links = [json.loads(sh(*prefix, "ip", "-j", "-s", "link", "show", device))[0] for prefix, device in ends]
            return sum(link["stats64"]["rx"]["packets"] for link in links)

        def dropped() -> int:
            texts = [sh(*prefix, "tc", "-j", "-s", "qdisc", "show", "dev", device) for prefix, device in ends]
            return sum(qdisc["drops"] for text in texts for qdisc in json.loads(text))

        before = received()
        with contextlib.ExitStack() as stack:
            for prefix, device in ends:
                sh(*prefix, "tc", "qdisc", "add", "dev", device, "clsact")
                stack.callback(sh, *prefix, "tc", "qdisc", "del", "dev", device, "clsact")
                sh(*prefix, "tc", "filter", "add", "dev", device, "ingress", "bpf", "da", "bytecode", program)
            yield lambda: (dropped(), received() - before)

    def delay(self, stack: contextlib.ExitStack, round_trip: Callable[[int, int], float]) -> None:
        """Delays the packets between servers in a thread, as lab/src/network/delay.rs does. Times are in seconds."""
        numbers = {socket.inet_aton(addr(number)): number for number in range(len(self.pids))}
        devices = [os.open("/dev/net/tun", os.O_RDWR) for _ in self.pids]
        for number, device in enumerate(devices):
            stack.callback(os.close, device)
            name = f"tun{number}"
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
            sh("ip", "link", "set", name, "netns", self.pids[number])
            # Large packets keep the cost of delaying low.
            self.inside(number, "ip", "link", "set", name, "mtu", "65535", "up")
            for other in set(numbers.values()) - {number}:
                self.inside(number, "ip", "route", "add", f"{addr(other)}/32", "dev", name, "src", addr(number))
        in_flight: list[tuple[float, int, bytes]] = []

        def relay() -> None:
            timeout = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else 0.1
            for device in select.select(devices, [], [], timeout)[0]:
                packet = os.read(device, 65535)
                if packet[0] >> 4 == 4 and (to := numbers.get(packet[16:20])) is not None:
                    heapq.heappush(
                        in_flight, (time.monotonic() + round_trip(devices.index(device), to) / 2, to, packet)
                    )
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, to, packet = heapq.heappop(in_flight)
                os.write(devices[to], packet)

        stack.enter_context(repeating(relay))
