"""A client that changes a versioned bucket, and checks a bucket against the record of those changes."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from botocore.exceptions import ClientError, HTTPClientError
from botocore.exceptions import ConnectionError as NoConnection
from buckets import Bucket
from recorded_clients import KIB, MIB, digest, new_value

KEYS = [f"doc/{number}" for number in range(12)]


@dataclass
class Change:
    """A write, or without `value` a delete marker. Times are in nanoseconds, and infinite without a response."""

    key: str
    value: str | None
    call: float
    ret: float = math.inf
    id: str | None = None
    removal_call: float = math.inf
    removal_ret: float = math.inf


def value_of(bucket: Bucket, key: str, **options: object) -> str | None:
    try:
        return digest(bucket.read(key, **options))
    except ClientError as error:
        if error.response["Error"]["Code"] != "NoSuchKey":
            raise
        return None


class RecordedVersions:
    """One thread calls `step`. The client does not retry, so each request adds at most one version."""

    def __init__(self, bucket: Bucket, seed: str) -> None:
        self.bucket, self.draw = bucket, random.Random(seed)
        self.changes: list[Change] = []
        self.failures = 0
        #: Whether the test has stopped the gateway. Otherwise a request may fail only with status 503.
        self.is_gateway_restarting = False

    @contextmanager
    def tolerating_outages(self) -> Iterator[None]:
        was_restarting = self.is_gateway_restarting
        try:
            yield
        except ClientError as error:
            if error.response["ResponseMetadata"]["HTTPStatusCode"] != 503:
                raise
            self.failures += 1
        except (HTTPClientError, NoConnection):
            if not was_restarting and not self.is_gateway_restarting:
                raise
            self.failures += 1

    def write(self, key: str, *parts: bytes) -> None:
        """Adds a delete marker if there is no part, and makes a multipart upload of several."""
        change = Change(key, digest(b"".join(parts)) if parts else None, time.monotonic_ns())
        self.changes.append(change)
        with self.tolerating_outages():
            if len(parts) > 1:
                response = self.bucket.put_parts(key, *parts)
            else:
                response = self.bucket.put(key, *parts) if parts else self.bucket.delete(key)
            change.id, change.ret = response["VersionId"], time.monotonic_ns()

    def write_in_parts(self, key: str) -> None:
        self.write(key, new_value(self.draw, 5 * MIB), new_value(self.draw, KIB))

    def step(self) -> None:
        """Changes a key, removes its oldest version if it has many, and reads it."""
        key, choice = self.draw.choice(KEYS), self.draw.random()
        if choice < 0.02:
            self.write_in_parts(key)
        elif choice < 0.15:
            self.write(key)
        else:
            self.write(key, new_value(self.draw, self.draw.choice([100, 3 * KIB, 80 * KIB, 600 * KIB])))
        kept = [change for change in self.changes if change.key == key and change.id and change.removal_ret == math.inf]
        if len(kept) > 4:
            kept[0].removal_call = min(kept[0].removal_call, time.monotonic_ns())
            with self.tolerating_outages():
                self.bucket.delete(key, VersionId=kept[0].id)
                kept[0].removal_ret = time.monotonic_ns()
        with self.tolerating_outages():
            call = time.monotonic_ns()
            self.check_current(key, value_of(self.bucket, key), call, time.monotonic_ns())

    def check_current(self, key: str, value: str | None, start: float, end: float) -> None:
        """Fails unless `value` may have been the key's current one at some time from `start` to `end`."""
        changes = [change for change in self.changes if change.key == key and change.call <= end]
        earlier = [None, *(change.value for change in changes if change.ret < start)]
        allowed = [earlier[-1], *(change.value for change in changes if change.ret >= start)]
        assert value in allowed, f"the current version of {key} is {value}, and not one of {allowed}"

    def check_versions(self, key: str, found: dict[str, str | None], start: float, end: float) -> None:
        """Checks a key's values by their version ids. Those that are not delete markers come newest first."""
        changes = [change for change in self.changes if change.key == key and change.call <= end]
        for change in changes:
            if change.id in found:
                assert found[change.id] == change.value, f"{change} has the value {found[change.id]}"
                assert change.removal_ret >= start, f"{change} has returned after its removal"
            else:
                assert change.ret >= start or change.removal_call <= end, f"{change} is lost"
        acknowledged = [change.id for change in changes if change.id in found and change.value]
        assert acknowledged[::-1] == [id for id in found if id in acknowledged], f"{key} has another order: {found}"
        unanswered = [change.value for change in changes if change.id is None]
        for id in found.keys() - {change.id for change in changes}:
            assert found[id] in unanswered, f"no request has written version {id} of {key}"
            unanswered.remove(found[id])

    def check_bucket(self, bucket: Bucket, start: float, end: float) -> None:
        """Fails unless each version is in a state that it may have had at some time from `start` to `end`."""
        entries = [entry for page in bucket.version_pages(1000) for entry in page]
        assert {entry["Key"] for entry in entries} <= set(KEYS)
        for key in KEYS:
            found = {
                entry["VersionId"]: value_of(bucket, key, VersionId=entry["VersionId"]) if "ETag" in entry else None
                for entry in entries
                if entry["Key"] == key
            }
            self.check_current(key, value_of(bucket, key), start, end)
            self.check_versions(key, found, start, end)
