"""Runs the servers of a released program, and saves the files that they leave."""

from __future__ import annotations

import json
import signal
import socket
import ssl
import struct
import subprocess
import time
from pathlib import Path
from typing import Any, Callable, Dict, Tuple

Json = Dict[str, Any]
Release = Tuple[int, ...]

# The data records these, and the tests replace them. No other test and no default uses them.
ROOT = Path("/srv/star-test-data")
HOST = "127.83.84.1"
FIRST_PORT = 11_700
GATEWAY_PORT = 11_790

SAVED = ROOT.parent / "saved"
LOGS = ROOT.parent / "logs"
TIMEOUT_SECONDS = 600


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timeout while waiting until {what}"
        time.sleep(0.2)


def command(words: str, output: list[Json] | None = None, code: int = 0) -> Json:
    """Returns a step that runs `star WORDS --json`. Each item of `output` must be a part of one line."""
    return {"command": words.split(), "code": code, "output": output or []}


class Connection:
    """A connection with the JSON protocol, inside TLS if there is a client key."""

    def __init__(self, host: str, port: int, key: Json | None) -> None:
        self.socket = socket.create_connection((host, port), TIMEOUT_SECONDS)
        if key:
            context = ssl.create_default_context(cadata=key["ca"])
            self.socket = context.wrap_socket(self.socket, server_hostname=key["server_name"])
        self.responses = self.socket.makefile("rb")
        if key:
            self.ask({"type": "AUTH", "id": key["id"], "secret": key["secret"]})

    def ask(self, request: Json) -> Json:
        text = json.dumps(request).encode()
        self.socket.sendall(struct.pack(">Q", len(text)) + text)
        head = self.responses.read(8)
        if len(head) < 8:
            raise ConnectionError("the server closed the connection")
        response: Json = json.loads(self.responses.read(*struct.unpack(">Q", head)))
        return response


