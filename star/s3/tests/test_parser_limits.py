"""Sends each parser of the network and of users' files an input past each limit, under caps on memory and time."""

from __future__ import annotations

import io
import json
import os
import re
import socket
import struct
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import repeat
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

import pytest
from checks import KIB, MIB
from gateway import ADMIN, STAR, Gateway, single
from memory_limit import heap_bytes, memory_limit
from ports import free_ports
from raw_http import Request
from signer import UNSIGNED_TRAILER, Signer
from times import LONG_LEASE_MS, TIMEOUT, wait_until

pytestmark = pytest.mark.extended

#: The cap on each process. The kernel enforces it where the tests may create a cgroup.
CAP_BYTES = 384 * MIB
#: The cap on the CPU time of a refusal, in a build without optimization.
CAP_SECONDS = 10
#: The server's largest value is 16 MiB, so a message of this size fits a frame, but no value.
LONG = 22 * MIB
REQUEST = 1
RESPONSE = 2
HELLO = 3
PEER = 4
CONTROL = 5
CONTROL_ANSWER = 6
LOCAL = 8
GATEWAY = 9


@dataclass
class Site:
    """A server without keys, with its admin port, and a gateway with a store of its own."""

    pid: int
    port: int
    admin_port: int
    gateway: Gateway
    directory: Path


#: Sends an input, and returns the refusal, and the memory that it took beyond the input's own bytes on the wire.
Attempt = Callable[[Site], tuple[bytes, int]]
Input = Callable[[], bytes]


def status_bytes(pid: int, name: str) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{name}:")[1].split()[0]) * KIB


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def exchange(pid: int, port: int, data: bytes) -> tuple[bytes, int]:
    """Sends bytes to a process, and returns the start of its response, and how far its memory grew beyond them."""
    # This resets the peak.
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    before = status_bytes(pid, "VmHWM") - status_bytes(pid, "RssFile")
    began = cpu_seconds(pid)
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as link:
        # The process may refuse and close before it has read everything.
        with suppress(ConnectionError):
            link.sendall(data)
        response = link.recv(4 * KIB)
    assert cpu_seconds(pid) - began < CAP_SECONDS
    return response, status_bytes(pid, "VmHWM") - status_bytes(pid, "RssFile") - before - len(data)


def framed(text: bytes) -> bytes:
    return struct.pack(">Q", len(text)) + text


def compact(kind: int, header: bytes, frame_id: int = 1, tail_bytes: int = 0) -> bytes:
    return struct.pack("<BBHIIQ", 0xA7, kind, 1, len(header), tail_bytes, frame_id) + header


def many(element: bytes, count: int) -> bytes:
    """Returns a list in postcard, whose length takes three bytes."""
    return bytes([count & 127 | 128, count >> 7 & 127 | 128, count >> 14]) + element * count


def longest(element: bytes) -> bytes:
    """Returns a list that almost fills the header of a frame."""
    return many(element, 2_000_000 // len(element))


def filled(template: str, element: bytes, size: int) -> bytes:
    """Replaces the `@` of a template by about `size` bytes of an element."""
    start, _, end = template.encode().partition(b"@")
    return start + element * (size // len(element)) + end


def numbered(pattern: bytes, count: int) -> bytes:
    return b"".join(pattern % number for number in range(count))


def native(data: Input) -> Attempt:
    return lambda site: exchange(site.pid, site.port, data())


def message(template: str, element: bytes, size: int = LONG) -> Attempt:
    return native(lambda: framed(filled(template, element, size)))


def hello(log: Path) -> bytes:
    """Returns the greeting of another server, for the server with this log."""
    found = re.search(rb"serving .* id=\D*(\d+) .* cluster=(\S+)", log.read_bytes())
    assert found
    return compact(HELLO, bytes([len(found[2])]) + found[2] + bytes([int(found[1]), 7, 1]))


def peer(start: bytes, element: bytes, end: bytes = b"") -> Attempt:
    """Greets the server as another one, and sends a message whose list fills the header. The refusal is in the log."""

    def attempt(site: Site) -> tuple[bytes, int]:
        frame = compact(PEER, b"\0\1" + start + longest(element) + end)
        directory = Path(tempfile.mkdtemp(dir=site.directory))
        port = free_ports(2)
        log = directory / "server.log"
        # A server omits repeated warnings, so each row has its own.
        with serving(directory, port, CAP_BYTES) as pid:
            _, taken = exchange(pid, port, hello(log) + frame)
            wait_until(lambda: b"closing a link" in log.read_bytes())
        return log.read_bytes(), taken

    return attempt


def raft(start: bytes, element: bytes, end: bytes = b"") -> Attempt:
    """Sends a member's call whose list fills the header."""

    def frame() -> bytes:
        call = b"\0\0" + start + longest(element) + end
        return compact(CONTROL, b"\1" + many(b"", len(call)) + call)

    return native(frame)


def control_reply(start: bytes, element: bytes) -> Callable[[bytes], Iterator[bytes]]:
    """Returns the reply of a stub that is a member of a control plane. Its list fills the header."""

    def reply(request: bytes) -> Iterator[bytes]:
        yield compact(CONTROL_ANSWER, start + longest(element), int.from_bytes(request[12:20], "little"))

    return reply


def raft_probe(site: Site) -> tuple[bytes, int]:
    """Starts a server whose other member responds to its probe with too many members. Its status has the refusal."""
    port = free_ports(2)
    reply = control_reply(b"\0\1\1", b"\0")

    def status() -> bytes:
        with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port), TIMEOUT) as link:
            link.sendall(framed(b'{"type":"STATUS"}'))
            with link.makefile("rb") as stream:
                return stream.read(int.from_bytes(stream.read(8), "big"))
        return b""

    # The stub responds only to the calls of a member.
    with stub(lambda request: reply(request) if request[20:21] == b"\1" else iter([])) as other:
        servers = f'{{ name = "b", addr = "127.0.0.1:{other}" }}, {{ name = "c", addr = "127.0.0.1:{free_ports(1)}" }}'
        with running(Path(tempfile.mkdtemp(dir=site.directory)), port, CAP_BYTES, others=servers) as pid:
            wait_until(lambda: TOO_MANY.encode() in status(), explain=lambda: status().decode())
            assert cpu_seconds(pid) < CAP_SECONDS
            return status(), heap_bytes(pid)


