"""What the tests of backups and restores have in common."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from buckets import Bucket
from checks import etag
from gateway import S3, Gateway
from times import TIMEOUT


def contents(s3: S3) -> dict[str, object]:
    """Returns what clients see of all buckets."""
    found: dict[str, object] = {}
    for entry in s3.list_buckets()["Buckets"]:
        bucket = Bucket(s3, entry["Name"])
        page, status = bucket.list_object_versions(), bucket.get_bucket_versioning().get("Status")
        found[bucket.name] = (entry, status, bucket.keys(), page.get("Versions"), page.get("DeleteMarkers"))
        for version in page.get("Versions", []):
            names = {"Key": version["Key"], "VersionId": version["VersionId"]}
            answer, tags = bucket.get_object(**names), bucket.get_object_tagging(**names)["TagSet"]
            del answer["ResponseMetadata"]
            found[f"{bucket.name} {names}"] = (etag(answer.pop("Body").read()), answer, tags)
    return found


def attempt(gateway: Gateway, *words: str) -> subprocess.CompletedProcess[str]:
    """Runs `star` on the store. The command may fail."""
    command = gateway.star_command(*words)
    return subprocess.run(command, cwd=gateway.directory, capture_output=True, text=True, timeout=TIMEOUT)


@contextmanager
def paused_backup(gateway: Gateway, text: bytes) -> Iterator[None]:
    """Writes the backup `file` through a pipe, which stays full for the block. `text` begins a large value."""
    with subprocess.Popen(gateway.star_command("backup", "-"), stdout=subprocess.PIPE) as backup:
        assert backup.stdout
        start = b""
        while text not in start:
            start += (piece := backup.stdout.read(4096))
            assert piece
        yield
        (gateway.directory / "file").write_bytes(start + backup.stdout.read())
    assert backup.returncode == 0


def listed(done: subprocess.CompletedProcess[str], status: str) -> list[str]:
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    return sorted(line["key"].partition("/")[2] for line in lines if line["status"] == status and "key" in line)


def leave_newer(gateway: Gateway, *flags: str) -> str:
    """Restores `file` where newer versions stay current, and returns the summary."""
    done = attempt(gateway, "restore", "file", *flags)
    assert done.returncode == 1 and "use --revert" in done.stderr, done.stderr
    return done.stdout


def bodies(bucket: Bucket, key: str) -> list[bytes]:
    """Returns the contents of a key's versions, the newest first."""
    return [bucket.read(key, VersionId=version) for version in bucket.versions(Prefix=key)]


def flip(path: Path, text: bytes) -> bool:
    """Flips a bit of `text` in a file, and returns whether the file has it."""
    stored = bytearray(path.read_bytes())
    if (at := stored.find(text)) >= 0:
        stored[at] ^= 1
        path.write_bytes(stored)
    return at >= 0