class Site:
    """The processes and files below ROOT, and the steps with which a test checks them."""

    def __init__(self, program: Path, release: Release) -> None:
        self.program = program
        self.release = release
        self.ports: dict[str, int] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.connections: dict[int, Connection] = {}
        self.admin: Json | None = None
        self.gateway: str | None = None
        # The servers that each have all objects.
        self.complete: list[str] = []
        self.buckets: list[str] = []
        # The steps that hold always, those that hold until `changes`, and those that hold afterwards.
        self.checks: list[Json] = []
        self.checks_before: list[Json] = []
        self.changes: list[Json] = []
        self.checks_after: list[Json] = []
        for directory in [SAVED, LOGS]:
            directory.mkdir()

    def configure(self, names: str, settings: Json, server_fields: dict[str, str] | None = None) -> None:
        self.ports = {name: FIRST_PORT + number for number, name in enumerate(names)}
        self.complete = list(names)
        entries = []
        for name, port in self.ports.items():
            further = f", {server_fields[name]}" if server_fields and name in server_fields else ""
            entries.append(f'{{ name = "{name}", addr = "{HOST}:{port}"{further} }}')
        sections = {"cluster": [f"servers = [{', '.join(entries)}]"]}
        defaults = {
            "cluster.name": "test",
            "cluster.stars": 4,
            "limits.value_bytes_max": "256 KiB",
            "store.directory": str(ROOT / "memory/stores"),
            "store.capacity_bytes": "4 MiB",
            "control.lease_ttl_ms": 1000,
            "service.directory": str(ROOT / "services"),
        }
        for name, value in {**defaults, **settings}.items():
            section, key = name.split(".")
            sections.setdefault(section, []).append(f"{key} = {json.dumps(value)}")
        lines = [line for section, body in sections.items() for line in [f"[{section}]", *body]]
        (ROOT / "config.toml").write_text("\n".join(lines) + "\n")

    def spawn(self, name: str, *words: str) -> None:
        # Short log files cause snapshots after few writes. 0.1.1 ignores the variable.
        variables = {"TEST_STAR_SEGMENT_BYTES": str(256 << 10), "HOME": str(LOGS)}
        with (LOGS / name).open("ab") as log, (LOGS / f"{name}.out").open("wb") as output:
            self.processes[name] = subprocess.Popen(
                [self.program, *words], cwd=ROOT, env=variables, stdin=subprocess.DEVNULL, stdout=output, stderr=log
            )

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        self.assert_running()
        config = "data/config.toml" if self.gateway == "single" else "config.toml"
        return subprocess.run([self.program, "--config", config, *words], cwd=ROOT, capture_output=True, text=True)

    def run(self, *words: str) -> str:
        """Runs a command until it succeeds, because a starting cluster refuses some. Returns its output."""
        for _ in range(20):
            result = self.attempt(*words)
            if result.returncode == 0:
                return result.stdout
            time.sleep(1)
        raise AssertionError(result)

    def assert_running(self) -> None:
        assert all(process.poll() is None for process in self.processes.values()), "a process has exited"

    def spawn_servers(self) -> None:
        for name in self.ports:
            self.spawn(name, "serve", "--name", name)

    def start(self) -> None:
        self.spawn_servers()
        wait_until("all stars have settled", self.is_settled)
        if self.gateway:
            self.start_gateway()

    def close(self) -> None:
        """Starts a new cluster that requires keys."""
        self.run("keys", "init")
        self.spawn_servers()
        self.run("keys", "add", "admin", "--admin")
        self.admin = self.key("admin")
        wait_until("all stars have settled", self.is_settled)

    def key(self, name: str) -> Json:
        key: Json = json.loads((ROOT / f"{name}.key").read_text())
        return key

    def start_gateway(self, *words: str) -> None:
        self.gateway = self.gateway or "cluster"
        self.spawn("s3", "s3", "--listen", f"{HOST}:{GATEWAY_PORT}", "--json", *words)

        def is_ready() -> bool:
            self.assert_running()
            return (LOGS / "s3.out").read_text().endswith("\n")

        wait_until("the gateway is ready", is_ready)

    def start_single(self) -> None:
        self.gateway = "single"
        settings = [f"--set=store.directory={ROOT}/memory/stores", "--set=store.capacity_bytes=128 MiB"]
        self.start_gateway("--single", "--data", "data", *settings)
        if not self.admin:
            self.run("keys", "add", "admin", "--admin")
            self.admin = self.key("admin")

    def ask_server(self, port: int, request: Json) -> Json:
        """Sends a request once. A connection error becomes an error that may be retried."""
        self.assert_running()
        try:
            if port not in self.connections:
                self.connections[port] = Connection(HOST, port, self.admin)
            return self.connections[port].ask(request)
        except OSError as error:
            self.connections.pop(port, None)
            return {"status": "ERROR", "retry": True, "message": str(error)}

    def document(self) -> Json:
        return self.ask_server(FIRST_PORT, {"type": "STATUS"}).get("server", {}).get("cluster") or {}

    def views(self) -> list[Json]:
        return list(self.document().get("stars", []))

    def is_settled(self) -> bool:
        def is_view_settled(view: Json) -> bool:
            is_changing = any(view.get(field) for field in ["joining", "leaving", "learners"])
            return len(view["members"]) >= max(len(self.complete), 1) and not is_changing

        views = self.views()
        return bool(views) and all(map(is_view_settled, views))

    def ask(self, **request: object) -> Json:
        """Sends a request to one server after another until it is acknowledged."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        ports = [FIRST_PORT]
        while True:
            for port in ports:
                response = self.ask_server(port, request)
                if response["status"] == "OK":
                    return response
                assert response.get("retry") and time.monotonic() < deadline, f"{str(request)[:200]}: {response}"
            time.sleep(0.01)
            ports = [int(server["addr"].split(":")[1]) for server in self.document().get("servers", [])]

    def journal_has(self, pattern: str) -> bool:
        return any((ROOT / "services/journal/test/a").glob(pattern))

    def has_raft_snapshot(self) -> bool:
        return all(b"snapshot" in path.read_bytes() for path in ROOT.glob("services/control/test/*/control.redb"))

    def end(self, state: str) -> None:
        """Ends the gateway, and then all servers at once."""
        self.assert_running()
        for names in [{"s3"} & set(self.processes), set(self.ports)]:
            for name in names:
                self.processes[name].send_signal(signal.SIGKILL if state == "killed" else signal.SIGTERM)
            for name in names:
                assert self.processes.pop(name).wait() == (-signal.SIGKILL if state == "killed" else 0)
        self.connections.clear()

    def save(self, state: str, expected: Json, names: list[str] | None = None) -> None:
        """Copies the files, or those with these names, and adds what a test must find in them."""
        (SAVED / state).mkdir()
        paths = [ROOT / name for name in names] if names else list(ROOT.iterdir())
        subprocess.run(["cp", "-a", *paths, SAVED / state], check=True)
        expected = {
            "servers": {name: f"{HOST}:{port}" for name, port in self.ports.items()},
            "complete": self.complete,
            "gateway": self.gateway,
            "buckets": self.buckets,
            "checks_before": self.checks + self.checks_before,
            "changes": self.changes,
            "checks_after": self.checks + self.checks_after,
            **expected,
        }
        (SAVED / state / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")

    def pack(self, archive: Path) -> None:
        archive.parent.mkdir(exist_ok=True)
        flags = ["--sparse", "--sort=name", "--numeric-owner", "--use-compress-program=xz -9"]
        states = sorted(path.name for path in SAVED.iterdir())
        subprocess.run(["tar", "--create", *flags, "--file", archive, *states], cwd=SAVED, check=True)

    def print_logs(self) -> None:
        for path in sorted(LOGS.iterdir()):
            if path.is_file():
                print(f"the end of {path.name}:", *path.read_text().splitlines()[-10:], sep="\n    ")
