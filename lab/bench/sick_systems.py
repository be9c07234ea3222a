"""Runs three servers of Star or etcd in network namespaces, and sends them requests."""

from __future__ import annotations

import abc
import argparse
import base64
import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import struct
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from namespaces import Network, addr, child, sh

NAMES = "abc"
SERVERS = range(len(NAMES))
PORT = 7000
# How long one attempt of a request may take, as with Star's own clients.
ATTEMPT_SECONDS = 5.0
READY_SECONDS = 60.0


def wait_until(condition: Callable[[], object], seconds: float) -> bool:
    """Returns whether the condition held in time. An `OSError` counts as false."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return True
        time.sleep(0.2)
    return False


def exit_once(*_: object) -> None:
    """Unwinds the stack, and lets no further signal interrupt the cleanup."""
    signal.signal(signal.SIGTERM, lambda *_: None)
    sys.exit(128 + signal.SIGTERM)


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def clean_environment() -> dict[str, str]:
    """Returns the environment without the caller's settings for Star and etcd."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("STAR_", "ETCD_"))}


class Cluster(abc.ABC):
    """Three servers, which end with the stack. A request that is refused or gets no response raises an `OSError`."""

    def __init__(self, stack: contextlib.ExitStack, program: str, parent: str, logs: Path | None) -> None:
        self.stack = stack
        self.program = program
        self.network = Network(stack, len(NAMES))
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="star-sick-", dir=parent)))
        self.logs = logs or self.directory
        self.logs.mkdir(parents=True, exist_ok=True)
        self.pids: list[int] = []
        self.idle: list[list[socket.socket]] = [[] for _ in SERVERS]
        for number in SERVERS:
            self.data(number).mkdir(mode=0o700)

    def data(self, number: int) -> Path:
        return self.directory / NAMES[number]

    def mount_disks(self) -> None:
        """Gives each server a file system of its own, on a loop device."""
        for number in SERVERS:
            image = self.data(number).with_suffix(".image")
            with image.open("wb") as file:
                file.truncate(4 << 30)
            sh("mkfs.ext4", "-q", "-m0", "-N", "8192", "-J", "size=16", str(image))
            sh("mount", "-o", "loop,noinit_itable", str(image), str(self.data(number)))
            self.stack.callback(sh, "umount", "--lazy", str(self.data(number)))

    def start(self) -> None:
        for number in SERVERS:
            words = [*self.network.launcher(number), self.program, *self.arguments(number)]
            with open(self.logs / f"{NAMES[number]}.log", "wb") as log:
                process = child(*words, cwd=self.directory, env=clean_environment(), stdout=log, stderr=log)
                self.pids.append(self.stack.enter_context(process).pid)
        if not wait_until(lambda: all(map(self.serves, SERVERS)), READY_SECONDS):
            last_lines = (self.logs / "a.log").read_text().splitlines()[-1:]
            raise OSError(f"the servers did not start: {''.join(last_lines)}")

    def ask(self, number: int, exchange: Callable[[socket.socket], bytes]) -> dict[str, Any]:
        """Uses a connection that has no other request, so that no request waits behind another."""
        try:
            link = self.idle[number].pop()
        except IndexError:
            link = socket.create_connection((addr(number), PORT), ATTEMPT_SECONDS)
        try:
            response: dict[str, Any] = json.loads(exchange(link))
        except (OSError, ValueError, struct.error, http.client.HTTPException) as error:
            link.close()
            raise OSError(f"no response from {NAMES[number]}: {error}") from error
        self.idle[number].append(link)
        return response

    @abc.abstractmethod
    def arguments(self, number: int) -> list[str]:
        """Returns the command line of a server, without the program."""

    @abc.abstractmethod
    def serves(self, number: int) -> bool:
        """Returns whether a server can serve all keys."""

    @abc.abstractmethod
    def leader(self, asked: int) -> int:
        """Returns the leader of the Raft group, as one server knows it."""

    @abc.abstractmethod
    def write(self, number: int, key: str, value: str) -> None:
        """Returns when the write is acknowledged."""

    @abc.abstractmethod
    def read(self, number: int, keys: Sequence[str]) -> list[str | None]:
        """Reads sorted keys with the guarantee of linearizability. A missing key gives `None`."""


@dataclass(frozen=True)
class Standing:
    """What the cluster document says about a server."""

    reporters: int
    is_demoted: bool
    # It is no member, no joining member and no learner of any shard.
    is_out: bool
    is_member_of_all: bool

    def __str__(self) -> str:
        role = "in no shard" if self.is_out else "a member of all shards" if self.is_member_of_all else "in transition"
        return f"{'demoted, ' * self.is_demoted}{role}, reported by {self.reporters}"


