"""Assertions, races and test data."""

from __future__ import annotations

import base64
import hashlib
import random
import threading
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime, timedelta, timezone

import pytest
from botocore.exceptions import ClientError

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
ALGORITHMS = ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"]


@contextmanager
def refused(status: int, *codes: str) -> Iterator[pytest.ExceptionInfo[ClientError]]:
    """Expects an S3 error with this HTTP status, and with one of `codes` if there are any."""
    with pytest.raises(ClientError) as raised:
        yield raised
    answer = raised.value.response
    assert answer["ResponseMetadata"]["HTTPStatusCode"] == status, answer["Error"]
    assert not codes or answer["Error"]["Code"] in codes, answer["Error"]


def outcome(call: Callable[[], object]) -> str:
    """Returns "OK", or the code of the S3 error that the call raises."""
    try:
        call()
    except ClientError as error:
        return str(error.response["Error"]["Code"])
    return "OK"


def race(*calls: Callable[[], object]) -> list[str]:
    """Starts all calls at once, and returns the outcome of each."""
    barrier = threading.Barrier(len(calls))

    def start(call: Callable[[], object]) -> str:
        barrier.wait()
        return outcome(call)

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(start, calls))


def from_now(**offset: float) -> datetime:
    """Returns a time in whole seconds. It takes the arguments of `timedelta`."""
    return (datetime.now(timezone.utc) + timedelta(**offset)).replace(microsecond=0)


def data(size: int, seed: int = 0) -> bytes:
    return random.Random(f"{size} {seed}").randbytes(size)


def etag(body: bytes) -> str:
    return f'"{hashlib.md5(body).hexdigest()}"'


def reflected_crc(body: bytes, polynomial: int, size: int) -> bytes:
    """Computes a CRC of `size` bytes bit by bit, which is fast enough for small bodies only."""
    crc = ones = (1 << 8 * size) - 1
    for byte in body:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (polynomial if crc & 1 else 0)
    return (crc ^ ones).to_bytes(size, "big")


def digest(algorithm: str, body: bytes) -> bytes:
    if algorithm == "CRC32":
        return zlib.crc32(body).to_bytes(4, "big")
    if algorithm == "CRC32C":
        return reflected_crc(body, 0x82F63B78, 4)
    if algorithm == "CRC64NVME":
        return reflected_crc(body, 0x9A6C9329AC4BC9B5, 8)
    return hashlib.new(algorithm.lower(), body).digest()


def checksum(algorithm: str, body: bytes) -> str:
    """Returns a digest as headers carry it."""
    return base64.b64encode(digest(algorithm, body)).decode()
