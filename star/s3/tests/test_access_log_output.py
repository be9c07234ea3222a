"""Tests of the access log's output: rotation, and files or pipes that are slow, full or broken."""

from __future__ import annotations

import fcntl
import json
import os
import resource
import subprocess
from collections.abc import Iterable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from urllib.request import urlopen

from buckets import Bucket
from gateway import ADMIN, FLAGS, STAR, Gateway, running
from logs import parse_lines, read_lines
from raw_http import Connection, Request, fetch, send
from signer import Signer
from times import TIMEOUT, wait_until

ENVIRONMENT = {**os.environ, "STAR_S3_ACCESS_KEY": ADMIN.id, "STAR_S3_SECRET_KEY": ADMIN.secret}


def command(gateway: Gateway, log: Path | str, *flags: str) -> list[str]:
    """Returns the command of another gateway to the same store."""
    return gateway.star_command("s3", *FLAGS, "--access-log", str(log), *flags)


def logging_to(gateway: Gateway, log: Path) -> AbstractContextManager[Gateway]:
    return running(command(gateway, log), log.parent, ENVIRONMENT)


def get_each(gateway: Gateway, keys: Iterable[object]) -> None:
    with Connection(gateway) as connection:
        for key in keys:
            assert connection.send(Request("GET", f"/none/{key}", {"host": gateway.host})).status == 403


def keys_in(path: Path) -> list[int]:
    return [int(line["key"]) for line in read_lines(path)]


def test_the_file_is_appended_to_reopened_and_flushed_at_the_stop(gateway: Gateway, tmp_path: Path) -> None:
    log = tmp_path / "access"
    log.write_text('{"cut": "of')
    with logging_to(gateway, log) as other:
        get_each(other, [1])
        wait_until(lambda: log.read_text().count("\n") == 2)
        log.rename(tmp_path / "access.1")
        get_each(other, [2])
        wait_until(lambda: keys_in(log) == [2])
        log.rename(tmp_path / "access.2")
        log.touch()
        get_each(other, [3])
    old, new = (tmp_path / "access.1").read_text().splitlines()
    assert old == '{"cut": "of' and json.loads(new)["key"] == "1"
    assert keys_in(tmp_path / "access.2") == [2] and keys_in(log) == [3]


def test_lines_stay_whole_after_short_writes(gateway: Gateway, tmp_path: Path) -> None:
    log = tmp_path / "access"
    unlimited = resource.RLIM_INFINITY

    def fill(other: Gateway, keys: range) -> None:
        limit = log.stat().st_size + 10_000
        resource.prlimit(other.pid, resource.RLIMIT_FSIZE, (limit, unlimited))
        get_each(other, keys)
        wait_until(lambda: log.stat().st_size == limit)

    with logging_to(gateway, log) as other:
        fill(other, range(100))
        wait_until(lambda: "cannot write the access log" in next(tmp_path.glob("*.log")).read_text())
        resource.prlimit(other.pid, resource.RLIMIT_FSIZE, (unlimited, unlimited))
        wait_until(lambda: keys_in(log) == list(range(100)))
        fill(other, range(100, 200))
    keys = keys_in(log)
    assert log.read_bytes().endswith(b"}\n") and 100 < len(keys) < 200 and keys == list(range(len(keys)))
    assert "may lack its last lines" in next(tmp_path.glob("*.log")).read_text()


def test_unread_pipes_stop_nothing_and_dropped_lines_are_counted(
    gateway: Gateway, bucket: Bucket, tmp_path: Path
) -> None:
    log = tmp_path / "access"
    errors = tmp_path / "errors"
    os.mkfifo(log)
    os.mkfifo(errors)
    received = {log: bytearray(), errors: bytearray()}
    readers = {errors: os.open(errors, os.O_RDONLY | os.O_NONBLOCK)}
    fcntl.fcntl(readers[errors], fcntl.F_SETPIPE_SZ, 4096)

    def receive(path: Path) -> bytes:
        with suppress(BlockingIOError):
            while piece := os.read(readers[path], 1 << 20):
                received[path] += piece
        return bytes(received[path])

    words = command(gateway, log, "--set", "admin.listen=127.0.0.1:0")
    try:
        with running(["sh", "-c", 'exec "$@" 2> errors', "sh", *words], tmp_path, ENVIRONMENT) as other:
            # The first requests fill stderr. Each of the others takes 6 KB of the log's buffer.
            for _ in range(50):
                assert send(other, Signer(other).request("DELETE", f"/{bucket.name}?tagging")).status == 204
            get_each(other, ["%01" * 1024] * 1000)
            with urlopen(f"{other.ready['console'].rstrip('/')}/metrics", timeout=TIMEOUT) as response:
                (sample,) = (line for line in response if line.startswith(b"star_s3_access_log_dropped_lines_total"))

            readers[log] = os.open(log, os.O_RDONLY | os.O_NONBLOCK)
            fcntl.fcntl(readers[log], fcntl.F_SETPIPE_SZ, 1 << 20)
            wait_until(lambda: b'"dropped_lines"' in receive(log))
            lines = parse_lines(receive(log))
            dropped = sum(line.get("dropped_lines", 0) for line in lines)
            assert 0 < int(sample.split()[-1]) <= dropped == 1050 - sum("request_id" in line for line in lines)
            wait_until(lambda: b"the access log drops lines" in receive(errors))
            assert receive(errors).count(b"DeleteBucketTagging") == 50

            # The stop does not wait for a reader that has stalled.
            get_each(other, ["%01" * 1024] * 200)
        assert b"may lack its last lines" in receive(errors)
    finally:
        for reader in readers.values():
            os.close(reader)


def test_stdout_gets_the_lines_after_the_report(gateway: Gateway, tmp_path: Path) -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen(command(gateway, "-"), cwd=tmp_path, env=ENVIRONMENT, stdin=pipe, stdout=pipe) as process:
        assert process.stdout is not None
        other = Gateway(process.pid, tmp_path, json.loads(process.stdout.readline()))
        response = fetch(other, "/none/k")
        assert json.loads(process.stdout.readline())["request_id"] == response.headers["x-amz-request-id"]
        process.stdout.close()
        get_each(other, range(10))
    assert process.returncode == 0 and not (tmp_path / "-").exists()


def test_an_unwritable_path_ends_the_start(tmp_path: Path) -> None:
    words = [STAR, "s3", "--single", "--temporary", *FLAGS, "--access-log", "missing/access"]
    done = subprocess.run(
        words, cwd=tmp_path, env=ENVIRONMENT, input="", capture_output=True, text=True, timeout=TIMEOUT
    )
    assert done.returncode == 1 and "cannot open the access log missing/access: No such file" in done.stderr, done
