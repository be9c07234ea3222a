"""Runs Star and other S3 servers for the measuring scripts, and sends them requests."""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import http.client
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

KEY_ID, SECRET = "GK" + "0" * 24, "1" * 64
BUCKET = "many"
READY_WITHIN = 300.0


def free_ports() -> list[int]:
    """Returns enough ports for any system."""
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(8)]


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


@contextlib.contextmanager
def memory_limit(limit_bytes: int) -> Iterator[list[str]]:
    """Yields a command prefix for a new cgroup, whose limit includes the page cache and shared memory."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    parent = f"memory{paths['memory']}" if "memory" in paths else paths[""].lstrip("/")
    group = Path(tempfile.mkdtemp(dir=f"/sys/fs/cgroup/{parent}"))
    try:
        (group / ("memory.limit_in_bytes" if "memory" in paths else "memory.max")).write_text(str(limit_bytes))
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
    finally:
        group.rmdir()


@contextlib.contextmanager
def server(command: list[str], directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    variables = {"HOME": str(directory), "MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "RUST_LOG": "warn"}
    variables |= dict.fromkeys(("MINIO_ROOT_USER", "STAR_S3_ACCESS_KEY", "AWS_ACCESS_KEY_ID"), KEY_ID)
    variables |= dict.fromkeys(("MINIO_ROOT_PASSWORD", "STAR_S3_SECRET_KEY", "AWS_SECRET_ACCESS_KEY"), SECRET)
    process = subprocess.Popen(command, cwd=directory, env=os.environ | variables, stdout=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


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


class System:
    """The programs under test, with their files in a directory."""

    def __init__(self, directory: Path, kind: str, program: str, ports: list[int]) -> None:
        self.kind, self.program, self.directory, self.port = kind, program, directory, ports[0]
        self.addresses = [f"127.0.0.1:{port}" for port in ports[1:4]]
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
        elif kind == "seaweedfs":
            names = [f"{part}.{name}" for part in ("s3", "master", "volume", "filer") for name in ("port", "port.grpc")]
            flags = [f"-{name}={port}" for name, port in zip(names, ports)]
            flags += ["-ip=127.0.0.1", "-dir=.", "-s3", "-s3.port.iceberg=0", "-master.telemetry=false"]
            self.commands = [[program, "-logdir=.", "server", *flags]]
        else:
            (directory / "garage.toml").write_text(
                'metadata_dir = "meta"\ndata_dir = "data"\ndb_engine = "lmdb"\nreplication_factor = 1\n'
                f'metadata_fsync = true\ndata_fsync = true\nrpc_bind_addr = "{self.addresses[0]}"\n'
                f'rpc_public_addr = "{self.addresses[0]}"\nrpc_secret = "{SECRET}"\n'
                f'[s3_api]\ns3_region = "us-east-1"\napi_bind_addr = "{listen}"\n'
            )
            self.commands = [[program, "-c", "garage.toml", "server"]]

    @contextlib.contextmanager
    def running(self, limit_bytes: int | None = None) -> Iterator[None]:
        """Runs the programs, each with its own memory limit."""
        with contextlib.ExitStack() as stack:
            self.pids = []
            for command in self.commands:
                prefix = stack.enter_context(memory_limit(limit_bytes)) if limit_bytes else []
                self.pids.append(stack.enter_context(server([*prefix, *command], self.directory)).pid)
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

    def cpu_seconds(self) -> float:
        """Returns the programs' CPU time so far, with that of threads that have ended."""
        # This is the clock that `clock_getcpuclockid` returns.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids)

    def memory_mib(self, field: str) -> float:
        """Returns a field of `/proc/PID/status`, for the program in which it is largest."""
        texts = (Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        return max(int(text.split(f"{field}:")[1].split()[0]) for text in texts) / 1024

    def wait_until_idle(self) -> None:
        """Waits for background work such as compaction, for at most two minutes."""
        for _ in range(60):
            before = self.cpu_seconds()
            time.sleep(2)
            if self.cpu_seconds() - before < 0.3:
                return