def admin(method: str, headers: dict[str, str], body: bytes = b"") -> Attempt:
    def attempt(site: Site) -> tuple[bytes, int]:
        usual = {"host": f"127.0.0.1:{site.admin_port}", "x-star-console": "1"}
        return exchange(site.pid, site.admin_port, Request(method, "/api/keys", usual | headers, body).head() + body)

    return attempt


def s3(make: Callable[[Signer], Request]) -> Attempt:
    def attempt(site: Site) -> tuple[bytes, int]:
        request = make(Signer(site.gateway))
        return exchange(site.gateway.pid, site.gateway.port, request.head() + request.body)

    return attempt


def s3_body(method: str, target: str, template: str, element: bytes, size: int, **headers: str) -> Attempt:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return s3(lambda signer: signer.request(method, target, filled(template, element, size), named))


@contextmanager
def stub(reply: Callable[[bytes], Iterator[bytes]]) -> Iterator[int]:
    """Runs a server that responds to the start of each request, and provides its port."""

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            # The client disconnects once it has refused the response.
            with suppress(ConnectionError):
                for piece in reply(self.request.recv(MIB)):
                    self.request.sendall(piece)
                self.request.shutdown(socket.SHUT_WR)
                while self.request.recv(MIB):
                    pass

    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def http(body: Input | None) -> Callable[[bytes], Iterator[bytes]]:
    """Returns a stub's reply with this body, or with an endless one."""

    def reply(_: bytes) -> Iterator[bytes]:
        yield b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n"
        yield from [body()] if body else repeat(b" " * MIB)

    return reply


def response(start: bytes, element: bytes, end: bytes = b"") -> Attempt:
    """Runs a client whose server responds with a list that fills the header."""

    def reply(request: bytes) -> Iterator[bytes]:
        yield compact(RESPONSE, start + longest(element) + end, int.from_bytes(request[12:20], "little"))

    return command("--connect 127.0.0.1:PORT get k --timeout 2s", reply=reply)


def command(
    line: str,
    file: Input = bytes,
    reply: Callable[[bytes], Iterator[bytes]] | None = None,
    name: str = "in/input",
    fails: bool = True,
) -> Attempt:
    """Runs `star` on the gateway's store, or Python for a line that begins with `import`. Its stdin is endless.

    The file `name` holds `file`, and `PORT` is the port of a stub that sends `reply`.
    """

    def attempt(site: Site) -> tuple[bytes, int]:
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=site.directory)))
            # This also makes `in` the folder of a Triton model.
            (directory / "in/1").mkdir(parents=True)
            (directory / "in/1/model.py").touch()
            (directory / "passphrase").write_text(PASSPHRASE)
            (directory / name).parent.mkdir(exist_ok=True)
            (directory / name).write_bytes(file())
            words = line.replace("PORT", str(stack.enter_context(stub(reply)) if reply else 0)).split()
            program = [STAR, *words] if words[0].startswith("--") else site.gateway.star_command(*words)
            program = [sys.executable, "-c", line] if words[0] == "import" else program
            limit = stack.enter_context(memory_limit(CAP_BYTES))
            zeros = stack.enter_context(open("/dev/zero"))
            output = stack.enter_context(tempfile.TemporaryFile())
            program = limit.command(*program) if limit.group else program
            process = stack.enter_context(
                subprocess.Popen(
                    program, cwd=directory, env=ADMIN.environment(), stdin=zeros, stdout=output, stderr=output
                )
            )
            stack.callback(process.kill)
            peak = 0
            deadline = time.monotonic() + TIMEOUT
            while process.poll() is None:
                # A process that has just ended has no memory.
                with suppress(IndexError):
                    peak = max(peak, heap_bytes(process.pid))
                assert peak < CAP_BYTES and cpu_seconds(process.pid) < CAP_SECONDS and time.monotonic() < deadline
                time.sleep(0.002)
            output.seek(0)
            refusal = output.read(4 * KIB)
            assert process.returncode > 0 if fails else process.returncode == 0, refusal
            return refusal, peak

    return attempt


