"""A cluster whose servers find each other by name. Each process has its own /etc/hosts as its DNS cache."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

from gateway import ADMIN, FLAGS, STAR, Gateway, running
from ports import free_ports
from times import LONG_LEASE_MS, TIMEOUT, WAIT_SECONDS, assert_timed, wait_until

#: The name under which commands and gateways resolve names.
CLIENT = "client"
NAMES = "abcde"


class NamedCluster(ExitStack):
    """All servers have one port, at different loopback addresses."""

    def __init__(self, directory: Path, lease_ms: int = LONG_LEASE_MS, names: str = "abc") -> None:
        if lease_ms != LONG_LEASE_MS:
            assert_timed()
        super().__init__()
        self.directory, self.port = directory, free_ports(1)
        self.shm = self.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        self.ips = {name: f"127.0.0.{11 + index}" for index, name in enumerate(NAMES)}
        self.dns = {reader: dict(self.ips) for reader in (*NAMES, CLIENT)}
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        self.publish()
        servers = ", ".join(f'{{ name = "{name}", addr = "{self.addr(name)}" }}' for name in names)
        lines = [f"cluster.servers = [{servers}]", f"control.lease_ttl_ms = {lease_ms}", 'admin.listen = "off"']
        (directory / "config.toml").write_text("\n".join([*lines, f'store.directory = "{self.shm}"']))

    def addr(self, name: str) -> str:
        return f"{name}.star.test:{self.port}"

    def publish(self) -> None:
        """Writes `dns` to the files. A server always resolves its own name correctly, as a pod does."""
        for reader, known in self.dns.items():
            lines = [f"{self.ips[name] if name == reader else ip:15} {name}.star.test\n" for name, ip in known.items()]
            # In place and at the same length, because the file is mounted, and may be read at any moment.
            file = os.open(self.directory / f"hosts.{reader}", os.O_WRONLY | os.O_CREAT)
            os.write(file, "".join(lines).encode())
            os.close(file)

    def update_dns(self) -> None:
        self.dns = {reader: dict(self.ips) for reader in self.dns}
        self.publish()

    def command(self, reader: str, *words: str) -> list[str]:
        mount = ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"']
        return [*mount, str(self.directory / f"hosts.{reader}"), STAR, "--config", "config.toml", *words]

    def start(self, name: str, *words: str) -> None:
        """Runs `star serve`, or another command that runs a server."""
        command = self.command(name, *(words or ("serve", "--name", name)), f"--set=cluster.listen={self.ips[name]}")
        with (self.directory / f"{name}.log").open("a") as log:
            server = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)
        self.callback(server.wait)
        self.callback(server.kill)
        self.servers[name] = server

    def stop(self, name: str, kill: bool = False) -> None:
        server = self.servers.pop(name)
        server.kill() if kill else server.terminate()
        server.wait(TIMEOUT)

    def star(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = self.command(CLIENT, *words)
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=TIMEOUT)

    def succeed(self, *words: str) -> None:
        """Repeats a command until it succeeds."""
        wait_until(lambda: self.star(*words).returncode == 0, explain=lambda: self.star(*words).stderr)

    def status(self) -> dict[str, Any]:
        return dict(json.loads(self.star("status", "--json").stdout or "{}"))

    def wait_until_well(self, seconds: float = WAIT_SECONDS) -> None:
        def is_well() -> bool:
            assert all(server.poll() is None for server in self.servers.values()), "a server has ended"
            return self.star("status").stdout.startswith(f"All is well: {len(self.servers)} servers")

        wait_until(is_well, seconds, lambda: self.star("status").stdout)

    def boot(self, names: str = "abc") -> None:
        for name in names:
            self.start(name)
        self.wait_until_well()

    def gateway(self, *flags: str, **variables: str) -> Gateway:
        """Starts a gateway. Without `variables` its key is `ADMIN`."""
        variables = variables or {"STAR_S3_ACCESS_KEY": ADMIN.id, "STAR_S3_SECRET_KEY": ADMIN.secret}
        command = self.command(CLIENT, "s3", *FLAGS, "--bucket", "data", *flags)
        return self.enter_context(running(command, self.directory, {**os.environ, **variables}))

    def add_distance(self, round_trips_ms: dict[str, int]) -> None:
        """Routes the connections between each pair of servers, such as "ab", through a delaying proxy."""
        loop = asyncio.new_event_loop()

        async def cancel_connections() -> None:
            while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)

        self.callback(loop.close)
        self.callback(lambda: loop.run_until_complete(cancel_connections()))
        for pair, round_trip_ms in round_trips_ms.items():
            for reader, name in zip(pair, reversed(pair)):
                ip = self.dns[reader][name] = f"127.0.{1 + NAMES.index(reader)}.{11 + NAMES.index(name)}"
                proxy = DelayingProxy((self.ips[name], self.port), round_trip_ms / 2000)
                self.callback(loop.run_until_complete(asyncio.start_server(proxy.serve, ip, self.port)).close)
        self.publish()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(loop.call_soon_threadsafe, loop.stop)


class DelayingProxy:
    def __init__(self, target: tuple[str, int], delay_s: float) -> None:
        self.target, self.delay_s = target, delay_s

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            # TCP's handshake.
            await asyncio.sleep(2 * self.delay_s)
            target_reader, target_writer = await asyncio.open_connection(*self.target)
            with closing(target_writer):
                await asyncio.gather(self.forward(reader, target_writer), self.forward(target_reader, writer))

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while True:
                due, data = await queue.get()
                await asyncio.sleep(due - time.monotonic())
                if not data or writer.is_closing():
                    return writer.close()
                writer.write(data)

        delivery = asyncio.ensure_future(deliver())
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                queue.put_nowait((time.monotonic() + self.delay_s, data))
        queue.put_nowait((time.monotonic() + self.delay_s, b""))
        await delivery
