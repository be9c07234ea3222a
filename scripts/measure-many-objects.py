#!/usr/bin/env python3
"""Measures S3 servers that hold more objects of 100 bytes than fit into 512 MiB. It needs root.

    cargo build --release --bin star --example copy_objects
    scripts/measure-many-objects.py load one star target/release/star --objects 30000000
    scripts/measure-many-objects.py load three three target/release/star --objects 10000000
    scripts/measure-many-objects.py load garage garage garage --seconds 1800
    scripts/measure-many-objects.py load minio minio minio --seconds 1800
    scripts/measure-many-objects.py measure one three garage minio

`load` fills a directory: Star in bulk, and the others through S3 for the given time. It continues an earlier load.
`measure` starts the servers of each directory in turn, checks a sample, and prints the CPU time of each request.
Star needs 400 bytes of disk for each object and server.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import hashlib
import hmac
import http.client
import itertools
import json
import os
import random
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

LIMIT_BYTES = 512 << 20
KEY_ID, SECRET = "GK" + "0" * 24, "1" * 64
BUCKET = "many"
TEMPLATES = 256
LOAD_THREADS = 16
READY_WITHIN = 300.0


def key_of(number: int) -> str:
    """Returns the key that `copy_objects` gives an object."""
    return f"objects/{number * 0x9E3779B97F4A7C15 % 2**64:016x}"


def value_of(number: int) -> bytes:
    return random.Random(number % TEMPLATES).randbytes(100)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


class Client:
    """An S3 client with one connection."""

    def __init__(self, port: int) -> None:
        self.host = f"127.0.0.1:{port}"
        self.connection = http.client.HTTPConnection(self.host, timeout=60)

    def send(self, method: str, key: str, body: bytes = b"", query: str = "") -> tuple[int, bytes]:
        path, date = f"/{BUCKET}/{key}".rstrip("/"), time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        headers = {"host": self.host, "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": date}
        names, scope = ";".join(headers), f"{date[:8]}/us-east-1/s3/aws4_request"
        lines = [method, path, query, *(f"{name}:{value}" for name, value in headers.items()), "", names]
        digest = hashlib.sha256("\n".join([*lines, "UNSIGNED-PAYLOAD"]).encode()).hexdigest()
        signature = f"AWS4{SECRET}".encode()
        for text in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{digest}"):
            signature = hmac.digest(signature, text.encode(), "sha256")
        credential = f"Credential={KEY_ID}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
        headers["authorization"] = f"AWS4-HMAC-SHA256 {credential}"
        self.connection.request(method, f"{path}?{query}".rstrip("?"), body, headers)
        response = self.connection.getresponse()
        return response.status, response.read()

    def expect(self, status: int, method: str, key: str, body: bytes = b"", query: str = "") -> bytes:
        found, text = self.send(method, key, body, query)
        if found != status:
            raise OSError(f"{method} {key}: {found} {text[:300]!r}")
        return text

    def check_get(self, number: int) -> None:
        if self.expect(200, "GET", key_of(number)) != value_of(number):
            raise SystemExit(f"object {number} has a wrong value")

    def check_page(self, number: int) -> None:
        query = f"list-type=2&prefix=objects%2F&start-after={quote(min(key_of(number), 'objects/c'), safe='')}"
        keys = re.findall(rb"<Key>(.*?)</Key>", self.expect(200, "GET", "", query=query))
        if len(keys) != 1000 or keys != sorted(set(keys)):
            raise SystemExit(f"the page after object {number} is wrong")


@contextlib.contextmanager
def limited(command: list[str], directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a program in a cgroup of its own, whose limit includes its page cache and its shared memory."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    parent = f"memory{paths['memory']}" if "memory" in paths else paths[""].lstrip("/")
    group = Path(tempfile.mkdtemp(dir=f"/sys/fs/cgroup/{parent}"))
    (group / ("memory.limit_in_bytes" if "memory" in paths else "memory.max")).write_text(str(LIMIT_BYTES))
    variables = {"HOME": str(directory), "MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "RUST_LOG": "warn"}
    variables |= dict.fromkeys(("MINIO_ROOT_USER", "STAR_S3_ACCESS_KEY"), KEY_ID)
    variables |= dict.fromkeys(("MINIO_ROOT_PASSWORD", "STAR_S3_SECRET_KEY"), SECRET)
    shell = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
    process = subprocess.Popen([*shell, *command], cwd=directory, env=os.environ | variables, stdout=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.terminate()
        process.wait()
        group.rmdir()


def wait_until_done(attempt: Callable[[], object]) -> None:
    deadline = time.monotonic() + READY_WITHIN
    while True:
        try:
            attempt()
            return
        except (OSError, subprocess.CalledProcessError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.01)


@dataclasses.dataclass
class State:
    """What a directory holds."""

    kind: str
    program: str
    ports: list[int]
    objects: int = 0

    @staticmethod
    def read(directory: Path) -> State:
        return State(**json.loads((directory / "state.json").read_text()))

    def write(self, directory: Path) -> None:
        (directory / "state.json").write_text(json.dumps(dataclasses.asdict(self)))


class System:
    """The programs under test, with their files in a directory."""

    def __init__(self, directory: Path, state: State) -> None:
        kind, program = state.kind, state.program
        self.kind, self.program, self.directory, self.port = kind, program, directory, state.ports[0]
        self.addresses = [f"127.0.0.1:{port}" for port in state.ports[1:]]
        self.pids: list[int] = []
        listen = f"127.0.0.1:{self.port}"
        if kind == "star":
            self.commands = [[program, "s3", "--single", "--data", "data", "--listen", listen]]
        elif kind == "three":
            servers = ", ".join(f'{{ name = "s{n}", addr = "{addr}" }}' for n, addr in enumerate(self.addresses))
            (directory / "config.toml").write_text(f'[cluster]\nname = "many-{self.port}"\nservers = [{servers}]\n')
            self.commands = [[program, "serve", "--name", f"s{n}"] for n in range(3)]
            self.commands.append([program, "s3", "--listen", listen])
        elif kind == "minio":
            self.commands = [[program, "server", "--quiet", "--address", listen, "data"]]
        else:
            (directory / "garage.toml").write_text(
                'metadata_dir = "meta"\ndata_dir = "data"\ndb_engine = "lmdb"\nreplication_factor = 1\n'
                f'metadata_fsync = true\ndata_fsync = true\nrpc_bind_addr = "{self.addresses[0]}"\n'
                f'rpc_public_addr = "{self.addresses[0]}"\nrpc_secret = "{SECRET}"\n'
                f'[s3_api]\ns3_region = "us-east-1"\napi_bind_addr = "{listen}"\n'
            )
            self.commands = [[program, "-c", "garage.toml", "server"]]

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            self.pids = [stack.enter_context(limited(command, self.directory)).pid for command in self.commands]
            yield

    def garage(self, *words: str) -> str:
        command = [self.program, "-c", "garage.toml", *words]
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True, check=True).stdout

    def create_bucket(self) -> None:
        if self.kind == "garage":
            wait_until_done(lambda: self.garage("status"))
            self.garage("layout", "assign", "-z", "one", "-c", "100G", self.garage("node", "id", "-q")[:16])
            self.garage("layout", "apply", "--version", "1")
            self.garage("key", "import", "--yes", KEY_ID, SECRET)
            self.garage("key", "allow", "--create-bucket", KEY_ID)
        wait_until_done(lambda: Client(self.port).expect(200, "PUT", ""))
        client = Client(self.port)
        for number in range(TEMPLATES):
            client.expect(200, "PUT", f"template-{number}", value_of(number))

    def load_in_bulk(self, first: int, end: int) -> None:
        address, variables = self.addresses[0], {}
        if self.kind == "star":
            key_file = self.directory / "data" / "client.key"
            address, variables = json.loads(key_file.read_text())["addresses"][0], {"STAR_KEY_FILE": str(key_file)}
        loader = Path(self.program).with_name("examples") / "copy_objects"
        subprocess.run([loader, address, f"{BUCKET}/", str(first), str(end)], env=os.environ | variables, check=True)

    def load_for(self, first: int, seconds: float) -> int:
        numbers, deadline = itertools.count(first), time.monotonic() + seconds

        def write(_: int) -> None:
            client = Client(self.port)
            while time.monotonic() < deadline:
                number = next(numbers)
                client.expect(200, "PUT", key_of(number), value_of(number))

        with ThreadPoolExecutor(LOAD_THREADS) as pool:
            list(pool.map(write, range(LOAD_THREADS)))
        return next(numbers)

    def cpu_seconds(self) -> float:
        fields = (Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in self.pids)
        return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")

    def memory(self) -> str:
        texts = [Path(f"/proc/{pid}/status").read_text() for pid in self.pids]
        kib = [max(int(text.split(name)[1].split()[0]) for text in texts) for name in ("RssAnon:", "RssShmem:")]
        return f"heap {kib[0] / 1024:.1f} MiB, shared memory {kib[1] / 1024:.1f} MiB"

    def wait_until_idle(self) -> None:
        """Waits for background work such as compaction, for at most two minutes."""
        for _ in range(60):
            before = self.cpu_seconds()
            time.sleep(2)
            if self.cpu_seconds() - before < 0.3:
                return


def load(directory: Path, state: State, objects: int, seconds: float) -> None:
    system = System(directory, state)
    with system.running():
        if state.objects == 0:
            system.create_bucket()
        wait_until_done(lambda: Client(system.port).expect(200, "GET", "template-0"))
        began, before = time.monotonic(), system.cpu_seconds()
        if state.kind in ("star", "three"):
            system.load_in_bulk(state.objects, objects)
            state.objects = max(state.objects, objects)
        else:
            state.objects = system.load_for(state.objects, seconds)
        state.write(directory)
        cost = f"{time.monotonic() - began:.0f} s, CPU time {system.cpu_seconds() - before:.0f} s"
        system.wait_until_idle()
        memory = system.memory()
    disk = sum(path.stat().st_blocks * 512 for path in directory.rglob("*"))
    print(f"{state.objects:,} objects: load {cost}, {memory}, disk {disk >> 20:,} MiB")


def measure(directory: Path) -> None:
    state = State.read(directory)
    system, objects, suffix = System(directory, state), state.objects, f"{time.time():.0f}"
    print(f"{state.kind}, {objects:,} objects")
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3")
    began = time.monotonic()
    with system.running():
        wait_until_done(lambda: Client(system.port).check_get(0))
        print(f"  start until the first GET: {time.monotonic() - began:.2f} s")
        system.wait_until_idle()
        client = Client(system.port)
        requests: list[tuple[str, int, Callable[[int], object]]] = [
            ("cold GET", 3000, client.check_get),
            ("HEAD of a missing key", 3000, lambda number: client.expect(404, "HEAD", f"{key_of(number)}-missing")),
            ("PUT of a new key", 3000, lambda n: client.expect(200, "PUT", f"{key_of(n)}-{suffix}", value_of(n))),
            ("page of 1,000 keys", 50, client.check_page),
        ]
        for name, count, request in requests:
            before, began = system.cpu_seconds(), time.monotonic()
            for number in random.sample(range(objects), count):
                request(number)
            cpu, wall = system.cpu_seconds() - before, time.monotonic() - began
            print(f"  {name}: {cpu / count * 1e6:,.0f} µs of CPU time, {wall / count * 1e6:,.0f} µs in all")
        print(f"  afterwards: {system.memory()}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    loader = commands.add_parser("load")
    loader.add_argument("directory", type=Path)
    loader.add_argument("kind", choices=["star", "three", "garage", "minio"])
    loader.add_argument("program")
    loader.add_argument("--objects", type=int, default=3_000_000, help="how many objects Star holds afterwards")
    loader.add_argument("--seconds", type=float, default=1800, help="how long the others are loaded")
    commands.add_parser("measure").add_argument("directories", type=Path, nargs="+")
    args = parser.parse_args()
    if args.command == "measure":
        for directory in args.directories:
            measure(directory.resolve())
        return
    directory = args.directory.resolve()
    directory.mkdir(exist_ok=True)
    state = State(args.kind, args.program, [free_port() for _ in range(4)])
    if (directory / "state.json").exists():
        state = State.read(directory)
    state.program = os.path.abspath(shutil.which(args.program) or args.program)
    load(directory, state, args.objects, args.seconds)


if __name__ == "__main__":
    main()