def export(name: str, content: Input, entries: int = 0) -> Attempt:
    """Imports an IAM export in which one file has this content."""

    def archive() -> bytes:
        files = {"users.json": b"{}", "policies.json": b"{}", "groups.json": b"{}", name: content()}
        with zipfile.ZipFile(buffer := io.BytesIO(), "w", zipfile.ZIP_DEFLATED, compresslevel=1) as writer:
            for path, text in (files | dict.fromkeys(map(str, range(entries)), b"")).items():
                writer.writestr(path, text)
        return buffer.getvalue()

    return command("keys import-minio in/input", archive)


def run_record(start: Input, size: int = 0) -> Attempt:
    """Verifies a repository with a run whose record has this start, and is extended to `size`."""

    def attempt(site: Site) -> tuple[bytes, int]:
        if not (repository := site.directory / "repository").exists():
            (passphrase := site.directory / "passphrase").write_text(PASSPHRASE)
            site.gateway.star("repo", "init", "--repo", str(repository), "--passphrase-file", str(passphrase))
        for folder in "runs", "finished":
            (repository / folder).mkdir(exist_ok=True)
        (repository / "finished/1-00000000").touch()
        with (repository / "runs/1-00000000.end.1").open("wb") as record:
            record.truncate(max(size, record.write(start())))
        return command(f"repo verify --repo {repository} --passphrase-file passphrase")(site)

    return attempt


def unpack_repository(site: Site, name: str) -> Path:
    directory = Path(tempfile.mkdtemp(dir=site.directory))
    subprocess.run(["tar", "-xf", REPOSITORIES, "--no-same-owner", name], cwd=directory, check=True)
    (directory / "passphrase").write_text(PASSPHRASE)
    return directory / name


def repository(name: str, line: str = "repo verify", change_pack: Callable[[Path], object] = str) -> Attempt:
    """Runs a command on one of `REPOSITORIES`. A backup skips what is damaged."""

    def attempt(site: Site) -> tuple[bytes, int]:
        path = unpack_repository(site, name)
        for pack in list(path.glob("packs/*/*")):
            change_pack(pack)
        return command(f"{line} --repo {path} --passphrase-file passphrase", fails="verify" in line)(site)

    return attempt


def enlarge(pack: Path, table_bytes: int = 0) -> None:
    """Replaces a pack by a sparse one of 1 GiB, whose first table has this length."""
    pack.unlink()
    with pack.with_name(f"1-00000000-0.{1 << 30}.2.00000000").open("wb") as file:
        file.write(struct.pack("<I", table_bytes))
        file.truncate(1 << 30)


def model_record(record: Input) -> Attempt:
    """Reads a model's record from the gateway's store."""

    def attempt(site: Site) -> tuple[bytes, int]:
        put = site.gateway.star_command("set", "models/m", "-")
        subprocess.run(put, input=record(), check=True, stdout=subprocess.DEVNULL)
        return command("model rm m")(site)

    return attempt


def onnx(content: Input) -> Attempt:
    return command("model push m in/m.onnx", lambda: b"\x08\x08" + content(), name="in/m.onnx")


def field(number: int, content: bytes) -> bytes:
    """Returns a field of a protocol buffer, whose length takes four bytes."""
    size = len(content)
    return bytes([number << 3 | 2, *(size >> shift & 127 | 128 for shift in (0, 7, 14)), size >> 21]) + content


def subgraphs(depth: int) -> bytes:
    return field(1, field(5, field(6, subgraphs(depth - 1)))) if depth else b""


def external_files(count: int) -> bytes:
    entries = (field(13, field(1, b"location") + field(2, b"%04000d" % number)) for number in range(count))
    return field(7, field(5, b"".join(entries)))


def npy(header: Input) -> Input:
    return lambda: b"\x93NUMPY\2\0" + struct.pack("<I", len(content := header())) + content


def text(template: str, element: bytes, size: int) -> Input:
    return lambda: filled(template, element, size)


def header_of(content: bytes) -> bytes:
    return len(content).to_bytes(8, "little") + content


SET = '{"type":"SET","key":"k",'
DELETE = "/star?delete"
FORM = '--b\r\ncontent-disposition: form-data; name="a"\r\n\r\n@'
IMPORT = "s3 import http://127.0.0.1:PORT"
SMALL = "larger than 2 MiB"
REDIS = (
    '--set cluster.servers=[{name="a",addr="127.0.0.1:PORT"}] --set control.backend=redis '
    "--set control.redis_url=redis://127.0.0.1:PORT --set control.redis_password_file=/dev/zero"
)
PUSH = "import starstore.huggingface.sources as s, pathlib; s.Folder(pathlib.Path('in'), False)"
TENSORS = "import starstore.tensorfile as t; t.decode(memoryview(open('in/input', 'rb').read()))"
NPY = "import starstore.npy as n; n.decode(memoryview(open('in/input', 'rb').read()))"
SHAPE = "{'descr': '<f4', 'fortran_order': False, 'shape': (@)}"
INFER = "model infer m x=@in/input --triton 127.0.0.1:PORT"
TOO_MANY = "too many elements"
#: The start of a Raft call with one entry, which changes the members.
MEMBERSHIP = b"\2" + bytes(4) + b"\1" + bytes(3) + b"\2"
PUT_OPTIONS = bytes(9)
RUNS_RESPONSE = b"\x0c\2" + bytes(7)
PASSPHRASE = "a passphrase for tests"
LIST_RUNS = "repo list --repo in --passphrase-file passphrase"
#: A key file for which scrypt takes 1 GiB. Its name starts with its XXH3.
COSTLY_KEY = b"age-encryption.org/v1\n-> scrypt %s 20\n%s\n--- %s\n%s" % (b"A" * 22, b"A" * 43, b"A" * 43, bytes(32))
KEY_NAME = "in/keys/cfc8259ea5e4925f.00000000.age"
#: Repositories with one run of one key, encrypted by Star. In all but `valid`, one list or size is too large.
REPOSITORIES = Path(__file__).parent / "data/oversized-repositories.tar.xz"
NO_RECORD = "both copies of its record are missing or damaged"
NO_KEYS = "its list of the keys from"
PLANE = '--config in/input --set cluster.servers=[{name="a",addr="127.0.0.1:PORT"}]'

