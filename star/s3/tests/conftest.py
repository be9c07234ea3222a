"""Fixtures of the gateway's tests. `scripts/python.sh test` runs them, and names the program in `STAR_PROGRAM`."""

from __future__ import annotations

import gc
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from buckets import Bucket
from gateway import S3, Gateway, single
from signer import Signer

# botocore's models are many small objects that live long. By default, the collector visits them again and again.
gc.set_threshold(20_000)


@pytest.fixture(scope="session")
def gateway() -> Iterator[Gateway]:
    """The gateway and store that most tests share. Each test has buckets of its own."""
    flags = ["--data", "data", "--domain", "localhost"]
    with tempfile.TemporaryDirectory() as directory, single(Path(directory), *flags) as started:
        yield started


@pytest.fixture(scope="session")
def s3(gateway: Gateway) -> S3:
    """A client with all rights."""
    return gateway.client()


@pytest.fixture(scope="session")
def second_s3(gateway: Gateway) -> Iterator[S3]:
    """A client of a second gateway to the shared store."""
    with gateway.another() as second:
        yield second.client()


@pytest.fixture
def unguarded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets native writes into the test's buckets, to make data that releases before 0.4.0 could store."""
    monkeypatch.setenv("STAR_S3_UNGUARDED", "")


@pytest.fixture
def bucket(s3: S3) -> Bucket:
    return Bucket.create(s3)


@pytest.fixture
def versioned(s3: S3) -> Bucket:
    return Bucket.create(s3).set_versioning()


@pytest.fixture(params=["plain", "versioned"])
def any_bucket(request: pytest.FixtureRequest, bucket: Bucket) -> Bucket:
    """Runs the test without and with versioning."""
    return bucket if request.param == "plain" else bucket.set_versioning()


@pytest.fixture(params=["s3", "s3v4"], ids=["V2", "V4"])
def presigning(request: pytest.FixtureRequest, gateway: Gateway, bucket: Bucket) -> Bucket:
    """`bucket` with a client for URLs and forms. Runs the test with each version of the signature."""
    return Bucket(gateway.client(signature_version=request.param), bucket.name)


@pytest.fixture
def signer(gateway: Gateway) -> Signer:
    return Signer(gateway)
