"""Tests that the gateway and the servers stay within a memory limit, and that a store returns its memory."""

from __future__ import annotations

import json
import os
import resource
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection
from multiprocessing import get_context
from pathlib import Path
from threading import Barrier, Event
from urllib.parse import quote, urlsplit

import pytest
import starstore
from buckets import Bucket
from checks import KIB, MIB
from gateway import ADMIN, FLAGS, STAR, Gateway, run, running
from memory_limit import allocated_bytes, heap_bytes, memory_limit
from ports import free_ports
from signer import Signer
from slow_clients import SlowDownload, SlowTransfer, SlowUpload
from times import LONG_LEASE_MS, TIMEOUT, wait_until

pytestmark = pytest.mark.extended


def soak(*values: object, name: str) -> object:
    return pytest.param(*values, id=name, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])


@pytest.fixture
def shm() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


def single_command(shm: Path, *settings: str) -> list[str]:
    settings = (f"store.directory={shm}", f"control.lease_ttl_ms={LONG_LEASE_MS}", *settings)
    return [STAR, "s3", "--single", "--data", "data", *FLAGS, *(f"--set={setting}" for setting in settings)]


@contextmanager
def repeating(step: Callable[[], None], pause: float) -> Iterator[None]:
    """Repeats a step on another thread for the duration of a `with` block, and raises its error."""
    stop = Event()

    def repeat() -> None:
        while not stop.wait(pause):
            step()

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
            done.result()


def begin_transfers(bucket: Bucket, films: list[bytes], downloads: int, uploads: int) -> list[SlowTransfer]:
    def url(operation: str, key: str) -> str:
        return str(bucket.s3.generate_presigned_url(operation, {"Bucket": bucket.name, "Key": key}))

    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    wanted = [number % len(films) for number in range(downloads)]
    return [
        *(SlowDownload("GET", url("get_object", f"film{number}"), films[number]) for number in wanted),
        *(SlowUpload("PUT", url("put_object", f"upload{number}"), films[0]) for number in range(uploads)),
    ]


def time_short_requests(gateway: Gateway, bucket_name: str, seconds: int) -> list[float]:
    """Writes and reads 200 KB again and again, and returns the latencies."""
    bucket, latencies = Bucket(gateway.client(), bucket_name), []
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        photo, began = os.urandom(200_000), time.monotonic()
        bucket.put("photo", photo)
        written = time.monotonic()
        assert bucket.read("photo") == photo
        latencies += [written - began, time.monotonic() - written]
        time.sleep(0.05)
    return latencies