#: Each row has the input, a part of the refusal, and the most memory in MiB.
TABLE: dict[str, tuple[Attempt, str, int]] = {
    # JSON requests.
    "json size": (native(lambda: framed(bytes(25 * MIB))), "the limit is 25165824", 0),
    "json length": (native(lambda: struct.pack(">Q", 1 << 50)), "the limit is 25165824", 12),
    "json keys": (message('{"type":"GET","keys":[@"k"]}', b'"k",'), "keys is 1024", 12),
    "json keys, short": (message('{"type":"GET","keys":[@"k"]}', b'"k",', 1000 * KIB), "the limit is 1024", 12),
    "json entries": (message('{"type":"SET","entries":[@{}]}', b"{},"), "keys is 1024", 12),
    "json entry as text": (message('{"type":"SET","entries":["@"]}', b"\x7f"), "more than 1 MiB", 12),
    "json key": (message('{"type":"GET","key":"\\n@"}', b"k"), "more than 1 MiB", 12),
    "json long keys": (message('{"type":"GET","keys":[@"k"]}', b'"%s",' % (b"k" * 60_000)), "16 MiB of them", 12),
    "json type": (message('{"type":"@"}', b"\x7f"), "more than 1 MiB", 12),
    "json number as text": (message('{"type":"LIST","limit":"@"}', b"\x7f"), "more than 1 MiB", 12),
    "json shards": (message('{"type":"LIST","stars":[@0]}', b"0,"), "list elements", 12),
    "json unknown name": (message(SET + '"\\n@":1}', b"n"), "more than 1 MiB", 12),
    "json unknown field": (message(SET + '"x":[@0]}', b"[],"), "list elements", 12),
    "json null fields": (message(SET + '@"value":1}', b'"x":null,'), "list elements", 12),
    "json nesting": (message(SET + '"value":@', b"["), "levels of nesting", 12),
    "json value": (message(SET + '"value":"\\n@"}', b"v"), "value_bytes_max", 12),
    "json base64": (message(SET + '"value_b64":"@"}', b"AAAA"), "value_bytes_max", 12),
    "json entry's value": (message('{"type":"SET","entries":[{"key":"k","value":"@"}]}', b"v"), "value_bytes_max", 12),
    "json metadata": (
        native(lambda: framed(b'{"type":"PUT","metadata":{%s"":""}}' % numbered(b'"%x":"",', 90_000))),
        "at most 8 KiB",
        12,
    ),
    # Compact frames of clients, servers and gateways.
    "compact length": (native(lambda: compact(REQUEST, b"", tail_bytes=1 << 31)), "the limit is 25165824", 12),
    "compact header": (native(lambda: compact(REQUEST, bytes(3 * MIB))), "the message has", 12),
    "compact keys": (native(lambda: compact(REQUEST, b"\4" + many(b"\0", 2_000_000))), "the limit is 1024", 12),
    "compact entries": (native(lambda: compact(REQUEST, b"\5" + many(bytes(3), 690_000))), "the limit is 1024", 12),
    "compact prefixes": (native(lambda: compact(REQUEST, b"\3\0\0\1\0\0" + longest(b"\0"))), TOO_MANY, 12),
    "compact listed shards": (native(lambda: compact(REQUEST, b"\3\0\0\1" + longest(b"\0"))), TOO_MANY, 12),
    "compact metadata": (
        native(lambda: compact(REQUEST, b"\7\0\1k\0\0" + many(b"", 250_000) + numbered(b"\6%06d\0", 250_000))),
        "too many elements",
        12,
    ),
    "compact runs": (native(lambda: compact(REQUEST, b"\7\0\1k" + PUT_OPTIONS + longest(bytes(3)))), TOO_MANY, 12),
    "compact held runs": (native(lambda: compact(REQUEST, b"\7\2\1k\0" + longest(b"\0"))), TOO_MANY, 12),
    "compact shards": (native(lambda: compact(REQUEST, b"\7\5\0\0" + longest(b"\0"))), TOO_MANY, 12),
    "local header": (native(lambda: compact(LOCAL, bytes(3 * MIB))), "the message has", 12),
    "gateway message": (native(lambda: compact(GATEWAY, bytes(MIB))), "bytes", 12),
    "peer length": (native(lambda: compact(PEER, b"", tail_bytes=1 << 31)), "the limit is 25165824", 12),
    "control leases": (
        native(lambda: compact(CONTROL, b"\0\0\1\1k\0\0" + many(b"\0", 2_000_000))),
        "too many elements",
        12,
    ),
    "peer fetch": (peer(b"\2", bytes(2)), TOO_MANY, 12),
    "peer question": (peer(b"\7", bytes(2)), TOO_MANY, 12),
    "peer finished writes": (peer(b"\x08", bytes(2)), TOO_MANY, 12),
    "peer kept objects": (peer(b"\x09" + bytes(5), bytes(4)), TOO_MANY, 12),
    "peer changes": (peer(b"\x0a" + bytes(7), b"\0\1k\0", bytes(4)), TOO_MANY, 12),
    "peer results": (peer(b"\x0a" + bytes(8), b"\1\0\0\2", bytes(3)), TOO_MANY, 12),
    "peer stamps": (peer(b"\6\0", b"\0\0\2\0"), TOO_MANY, 16),
    "peer results of a client": (peer(b"\x0a" + bytes(8) + b"\1" + bytes(5), b"\0\0\2", bytes(3)), TOO_MANY, 16),
    "peer slow links": (peer(b"\x11", b"\0"), TOO_MANY, 12),
    "peer lap": (peer(b"\x13\0", b"\0"), TOO_MANY, 12),
    "peer salvaged writes": (peer(b"\x15\0\0", bytes(4) + b"\2" + bytes(3), bytes(2)), TOO_MANY, 12),
    "peer salvaged commits": (peer(b"\x15\0\0\0", bytes(2), b"\0"), TOO_MANY, 12),
    "raft entries": (raft(b"\2" + bytes(4), bytes(4), b"\0"), TOO_MANY, 12),
    "raft sets of voters": (raft(MEMBERSHIP, b"\0", bytes(2)), TOO_MANY, 12),
    "raft voters": (raft(MEMBERSHIP + b"\1", b"\0", bytes(2)), TOO_MANY, 12),
    "raft members": (raft(MEMBERSHIP + b"\0", bytes(3), b"\0"), TOO_MANY, 12),
    "raft snapshot's voters": (raft(b"\3" + bytes(5), b"\0", bytes(5)), TOO_MANY, 12),
    "raft discovery": (
        native(lambda: compact(CONTROL, b"\2" + many(b"", 1_000_003) + filled("[@0]", b"0,", 1_000_000))),
        "100000 values",
        12,
    ),
    "raft probe's response": (raft_probe, TOO_MANY, 64),
    "control response": (command(f"{PLANE} server drain a", reply=control_reply(b"\0\5", b"\0")), TOO_MANY, 64),
    # The admin port and the console.
    "admin headers": (admin("GET", {"x": "x" * 100 * KIB}), " 431 ", 12),
    "admin header count": (admin("GET", {f"x{number}": "" for number in range(200)}), " 431 ", 12),
    "console body": (admin("POST", {}, b"[" * 300 * KIB), "more than 262144 bytes", 12),
    # S3.
    "s3 headers": (s3(lambda signer: signer.request("GET", "/", headers={"x": "x" * 100 * KIB})), " 431 ", 12),
    "s3 header count": (s3_body("GET", "/", "", b" ", 0, **{f"x{n}": "x" for n in range(300)}), " 431 ", 12),
    "xml size": (s3_body("POST", DELETE, "@", b" ", 5 * MIB), "MaxMessageLengthExceeded", 12),
    "xml elements": (s3_body("POST", DELETE, "<a>@</a>", b"<a>" * 14 + b"</a>" * 14, MIB), "100000 elements", 20),
    "xml nesting": (s3_body("POST", DELETE, "@", b"<a>", MIB), "16 levels", 12),
    "xml entities": (s3_body("POST", DELETE, '<!DOCTYPE a [<!ENTITY b "@">]><a>&b;</a>', b"b", KIB), "DTD", 12),
    "xml keys": (s3_body("POST", DELETE, "<Delete>@</Delete>", b"<Object><Key>k</Key></Object>", MIB), "1000", 20),
    "bucket policy size": (s3_body("PUT", "/star?policy", "[@0]", b"[0],", 3 * MIB), "at most 20480 bytes", 12),
    "bucket policy nesting": (s3_body("PUT", "/star?policy", "@", b"[", 10 * KIB), "recursion limit", 12),
    "sts form": (s3_body("POST", "/", "@", b"a&", MIB, content_type="application/x-www-form-urlencoded"), "65536", 12),
    "upload form": (
        s3_body("POST", "/star", FORM, b"a", MIB, content_type="multipart/form-data; boundary=b"),
        "65536",
        12,
    ),
    "chunked trailer": (
        s3(lambda signer: signer.chunked("/star/k", [b"v"], UNSIGNED_TRAILER, "x-amz-checksum-crc32:" + "A" * MIB)),
        "aws-chunked",
        12,
    ),
    # Responses of other servers.
    "client's results": (response(b"\5", b"\2\0"), TOO_MANY, 64),
    "client's keys": (response(b"\4", b"\0", b"\0"), TOO_MANY, 64),
    "client's keys in a result": (response(b"\5\1\4", b"\0", b"\0\0"), TOO_MANY, 64),
    "client's changes": (response(b"\x0b", bytes(6), bytes(3)), TOO_MANY, 64),
    "client's runs": (response(RUNS_RESPONSE, bytes(3)), TOO_MANY, 64),
    "import response size": (command(IMPORT, reply=http(None)), "exceeds 16777216 bytes", 112),
    "import response elements": (command(IMPORT, reply=http(text("<a>@", b"<a/>", 15 * MIB))), "100000 elements", 112),
    "import response nesting": (command(IMPORT, reply=http(text("@", b"<a>", MIB))), "16 levels", 80),
    "triton response size": (command("model infer m --triton 127.0.0.1:PORT", reply=http(None)), "limit", 112),
    # Files.
    "configuration size": (command("--config /dev/zero config"), SMALL, 64),
    "configuration values": (command("--config in/input config", text("a=[@]", b"1,", MIB)), "tokens", 64),
    "configuration tables": (command("--config in/input config", text("a=[@]", b"{a.a.a=1},", 40_000)), "tables", 64),
    "configuration nesting": (command("--config in/input config", text("a=@", b"[", 4000)), "recurs", 64),
    "key file": (command("--key-file /dev/zero get k"), SMALL, 64),
    "redis password": (
        command(f"--config in/input {REDIS} server drain a", reply=http(bytes)),
        SMALL,
        64,
    ),
    "certificate": (command("s3 --listen 127.0.0.1:0 --tls-cert /dev/zero --tls-key /dev/zero"), SMALL, 80),
    "source's ca": (command("s3 import https://127.0.0.1:PORT --ca-cert /dev/zero", reply=http(bytes)), SMALL, 80),
    "credentials": (command("keys add k --read k/ --credentials -"), SMALL, 64),
    "export of keys": (command("keys import /dev/zero"), SMALL, 64),
    "key policy size": (command("keys add k --policy /dev/zero"), SMALL, 64),
    "key policy values": (command("keys add k --policy in/input", text("[@0]", b"[0],", MIB)), "100000 values", 64),
    "passphrase": (command("repo list --repo in --passphrase-file /dev/zero"), "4096", 64),
    "site size": (command("apply -"), "larger than 16 MiB", 80),
    "site values": (command("apply in/input", text("a=[@]", b"1,", 15 * MIB)), "tokens", 112),
    "site tables": (command("apply in/input", text("a=[@]", b"{a.a.a=1},", MIB)), "tables", 64),
    "site nesting": (command("apply in/input", text("a=@", b"[", 50_000)), "recurs", 64),
    "site's policy file": (command("apply in/input", lambda: b'buckets.abc.policy_file="/dev/zero"'), "16 MiB", 80),
    "site's policy": (command("apply in/input", text("buckets.abc.policy='[@0]'", b"[0],", 4 * MIB)), "values", 80),
    "iam archive size": (command("keys import-minio in/input", text("PK@", b"\0", 17 * MIB)), "16 MiB", 80),
    "iam archive entries": (export("x", bytes, 2000), "1000 entries", 64),
    "iam unpacked size": (export("policies.json", text("@", b" ", 64 * MIB)), "larger than 16 MiB", 80),
    "iam values": (export("policies.json", text('{"p":[@0]}', b"[0],", 15 * MIB)), "1000000 JSON values", 80),
    "iam unknown field": (export("users.json", text('{"u":{"x":@', b"[", 15 * MIB)), "1000000 JSON values", 80),
    "iam nesting": (export("policies.json", text('{"p":@', b"[", 100_000)), "not valid", 64),
    "iam accounts": (export("users.json", lambda: b'{%s"":{}}' % numbered(b'"%d":{},', 400_000)), "10000 users", 80),
    "list of keys": (command(f"{IMPORT} --keys -", reply=http(bytes)), "larger than 256 MiB", 320),
    "backup": (command("restore -"), "not a Star backup", 80),
    "backup frame": (
        command(
            "restore in/input", lambda: b"STARBAK3" + struct.pack("<QQQBI", 1, 8, 0, 5, 40 * MIB) + b"k" * 41 * MIB
        ),
        "truncated",
        64,
    ),
    "old backup's key": (
        command("restore in/input", lambda: b"STARBAK1" + struct.pack("<QBII", 1, 0, 1 << 31, 0)),
        "is damaged",
        64,
    ),
    "old backup's trailer": (
        command("restore in/input", lambda: b"STARBAK2" + struct.pack("<QBIIQ", 1, 0, 0, 1 << 31, 0)),
        "is damaged",
        64,
    ),
    "repository's key size": (command(LIST_RUNS, lambda: COSTLY_KEY + bytes(64 * MIB), name=KEY_NAME), "damaged", 64),
    "repository's key cost": (command(LIST_RUNS, lambda: COSTLY_KEY, name=KEY_NAME), "more than 256 MiB", 96),
    "run record size": (run_record(bytes, 400 * MIB), "1-00000000", 320),
    "run record header": (run_record(text("age-encryption.org/v1\n@", b"-> a\n\n", MIB)), "1-00000000", 192),
    "run record's plain size": (repository("record-size"), NO_RECORD, 64),
    "run record's shards": (repository("shards"), NO_RECORD, 96),
    "run record's gaps": (repository("gaps"), NO_RECORD, 96),
    "checkpoint's items": (repository("checkpoint", "backup --prefix none/"), "has 0 objects", 160),
    "pack size": (repository("valid", change_pack=enlarge), NO_KEYS, 320),
    "pack table size": (repository("valid", "repo verify --quick", lambda pack: enlarge(pack, 1 << 29)), NO_KEYS, 64),
    "pack table's plain size": (repository("table-size"), NO_KEYS, 64),
    "pack table's blocks": (repository("table-blocks"), NO_KEYS, 64),
    "pack table's blobs": (repository("table-blobs"), NO_KEYS, 64),
    "block's plain size": (repository("block-size"), NO_KEYS, 64),
    "manifest's keys": (repository("entries"), NO_KEYS, 160),
    "manifest's changes": (repository("patch"), NO_KEYS, 160),
    "manifest's extents": (repository("extents"), NO_KEYS, 96),
    "history": (command("check /dev/zero"), "larger than 96 MiB", 160),
    "shell script": (command("shell"), "larger than 96 MiB", 160),
    "model input": (command("model infer m x=@/dev/zero"), "larger than 128 MiB", 192),
    "model configuration size": (
        command("model push m in", text("@", b" ", 3 * MIB), name="in/config.pbtxt"),
        SMALL,
        64,
    ),
    "model configuration nesting": (
        command("model push m in", text("@", b"a{", MIB), name="in/config.pbtxt"),
        "nest",
        64,
    ),
    "model record values": (model_record(text('{"pushes":[@0]}', b"[],", 4 * MIB)), "1000000 values", 64),
    "model record nesting": (model_record(text('{"pushes":@', b"[", 100_000)), "recursion limit", 64),
    "onnx length": (onnx(lambda: b"\x3a\xff\xff\xff\xff\x7f"), "cut off", 64),
    "onnx nesting": (onnx(lambda: field(7, subgraphs(200))), "cut off", 64),
    "onnx external files": (onnx(lambda: external_files(10_000)), "more than 16 MiB", 64),
    "onnx inputs": (onnx(lambda: field(7, b"\x5a\4\x12\2\x22\0" * 300_000)), "more than 16 MiB", 64),
    "npy header": (command(INFER, npy(text(SHAPE, b"1,", 8 * MIB)), http(bytes)), "larger than 64 KiB", 64),
    "npy dimensions": (command(INFER, npy(text(SHAPE, b"1,", 60_000)), http(bytes)), "the limit is 64", 64),
    "npy shape": (command(INFER, npy(text(SHAPE, b"65536,", 12)), http(bytes)), "truncated", 64),
    "python's npy header": (command(NPY, npy(text(SHAPE, b"1,", 8 * MIB))), "the limit is 1048576", 112),
    "python's npy dimensions": (command(NPY, npy(text(SHAPE, b"1,", 60_000))), "at most 64 lengths", 112),
    "python's npy nesting": (command(NPY, npy(text("@", b"[", 300))), "not a Python literal", 112),
    "safetensors size": (command(TENSORS, lambda: header_of(b" " * 100_000_001)), "length of a header", 160),
    "safetensors nesting": (command(TENSORS, lambda: header_of(b"[" * MIB)), "not JSON", 112),
    "model's json": (command(PUSH, text("[@0]", b"[],", 16 * MIB), name="in/config.json"), "JSON values", 112),
    "safetensors header": (command(TENSORS, lambda: header_of(filled("[@0]", b"[],", 16 * MIB))), "JSON values", 112),
}