class Star(Cluster):
    settings: Sequence[str] = ()

    def start(self) -> None:
        self.stores = tempfile.mkdtemp(prefix="star-sick-", dir="/dev/shm")
        self.stack.callback(shutil.rmtree, self.stores)
        servers = ", ".join(f'{{ name = "{NAMES[number]}", addr = "{addr(number)}:{PORT}" }}' for number in SERVERS)
        lines = [f"cluster.servers = [{servers}]", "cluster.open = true", f'store.directory = "{self.stores}"']
        lines += self.settings
        (self.directory / "config.toml").write_text("\n".join(lines) + "\n")
        super().start()

    def arguments(self, number: int) -> list[str]:
        return ["serve", "--name", NAMES[number], "--set", f'service.directory="{self.data(number)}"']

    def request(self, number: int, **message: object) -> dict[str, Any]:
        """Sends a JSON message, see docs/use/json.md."""
        text = json.dumps(message).encode()

        def exchange(link: socket.socket) -> bytes:
            link.sendall(struct.pack(">Q", len(text)) + text)
            with link.makefile("rb") as stream:
                return stream.read(*struct.unpack(">Q", stream.read(8)))

        response = self.ask(number, exchange)
        if any(part["status"] == "ERROR" for part in [response, *response.get("results", [])]):
            raise OSError(f"{NAMES[number]} refused: {response!s:.200}")
        return response

    def status(self, number: int) -> dict[str, Any]:
        status: dict[str, Any] = self.request(number, type="STATUS")["server"]
        return status

    def standings(self, asked: int) -> dict[int, Standing]:
        """Returns the standing of each registered server, as one server knows it."""
        document = self.status(asked).get("cluster") or {"servers": [], "stars": []}
        records = {record["id"]: record for record in document["servers"]}
        reports = [
            record.get("slow_peers", []) + record.get("overdue_peers", []) + record.get("flapping_peers", [])
            for record in records.values()
        ]
        views = document["stars"]

        def standing(id: int) -> Standing:
            return Standing(
                reporters=sum(id in peers for peers in reports),
                is_demoted=records[id].get("demoted", False),
                is_out=not any(id in view["members"] + view["joining"] + view["learners"] for view in views),
                is_member_of_all=all(
                    id in view["members"] and id not in view["joining"] + view.get("leaving", []) for view in views
                ),
            )

        return {NAMES.index(record["name"]): standing(record["id"]) for record in document["servers"]}

    def serves(self, number: int) -> bool:
        stars = self.status(number).get("stars")
        return bool(
            stars and all(star["serving"] for star in stars) and self.standings(number)[number].is_member_of_all
        )

    def leader(self, asked: int) -> int:
        if not (name := self.status(asked)["plane"]["leader"]):
            raise OSError("the control plane has no leader")
        return NAMES.index(name)

    def write(self, number: int, key: str, value: str) -> None:
        self.request(number, type="SET", key=key, value=value, request_id=key)

    def read(self, number: int, keys: Sequence[str]) -> list[str | None]:
        return [result.get("value") for result in self.request(number, type="GET", keys=keys)["results"]]


class Etcd(Cluster):
    def arguments(self, number: int) -> list[str]:
        for_clients = f"http://{addr(number)}:{PORT}"
        for_peers = [f"http://{addr(other)}:{PORT + 1}" for other in SERVERS]
        settings = {
            "name": NAMES[number],
            "data-dir": self.data(number) / "etcd",
            "listen-client-urls": for_clients,
            "advertise-client-urls": for_clients,
            "listen-peer-urls": for_peers[number],
            "initial-advertise-peer-urls": for_peers[number],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in zip(NAMES, for_peers)),
        }
        return [f"--{name}={value}" for name, value in settings.items()]

    def request(self, number: int, path: str, **fields: str) -> dict[str, Any]:
        """Uses the JSON gateway, which takes keys and values in Base64."""
        body = json.dumps({name: base64.b64encode(text.encode()).decode() for name, text in fields.items()})
        text = f"POST /v3/{path} HTTP/1.1\r\nHost: {addr(number)}\r\nContent-Length: {len(body)}\r\n\r\n{body}"

        def exchange(link: socket.socket) -> bytes:
            link.sendall(text.encode())
            with http.client.HTTPResponse(link) as stream:
                stream.begin()
                return stream.read()

        response = self.ask(number, exchange)
        if "header" not in response:
            raise OSError(f"{NAMES[number]} refused: {response!s:.200}")
        return response

    def serves(self, number: int) -> bool:
        return self.read(number, ["absent"]) == [None]

    def leader(self, asked: int) -> int:
        leader = self.request(asked, "maintenance/status").get("leader")
        for member in self.request(asked, "cluster/member/list")["members"]:
            if member["ID"] == leader:
                return NAMES.index(member["name"])
        raise OSError("etcd has no leader")

    def write(self, number: int, key: str, value: str) -> None:
        self.request(number, "kv/put", key=key, value=value)

    def read(self, number: int, keys: Sequence[str]) -> list[str | None]:
        pairs = self.request(number, "kv/range", key=keys[0], range_end=keys[-1] + "\0").get("kvs", [])
        found = {base64.b64decode(pair["key"]).decode(): base64.b64decode(pair["value"]).decode() for pair in pairs}
        return [found.get(key) for key in keys]


class History:
    """The changes of the standings of Star's servers, with their times."""

    def __init__(self, star: Star, asked: Sequence[int], report: Callable[[str], None]) -> None:
        self.star = star
        self.asked = asked
        self.report = report
        self.changes: list[list[tuple[float, Standing]]] = [[] for _ in SERVERS]
        self.polls = 0

    def poll(self) -> None:
        """Asks the first server that responds."""
        for asked in self.asked:
            with contextlib.suppress(OSError):
                for number, standing in self.star.standings(asked).items():
                    changes = self.changes[number]
                    if not changes or changes[-1][1] != standing:
                        if changes:
                            self.report(f"{NAMES[number]} is {standing}")
                        changes.append((time.monotonic(), standing))
                self.polls += 1
                return

    def times(self, number: int, condition: Callable[[Standing], object]) -> list[float]:
        """Returns the times at which a condition became true for a server."""
        changes = self.changes[number]
        return [at for (_, old), (at, new) in zip(changes, changes[1:]) if condition(new) and not condition(old)]