@pytest.mark.parametrize(
    ("limit_mib", "film_count", "film_mib", "downloads", "uploads", "seconds"),
    [
        pytest.param(256, 24, 9, 400, 100, 3, id="small"),
        soak(512, 1, 64, 2000, 500, 40, name="one-object"),
        soak(512, 100, 16, 2000, 500, 40, name="beyond-the-store"),
    ],
)
def test_slow_clients_fit_the_limit_and_shut_out_nobody(
    tmp_path: Path,
    shm: Path,
    limit_mib: int,
    film_count: int,
    film_mib: int,
    downloads: int,
    uploads: int,
    seconds: int,
) -> None:
    films = [os.urandom(film_mib * MIB) for _ in range(film_count)]
    with ExitStack() as stack:
        other_process = stack.enter_context(ProcessPoolExecutor(1, get_context("spawn")))
        limit = stack.enter_context(memory_limit(limit_mib * MIB))
        gateway = stack.enter_context(running(limit.command(*single_command(shm)), tmp_path, ADMIN.environment()))
        bucket = Bucket.create(gateway.client(signature_version="s3v4"))
        for number, film in enumerate(films):
            bucket.put(f"film{number}", film)
        transfers = begin_transfers(bucket, films, downloads, uploads)
        for transfer in transfers:
            stack.callback(transfer.socket.close)
        taken = []

        def advance() -> None:
            for transfer in transfers:
                transfer.advance(10 * KIB)
            taken.append(heap_bytes(gateway.pid) + allocated_bytes(shm))

        with repeating(advance, 0.5):
            latencies = other_process.submit(time_short_requests, gateway, bucket.name, seconds).result()
            wait_until(lambda: all(transfer.offset for transfer in transfers))
        assert max(taken) < limit.bytes
        percentile_99 = sorted(latencies)[len(latencies) * 99 // 100]
        print(f"heap and store: {max(taken) // MIB} MiB; 99th percentile: {percentile_99 * 1e3:.0f} ms")

        bucket.delete("film0")
        for transfer in transfers[: downloads : downloads // 3] + transfers[-3:]:
            transfer.finish()
        assert bucket.read(f"upload{uploads - 1}") == films[0]
        memory = json.loads(gateway.star("status", "--json"))["memory"]["a"]
        assert memory["budget_bytes"] == limit.bytes and memory["shares"]["store"]["used_bytes"] > film_mib * MIB


@pytest.mark.soak
def test_bursts_of_listings_and_of_transfers_over_https_fit_the_limit(tmp_path: Path, shm: Path) -> None:
    certificate, key, clients = tmp_path / "tls.crt", tmp_path / "tls.key", 200
    subject = ["-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate]
    openssl = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    subprocess.run([*openssl, *map(str, subject)], check=True, capture_output=True)
    command = [*single_command(shm), "--tls-cert", str(certificate), "--tls-key", str(key), "--idle-timeout", "5m"]
    with memory_limit(256 * MIB) as limit, running(limit.command(*command), tmp_path, ADMIN.environment()) as gateway:
        bucket = Bucket(gateway.client(verify=str(certificate), signature_version="s3v4"), "star")
        store, body = gateway.native(), os.urandom(600 * KIB)
        store.set_many({f"star/listed/{number:0200}": b"" for number in range(1000)})
        context, together = ssl.create_default_context(cafile=certificate), Barrier(clients, timeout=TIMEOUT)

        def request(method: str, operation: str, sent: bytes | None, **parameters: str) -> bytes:
            url = urlsplit(bucket.s3.generate_presigned_url(operation, {"Bucket": "star", **parameters}))
            with closing(HTTPSConnection(url.netloc, context=context, timeout=TIMEOUT)) as connection:
                connection.connect()
                together.wait()
                connection.request(method, f"{url.path}?{url.query}", sent)
                response = connection.getresponse()
                assert response.status == 200 or b"SlowDown" in response.read()
                return response.read()

        def run_client(number: int) -> tuple[bool, int]:
            request("PUT", "put_object", body, Key=str(number))
            is_intact = request("GET", "get_object", None, Key=str(number)) == body
            return is_intact, request("GET", "list_objects_v2", None, Prefix="listed/").count(b"<Key>")

        heaps = []
        with repeating(lambda: heaps.append(heap_bytes(gateway.pid)), 0.02), ThreadPoolExecutor(clients) as pool:
            results = set(pool.map(run_client, range(clients)))
        # On a loaded machine, a listing may wait for too long.
        assert results - {(True, 0)} == {(True, 1000)} and max(heaps) < 160 * MIB


@pytest.mark.long
def test_a_burst_of_deletes_with_many_keys_fits_the_limit(tmp_path: Path, shm: Path) -> None:
    clients = 150
    keys = "".join(f"<Object><Key>{number:0900}</Key></Object>" for number in range(500))
    command = single_command(shm)
    with memory_limit(256 * MIB) as limit, running(limit.command(*command), tmp_path, ADMIN.environment()) as gateway:
        request = Signer(gateway).request("POST", "/star?delete", f"<Delete>{keys}</Delete>".encode())
        together, heaps = Barrier(clients, timeout=TIMEOUT), []

        def delete(_: int) -> int:
            with closing(HTTPConnection(gateway.host, timeout=TIMEOUT)) as connection:
                together.wait()
                with suppress(ConnectionError):
                    connection.request("POST", request.target, request.body, request.headers)
                    return connection.getresponse().read().count(b"<Deleted>")
                return 0

        with repeating(lambda: heaps.append(heap_bytes(gateway.pid)), 0.02), ThreadPoolExecutor(clients) as pool:
            deleted = set(pool.map(delete, range(clients)))
        # On a loaded machine, a request may wait for too long.
        assert deleted - {0} == {500} and max(heaps) < 100 * MIB


@pytest.mark.long
def test_a_burst_of_completions_of_an_upload_with_many_parts_fits_the_limit(tmp_path: Path, shm: Path) -> None:
    clients, command = 200, single_command(shm)
    with memory_limit(256 * MIB) as limit, running(limit.command(*command), tmp_path, ADMIN.environment()) as gateway:
        s3, signer = gateway.client(), Signer(gateway)
        upload = s3.create_multipart_upload(Bucket="star", Key="k")["UploadId"]

        def send(method: str, query: str, body: bytes) -> int:
            request = signer.request(method, f"/star/k?{query}uploadId={quote(upload, safe='')}", body)
            with closing(HTTPConnection(gateway.host, timeout=TIMEOUT)) as connection:
                connection.request(method, request.target, request.body, request.headers)
                return connection.getresponse().status

        # Its ETag is wrong, so each request lists the parts, and leaves the upload open.
        named = (
            b"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>0</ETag></Part></CompleteMultipartUpload>"
        )
        heaps = []
        with ThreadPoolExecutor(clients) as pool:
            assert set(pool.map(lambda number: send("PUT", f"partNumber={number}&", b"x"), range(1, 1001))) == {200}
            before = heap_bytes(gateway.pid)
            with repeating(lambda: heaps.append(heap_bytes(gateway.pid)), 0.01):
                assert 400 in set(pool.map(lambda _: send("POST", "", named), range(clients)))
        assert max(heaps) < before + 48 * MIB


def test_whole_reads_of_chunks_and_of_many_keys_fit_the_limit(tmp_path: Path, shm: Path) -> None:
    command, body = single_command(shm), os.urandom(60 * MIB)
    with memory_limit(256 * MIB) as limit, running(limit.command(*command), tmp_path, ADMIN.environment()) as gateway:
        store, heaps = starstore.connect(key_file=tmp_path / "data/client.key", transport="tcp", timeout=TIMEOUT), []
        objects = {"film": body, "clip": body[: 12 * MIB], **{f"part{number}": body[:MIB] for number in range(80)}}
        for key, value in objects.items():
            store.set(key, value, content_type="video/mp4")
        with repeating(lambda: heaps.append(heap_bytes(gateway.pid)), 0.01), ThreadPoolExecutor(6) as pool:
            assert all(pool.map(lambda key: store.get(key) == objects[key], ["film", "clip", "clip"] * 2))
            assert store.get_many(list(objects)) == list(objects.values())
        assert max(heaps) < 128 * MIB


def test_other_responses_get_less_memory_while_a_large_one_waits(tmp_path: Path, shm: Path) -> None:
    command, body = single_command(shm, "limits.memory_bytes_max=256MiB"), os.urandom(60 * MIB)
    with running(command, tmp_path, ADMIN.environment()) as gateway, ExitStack() as stack:
        store, key = gateway.native(), json.loads((tmp_path / "data/client.key").read_text())
        store.set("film", body, content_type="video/mp4")
        store.set("clip", body[: 12 * MIB], content_type="video/mp4")
        context, port = ssl.create_default_context(cadata=key["ca"]), int(key["addresses"][0].rpartition(":")[2])

        def start_of_response(name: str) -> bytes:
            plain = socket.create_connection(("127.0.0.1", port), TIMEOUT)
            link = stack.enter_context(context.wrap_socket(plain, server_hostname=key["server_name"]))
            responses = stack.enter_context(link.makefile("rb"))
            for message in [{"type": "AUTH", "id": key["id"], "secret": key["secret"]}, {"type": "GET", "key": name}]:
                text = json.dumps(message).encode()
                link.sendall(len(text).to_bytes(8, "big") + text)
                start = responses.read(min(int.from_bytes(responses.read(8), "big"), 1000))
            return start

        assert b'"OK"' in start_of_response("film")
        # This refusal comes before the memory is taken, and that for unread responses after it.
        assert b"assembling too many large responses" in start_of_response("clip")


def test_slow_downloads_of_a_value_without_chunks_are_read_in_pieces(tmp_path: Path, shm: Path) -> None:
    command = single_command(shm, "limits.memory_bytes_max=256MiB")
    with ExitStack() as stack:
        gateway = stack.enter_context(running(command, tmp_path, ADMIN.environment()))
        bucket = Bucket.create(gateway.client(signature_version="s3v4"))
        film = os.urandom(20 * MIB)
        gateway.native().set(f"{bucket.name}/film0", film)
        transfers = begin_transfers(bucket, [film], 40, 0)
        for transfer in transfers:
            stack.callback(transfer.socket.close)
        for transfer in transfers:
            transfer.socket.settimeout(TIMEOUT)
            transfer.advance(KIB)
        assert heap_bytes(gateway.pid) < 256 * MIB
        transfers[-1].finish()


@pytest.mark.parametrize(
    ("mib", "saves", "peak_mib", "left_mib"),
    [pytest.param(48, 8, 192, None, id="small"), soak(512, 30, 1280, 64, name="large")],
)
def test_replaced_versions_leave_memory(
    tmp_path: Path, shm: Path, mib: int, saves: int, peak_mib: int, left_mib: int | None
) -> None:
    with running(single_command(shm), tmp_path, ADMIN.environment()) as gateway:
        store, checkpoint = gateway.native(), os.urandom(mib * MIB)
        for step in range(saves):
            store.set("checkpoint", checkpoint, metadata={"step": str(step)})
        peak = allocated_bytes(shm)
        assert peak <= peak_mib * MIB

        # A reader that has just begun has no hold yet.
        bucket = Bucket(gateway.client(), "star")
        bucket.put("read", checkpoint)
        stream = bucket.get_object(Key="read")["Body"]
        del store["star/read"], store["checkpoint"]
        assert stream.read() == checkpoint
        if left_mib:
            began = time.monotonic()
            wait_until(lambda: allocated_bytes(shm) <= left_mib * MIB)
            print(f"{peak // MIB} MiB; {allocated_bytes(shm) // MIB} MiB after {time.monotonic() - began:.0f} s")


class LimitedCluster:
    """A closed cluster, with TLS. As in a container, each server has its own memory limit and store directory."""

    def __init__(self, stack: ExitStack, directory: Path, shm: Path, limit_bytes: int) -> None:
        self.stack, self.directory, self.shm, self.limit_bytes = stack, directory, shm, limit_bytes
        self.port = free_ports(4)
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        self.peak_heap_bytes = 0
        self.configure("abc")
        self.star("keys", "init")
        for name in "abc":
            self.start(name)
        wait_until(lambda: self.is_well(3))
        self.star("keys", "add", "admin", "--admin")

    def configure(self, names: str) -> None:
        servers = ", ".join(
            f'{{ name = "{name}", addr = "127.0.0.1:{self.port + "abcd".index(name)}" }}' for name in names
        )
        lines = [f"cluster.servers = [{servers}]", f"control.lease_ttl_ms = {LONG_LEASE_MS}", 'admin.listen = "off"']
        (self.directory / "config.toml").write_text("\n".join(lines))

    def star(self, *words: str) -> str:
        return run([STAR, "--config", "config.toml", *words], self.directory, dict(os.environ))

    def try_star(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [STAR, "--config", "config.toml", *words]
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True)

    def is_well(self, servers: int) -> bool:
        assert all(server.poll() is None for server in self.servers.values()), "a server has died"
        return self.try_star("status").stdout.startswith(f"All is well: {servers} servers")

    def start(self, name: str) -> None:
        limit = self.stack.enter_context(memory_limit(self.limit_bytes))
        serve = [STAR, "--config", "config.toml", "serve", "--name", name, f"--set=store.directory={self.shm / name}"]
        with (self.directory / f"{name}.log").open("w") as log:
            server = subprocess.Popen(limit.command(*serve), cwd=self.directory, stdout=log, stderr=log)
        self.stack.callback(server.wait)
        self.stack.callback(server.kill)
        self.servers[name] = server

    def measure(self) -> None:
        heaps = [heap_bytes(server.pid) for server in list(self.servers.values())]
        self.peak_heap_bytes = max(self.peak_heap_bytes, *heaps)

    def client(self) -> starstore.Client:
        return starstore.connect(key_file=self.directory / "admin.key", timeout=TIMEOUT)


@pytest.mark.parametrize(
    ("objects", "mib", "content_type"),
    [
        soak(15, 16, None, name="values"),
        soak(80, 60, "video/mp4", name="chunks"),
        soak(5000, 1, None, name="short-values"),
    ],
)
def test_servers_of_256_mib_replace_a_member_and_make_a_backup_under_load(
    tmp_path: Path, shm: Path, objects: int, mib: int, content_type: str | None
) -> None:
    body = os.urandom(mib * MIB)
    with ExitStack() as stack:
        cluster = LimitedCluster(stack, tmp_path, shm, 256 * MIB)
        store = cluster.client()

        def load() -> None:
            store.set("counter", body[:200_000])
            assert store.get("counter") == body[:200_000]
            cluster.measure()

        with repeating(load, 0.02):
            for number in range(objects):
                store.set(f"object{number}", body[number:], content_type=content_type)
            cluster.configure("abcd")
            cluster.start("d")
            wait_until(lambda: cluster.is_well(4), TIMEOUT)
            cluster.star("server", "drain", "a")
            cluster.servers.pop("a").terminate()
            cluster.configure("bcd")
            wait_until(lambda: cluster.try_star("server", "remove", "a").returncode == 0)
            cluster.star("backup", "all.backup")
            assert all(store.get(f"object{number}") == body[number:] for number in range(0, objects, objects // 5))
        assert cluster.is_well(3) and cluster.peak_heap_bytes < 128 * MIB
        assert (tmp_path / "all.backup").stat().st_size > sum(len(body) - number for number in range(objects))
        print(f"the largest heap: {cluster.peak_heap_bytes // MIB} MiB")
    (tmp_path / "all.backup").unlink()


@pytest.mark.parametrize("limit", ["-v 4000000", "-f 2000000"])
def test_a_store_fits_the_limits_of_its_process_or_names_them(tmp_path: Path, shm: Path, limit: str) -> None:
    limited = ["bash", "-c", f'ulimit {limit} && exec "$@"', "bash"]
    with running([*limited, *single_command(shm)], tmp_path, ADMIN.environment()) as gateway:
        bucket, body = Bucket(gateway.client(), "star"), os.urandom(9 * MIB)
        bucket.put("k", body)
        assert bucket.read("k") == body
    # The disk makes the reservation cheap.
    command = [*limited, *single_command(tmp_path, "store.capacity_bytes=4GiB")]
    done = subprocess.run(command, cwd=tmp_path, env=ADMIN.environment(), input="", capture_output=True, text=True)
    said = done.stdout + done.stderr
    assert done.returncode == 1 and f"ulimit {limit[:2]}" in said and "capacity_bytes" in said, said


@pytest.mark.soak
def test_a_store_on_a_full_btrfs_takes_overwrites(tmp_path: Path) -> None:
    disk, image = tmp_path / "disk", tmp_path / "image"
    disk.mkdir()
    with image.open("wb") as file:
        file.truncate(400 * MIB)
    subprocess.run(["mkfs.btrfs", "-q", image], check=True)
    subprocess.run(["mount", "-o", "loop", image, disk], check=True)
    with ExitStack() as stack:
        stack.callback(lambda: subprocess.run(["umount", "--lazy", disk]))
        environment = {**ADMIN.environment(), "XDG_STATE_HOME": str(tmp_path / "state")}
        gateway = stack.enter_context(running(single_command(disk), tmp_path, environment))
        bucket = Bucket(gateway.client(), "star")
        for step in range(240):
            if step == 40:
                fill = "for n in 1 2 3; do sync -f .; cat /dev/zero > other-$n; done"
                subprocess.run(fill, shell=True, cwd=disk, capture_output=True)
            body = os.urandom(100_000)
            bucket.put(f"k{step % 40}", body)
            assert bucket.read(f"k{step % 40}") == body