@contextmanager
def running(directory: Path, port: int, cap_bytes: int, setting: str = "", others: str = "") -> Iterator[int]:
    """Runs a server under a cap on its memory, and provides its process id."""
    with ExitStack() as stack:
        shm = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        config = f"""
            cluster.servers = [{{ name = "a", addr = "127.0.0.1:{port}" }}, {others}]
            admin.listen = "127.0.0.1:{port + 1}"
            store.directory = "{shm}"
            control.lease_ttl_ms = {LONG_LEASE_MS}
            limits.memory_bytes_max = {min(cap_bytes, 256 * MIB)}
            {setting}
        """
        (directory / "server.toml").write_text(config)
        words = [STAR, "--config", "server.toml", "serve", "--name", "a", "--until-stdin-closes"]
        program = stack.enter_context(memory_limit(cap_bytes)).command(*words)
        log = stack.enter_context((directory / "server.log").open("w"))
        server = stack.enter_context(subprocess.Popen(program, cwd=directory, stdin=subprocess.PIPE, stderr=log))
        yield server.pid


@contextmanager
def serving(directory: Path, port: int, cap_bytes: int, setting: str = "") -> Iterator[int]:
    with running(directory, port, cap_bytes, setting) as pid:
        wait_until(lambda: is_serving(pid, port))
        yield pid


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("parsers")
    port = free_ports(2)
    with ExitStack() as stack:
        pid = stack.enter_context(serving(directory, port, CAP_BYTES, 'limits.value_bytes_max = "16 MiB"'))
        gateway = stack.enter_context(single(directory, "--set", "limits.memory_bytes_max=256MiB"))
        yield Site(pid, port, port + 1, gateway, directory)


