"""A data directory of `star s3 --single` that release 0.1.2 wrote, and what that release showed of it.

Its key folder protects nothing else. To write both again: STAR_PROGRAM=PATH_OF_0.1.2 python migrate_data.py
"""

from __future__ import annotations

import json
import tarfile
import tempfile
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from buckets import Bucket, tag_set
from gateway import S3, Gateway, single

ARCHIVE = Path(__file__).parent / "data" / "single-0.1.2.tar.xz"
DESCRIPTION = "description.json"


def describe(s3: S3) -> dict[str, Any]:
    """Returns what clients see of all buckets, in the types of JSON."""
    found: dict[str, Any] = {}
    for name in (entry["Name"] for entry in s3.list_buckets()["Buckets"]):
        bucket = Bucket(s3, name)
        page = bucket.list_object_versions()
        for version in page.get("Versions", []):
            names = {"Key": version["Key"], "VersionId": version["VersionId"]}
            answer = bucket.get_object(**names)
            del answer["ResponseMetadata"]
            version["read"] = {**answer, "Body": answer["Body"].read().decode()}
            version["tags"] = bucket.get_object_tagging(**names)["TagSet"]
        for marker in page.get("DeleteMarkers", []):
            # Nothing has the time of a native delete until a gateway records it.
            if marker["Key"] == "deleted natively":
                del marker["LastModified"]
        found[name] = {
            "versioning": bucket.get_bucket_versioning().get("Status"),
            "objects": {key: bucket.read(key).decode() for key in bucket.keys()},  # noqa: SIM118
            "versions": page.get("Versions", []),
            "markers": page.get("DeleteMarkers", []),
        }
    return dict(json.loads(json.dumps(found, default=datetime.timestamp)))


def unpack(directory: Path) -> dict[str, Any]:
    """Creates `directory/data`, and returns its description."""
    with tarfile.open(ARCHIVE) as archive:
        for member in archive:
            if content := archive.extractfile(member):
                path = directory / member.name
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                path.touch(mode=0o600)
                path.write_bytes(content.read())
    return dict(json.loads((directory / DESCRIPTION).read_text()))


def fill(gateway: Gateway) -> None:
    s3 = gateway.client()
    Bucket(s3, "plain").put("k", b"plain", Tagging="a=1")

    history = Bucket.create(s3, "history")
    for key in ("before versioning", "mixed"):
        history.put(key, b"from before versioning")
    history.set_versioning()
    for number in range(12):
        history.put("many", b"%d" % number)
    history.put_parts("mixed", b"one part", Metadata={"color": "red"}, ContentType="text/plain")
    history.delete("mixed")
    gateway.star("set", "history/mixed", "native, and recorded")
    history.put("mixed", b"newest")
    history.put_object_tagging(Key="mixed", VersionId="null", Tagging=tag_set(a="1"))
    for key in ("deleted", "deleted natively", "written natively"):
        history.put(key, b"older")
    history.delete("deleted")
    gateway.star("del", "history/deleted natively")
    gateway.star("set", "history/written natively", "native")

    suspended = Bucket.create(s3, "suspended")
    for number, status in enumerate(["Enabled", "Suspended", "Enabled"]):
        suspended.set_versioning(status).put("null in the middle", b"%d" % number)
    suspended.put("null marker")
    suspended.set_versioning("Suspended").delete("null marker")

    locked, until = (
        Bucket.create(s3, "locked", ObjectLockEnabledForBucket=True),
        datetime(2120, 1, 1, tzinfo=timezone.utc),
    )
    locked.put("k", b"held", ObjectLockLegalHoldStatus="ON")
    for mode in ("GOVERNANCE", "COMPLIANCE"):
        locked.put("k", mode.encode(), ObjectLockMode=mode, ObjectLockRetainUntilDate=until)


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        with single(directory, "--data", "data", "--bucket", "plain") as gateway:
            assert "0.1.2" in gateway.star("--version")
            fill(gateway)
            (directory / DESCRIPTION).write_text(json.dumps(describe(gateway.client())))
        with tarfile.open(ARCHIVE, "w:xz") as archive:
            for part in (DESCRIPTION, "data"):
                archive.add(directory / part, part)


if __name__ == "__main__":
    main()
