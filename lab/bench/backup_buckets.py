"""Writes the buckets, versions and locks of measure-backup.py through S3, and compares them."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple

from backup_objects import NATIVE, choose_share, generate, large_sizes
from backup_systems import MIB, S3
from botocore.exceptions import ClientError

PLAIN, VERSIONED, LOCKED = "plain", "versioned", "locked"
THREADS = 4
PART_BYTES = 8 * MIB
LARGE_BYTES_SHARE = 0.95
SETTINGS = [
    "get_bucket_versioning",
    "get_object_lock_configuration",
    "get_bucket_tagging",
    "get_bucket_cors",
    "get_bucket_lifecycle_configuration",
    "get_bucket_policy",
    "get_bucket_acl",
    "get_bucket_ownership_controls",
    "get_public_access_block",
]


class Version(NamedTuple):
    bucket: str
    key: str
    id: str

    def arguments(self) -> dict[str, str]:
        return {"Bucket": self.bucket, "Key": self.key, "VersionId": self.id}


def outcome(s3: S3, operation: str, **arguments: str) -> dict[str, Any]:
    """Returns the fields of a response, or the code of a 4xx error."""
    try:
        response: dict[str, Any] = getattr(s3, operation)(**arguments)
    except ClientError as error:
        if error.response["ResponseMetadata"]["HTTPStatusCode"] >= 500:
            raise
        return {"Error": error.response["Error"]["Code"]}
    del response["ResponseMetadata"]
    return response


def create_buckets(s3: S3, denied_key_id: str) -> None:
    for bucket in (NATIVE, PLAIN, VERSIONED, LOCKED):
        s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=bucket == LOCKED)
        s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "team", "Value": bucket}]})
    s3.put_bucket_versioning(Bucket=VERSIONED, VersioningConfiguration={"Status": "Enabled"})
    rule = {"ID": "old", "Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 90}}
    s3.put_bucket_lifecycle_configuration(Bucket=VERSIONED, LifecycleConfiguration={"Rules": [rule]})
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 7}}}
    s3.put_object_lock_configuration(Bucket=LOCKED, ObjectLockConfiguration=lock)
    s3.put_public_access_block(Bucket=LOCKED, PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
    cors = {"AllowedMethods": ["GET"], "AllowedOrigins": ["https://shop.example"]}
    s3.put_bucket_cors(Bucket=PLAIN, CORSConfiguration={"CORSRules": [cors]})
    deny = {"Effect": "Deny", "Principal": {"AWS": denied_key_id}, "Action": "s3:DeleteObject"}
    policy = {"Version": "2012-10-17", "Statement": [deny | {"Resource": f"arn:aws:s3:::{PLAIN}/*"}]}
    s3.put_bucket_policy(Bucket=PLAIN, Policy=json.dumps(policy))


class Buckets:
    """The versions of three buckets: one without versioning, one with it, and one with object lock."""

    def __init__(self, seed: int, count: int, total: int) -> None:
        self.seed = seed
        self.chooser = random.Random(f"{seed} buckets")
        large = large_sizes(self.chooser, int(total * LARGE_BYTES_SHARE))
        small_count = max(count - len(large), 1)
        small = [self.chooser.randint(0, 2 * (total - sum(large)) // small_count) for _ in range(small_count)]
        self.sizes = self.chooser.sample(small + large, len(small) + len(large))
        # Each version's size and label.
        self.versions: dict[Version, tuple[int, str]] = {}

    def total_bytes(self) -> int:
        return sum(size for size, _ in self.versions.values())

    def place(self, number: int) -> tuple[str, str]:
        """Of ten writes, one has no versions, six go to two versioned keys, and three to two locked keys."""
        group, kind = divmod(number, 10)
        bucket = PLAIN if kind == 0 else VERSIONED if kind <= 6 else LOCKED
        return bucket, f"folder {group % 16}/{group}-{kind % 2}.bin"

    def put(self, s3: S3, bucket: str, key: str, size: int, label: str) -> None:
        value = generate(size, self.seed, label)
        chooser = random.Random(label)
        place = {"Bucket": bucket, "Key": key}
        headers: dict[str, object] = {"ContentType": "image/png", "Metadata": {"label": label}}
        if chooser.random() < 0.2:
            headers |= {"Tagging": f"size={size}", "CacheControl": "max-age=60"}
        if bucket == LOCKED and chooser.random() < 0.5:
            until = datetime.now(timezone.utc) + timedelta(days=chooser.randint(1, 1000))
            headers |= {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": until}
        if bucket == LOCKED and chooser.random() < 0.2:
            headers["ObjectLockLegalHoldStatus"] = "ON"
        if size <= PART_BYTES:
            response = s3.put_object(Body=value, **place, **headers)
        else:
            place["UploadId"] = s3.create_multipart_upload(**place, **headers)["UploadId"]
            parts = []
            for number, start in enumerate(range(0, size, PART_BYTES), 1):
                part = s3.upload_part(PartNumber=number, Body=value[start : start + PART_BYTES], **place)
                parts.append({"PartNumber": number, "ETag": part["ETag"]})
            response = s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **place)
        self.versions[Version(bucket, key, response.get("VersionId", "null"))] = (size, label)

    def load(self, s3: S3) -> None:
        def write(number: int) -> None:
            bucket, key = self.place(number)
            self.put(s3, bucket, key, self.sizes[number], f"loaded {number}")
            if bucket != PLAIN and number % 23 == 0:
                s3.delete_object(Bucket=bucket, Key=key)

        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(write, range(len(self.sizes))))

    def write_one(self, s3: S3, turn: int) -> None:
        self.put(s3, VERSIONED, f"folder {turn % 16}/live", 500, f"written {turn}")

    def change(self, s3: S3, share: float) -> tuple[int, int]:
        """Writes a random share of the objects and of the bytes again. Returns how many of both."""
        chosen = choose_share(self.chooser, dict(enumerate(self.sizes)), share)[: round(len(self.sizes) * share)]
        for number in chosen:
            self.put(s3, *self.place(number), self.sizes[number], f"replaced {number}")
        return len(chosen), sum(self.sizes[number] for number in chosen)

    def describe(self, s3: S3) -> dict[object, object]:
        """Returns all that S3 shows of the buckets, and whether each version has the generated value."""
        found: dict[object, object] = {}
        listed: list[Version] = []
        for entry in s3.list_buckets()["Buckets"]:
            bucket = entry["Name"]
            found[bucket] = entry
            found |= {(bucket, operation): outcome(s3, operation, Bucket=bucket) for operation in SETTINGS}
            if bucket == NATIVE:
                continue
            pages = list(s3.get_paginator("list_object_versions").paginate(Bucket=bucket))
            for kind in ("Versions", "DeleteMarkers"):
                found[bucket, kind] = [version for page in pages for version in page.get(kind, [])]
            listed += [Version(bucket, v["Key"], v["VersionId"]) for page in pages for v in page.get("Versions", [])]

        def read(version: Version) -> dict[str, Any]:
            fields = outcome(s3, "get_object", **version.arguments())
            size, label = self.versions.get(version, (0, ""))
            value = fields.pop("Body").read() if "Body" in fields else None
            fields["is_generated"] = version in self.versions and value == generate(size, self.seed, label)
            if fields.get("TagCount"):
                fields["tags"] = outcome(s3, "get_object_tagging", **version.arguments())
            return fields

        with ThreadPoolExecutor(THREADS) as pool:
            found.update(zip(listed, pool.map(read, listed)))
        return found

    def differences(self, s3: S3, described: dict[object, object]) -> Iterator[str]:
        """Compares a cluster with the generated values, and with the description of another one."""
        found = self.describe(s3)
        for name in found.keys() | described.keys():
            if found.get(name) != described.get(name):
                yield f"{name} was {str(described.get(name))[:1000]}, and is {str(found.get(name))[:1000]}"
        for version in self.versions:
            fields = found.get(version)
            if not isinstance(fields, dict) or not fields["is_generated"]:
                yield f"{version} lacks its value"