def is_serving(pid: int, port: int) -> bool:
    with suppress(ConnectionError):
        request = framed(json.dumps({"type": "SET", "key": "k", "value": 1}).encode())
        return b'"OK"' in exchange(pid, port, request)[0]
    return False


@pytest.mark.parametrize("name", TABLE)
def test_an_input_past_a_limit_is_refused_within_the_caps(site: Site, name: str) -> None:
    attempt, expected, mib = TABLE[name]
    refusal, taken = attempt(site)
    print(f"{name}: {taken / MIB:.0f} of {mib} MiB")
    assert expected.encode() in refusal and taken < mib * MIB, (refusal, taken // MIB)
    assert is_serving(site.pid, site.port)
    assert b" 200 " in s3(lambda signer: signer.request("GET", "/"))(site)[0]


def test_the_repository_within_all_limits_is_intact(site: Site) -> None:
    path = unpack_repository(site, "valid")
    site.gateway.star("repo", "verify", "--repo", str(path), "--passphrase-file", str(path.parent / "passphrase"))


def compact_set(size: int) -> bytes:
    header = b"\1\1k\0\0\1\1i"
    return compact(REQUEST, header, tail_bytes=size - len(header)) + bytes(size - len(header))


#: Each row has a frame, the number of connections that send it at once, and a part of each response.
FRAMES: dict[str, tuple[Input, int, bytes]] = {
    "compact": (lambda: compact_set(95 * MIB), 3, b"the limit is 41943040 with this server's memory budget"),
    "json": (lambda: framed(filled(SET + '"value":"@"}', b"v", 60 * MIB)), 3, b"the limit is 20971520 with"),
    "longest compact": (lambda: compact_set(40 * MIB), 4, b"\xa7"),
    "longest json": (lambda: framed(filled(SET + '"value_b64":"@"}', b"AAAA", 20 * MIB - 100)), 3, b"status"),
    "escapes": (lambda: framed(filled(SET + '"value":"\\n@"}', b"v", 19 * MIB)), 3, b"the limit is 13981013 with"),
    "longest escapes": (lambda: framed(filled(SET + '"value":"\\n@"}', b"v", 13 * MIB)), 3, b"status"),
}


@pytest.fixture
def full_server(tmp_path: Path) -> Iterator[tuple[int, int]]:
    """Provides the process id and the port of a server in a container of 128 MiB, whose store is full."""
    port = free_ports(2)
    with serving(tmp_path, port, 128 * MIB) as pid:
        for number in range(70):
            exchange(pid, port, framed(filled(f'{{"type":"SET","key":"{number}","value":"@"}}', b"v", MIB)))
        yield pid, port


@pytest.mark.parametrize("name", FRAMES)
def test_long_frames_fit_the_smallest_budget_beside_a_full_store(full_server: tuple[int, int], name: str) -> None:
    pid, port = full_server
    make, connections, expected = FRAMES[name]
    frame = make()
    with ThreadPoolExecutor(connections) as pool:
        responses = list(pool.map(lambda _: exchange(pid, port, frame)[0], range(connections)))
    assert all(expected in response for response in responses), responses
    assert b"status" in exchange(pid, port, framed(b'{"type":"GET","key":"none"}'))[0]


def is_read(port: int) -> bool:
    """Returns whether no open connection of this port has bytes in the kernel's queues."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
    return all(row[4] == "00000000:00000000" for row in rows if f"0100007F:{port:04X}" in row and row[3] == "01")


def test_a_frame_that_outgrows_its_buffer_takes_its_memory_once(tmp_path: Path) -> None:
    port = free_ports(2)
    frame = memoryview(compact_set(40 * MIB))
    with serving(tmp_path, port, 128 * MIB) as pid, socket.create_connection(("127.0.0.1", port), TIMEOUT) as link:
        before = heap_bytes(pid)
        # The first read decides the buffer's size: 128 times as much.
        link.sendall(frame[: 60 * KIB])
        wait_until(lambda: is_read(port))
        link.sendall(frame[60 * KIB : -1])
        wait_until(lambda: is_read(port))
        assert 39 * MIB < heap_bytes(pid) - before < 44 * MIB


def test_a_small_budget_does_not_limit_the_frames_of_other_servers(tmp_path: Path) -> None:
    port = free_ports(2)
    with serving(tmp_path, port, 128 * MIB) as pid:
        log = tmp_path / "server.log"
        # Only a frame that was received whole can turn out to be invalid.
        exchange(pid, port, hello(log) + compact(PEER, b"", tail_bytes=50 * MIB) + bytes(50 * MIB))
        wait_until(lambda: b"closing a link" in log.read_bytes())


#: Each row has the number of connections, and the bytes that each sends before it stalls.
STALLS: dict[str, tuple[int, Input]] = {
    "short": (600, lambda: compact_set(250 * KIB)[:-1]),
    "shorter": (900, lambda: compact_set(60 * KIB)[:-1]),
    "json": (600, lambda: framed(filled(SET + '"value":"@"}', b"v", 250 * KIB))[:-1]),
    "long": (600, lambda: compact_set(MIB)[: 60 * KIB]),
    "behind a poll": (600, lambda: framed(b'{"type":"WATCH","prefix":"x","wait_ms":10000}') * 2000),
}


@pytest.mark.parametrize("name", STALLS)
def test_stalled_clients_fit_the_smallest_budget_beside_a_full_store(full_server: tuple[int, int], name: str) -> None:
    pid, port = full_server
    connections, make = STALLS[name]
    start = make()
    before = heap_bytes(pid)
    with ExitStack() as stack:
        for _ in range(connections):
            link = stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))
            # The server disconnects those for which it has no memory.
            with suppress(ConnectionError):
                link.sendall(start)
        assert b"status" in exchange(pid, port, framed(b'{"type":"GET","key":"none"}'))[0]
        # The limit for short inputs is 11 MiB.
        assert heap_bytes(pid) - before < 25 * MIB
