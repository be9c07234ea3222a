"""Runs `star s3 import`, and compares two servers through S3 alone."""

from __future__ import annotations

import hashlib
import hmac
import http.client
import json
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote
from xml.etree import ElementTree

from botocore.exceptions import ClientError
from buckets import Bucket
from gateway import ADMIN, Gateway, Key
from times import TIMEOUT

SETTINGS = {
    "get_bucket_versioning": "Status",
    "get_object_lock_configuration": "ObjectLockConfiguration",
    "get_bucket_tagging": "TagSet",
    "get_bucket_cors": "CORSRules",
    "get_bucket_lifecycle_configuration": "Rules",
    "get_bucket_policy": "Policy",
    "get_public_access_block": "PublicAccessBlockConfiguration",
    "get_bucket_ownership_controls": "OwnershipControls",
}
HEADERS = re.compile(
    "etag|last-modified|expires|cache-control|content-.*|x-amz-(meta-.*|object-lock-.*|checksum-(crc|sha).*)"
)


class LightClient(threading.local):
    """Signs and sends requests about objects, for a tenth of boto3's CPU time. Each thread has its own connection."""

    def __init__(self, bucket: Bucket, key: Key = ADMIN) -> None:
        self.bucket, self.key = bucket.name, key
        self.host = bucket.s3.meta.endpoint_url.removeprefix("http://")
        self.connection = http.client.HTTPConnection(self.host, timeout=TIMEOUT)

    def send(
        self, method: str, key: str, query: str = "", headers: dict[str, str] | None = None, body: bytes | None = None
    ) -> http.client.HTTPResponse:
        """Returns a successful response, which the caller must read. The query must be sorted and encoded."""
        now, path = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), quote(f"/{self.bucket}/{key}")
        sent = {"host": self.host, "x-amz-date": now, "x-amz-content-sha256": "UNSIGNED-PAYLOAD", **(headers or {})}
        names, scope = ";".join(sorted(sent)), f"{now[:8]}/us-east-1/s3/aws4_request"
        lines = "".join(f"{name}:{sent[name]}\n" for name in sorted(sent))
        request = hashlib.sha256("\n".join([method, path, query, lines, names, "UNSIGNED-PAYLOAD"]).encode())
        signature = f"AWS4{self.key.secret}".encode()
        for text in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{request.hexdigest()}"]:
            signature = hmac.digest(signature, text.encode(), "sha256")
        fields = f"Credential={self.key.id}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
        self.connection.request(
            method, f"{path}?{query}", body, {**sent, "authorization": f"AWS4-HMAC-SHA256 {fields}"}
        )
        response = self.connection.getresponse()
        assert response.status < 300, (key, response.status, response.read())
        return response


@dataclass
class Run:
    """A finished import."""

    code: int
    summary: dict[str, int]
    problems: list[dict[str, str]]
    errors: str

    def listed(self) -> list[tuple[str, str]]:
        """Returns the kind of each problem, with its key or setting."""
        return sorted((it["kind"], it.get("key") or it.get("setting", "")) for it in self.problems)


def start_import(target: Gateway, *words: str, key: Key = ADMIN, **variables: str) -> subprocess.Popen[str]:
    command = target.star_command("--json", "s3", "import", *words)
    environment, pipe = {**key.environment(), **variables}, subprocess.PIPE
    return subprocess.Popen(command, cwd=target.directory, env=environment, stdout=pipe, stderr=pipe, text=True)


def finish(process: subprocess.Popen[str], seconds: float = TIMEOUT) -> Run:
    try:
        output, errors = process.communicate(timeout=seconds)
    finally:
        process.kill()
    assert "panicked" not in errors, errors
    lines = [json.loads(line) for line in output.splitlines()]
    summary: dict[str, int] = next((line["summary"] for line in lines if "summary" in line), {})
    if summary and process.returncode == 0:
        assert summary["listed"] == sum(summary[name] for name in ("copied", "unchanged", "updated", "vanished"))
    return Run(process.returncode, summary, [line["problem"] for line in lines if "problem" in line], errors)


def setting(bucket: Bucket, method: str) -> object:
    try:
        value = getattr(bucket, method)().get(SETTINGS[method])
    except ClientError as error:
        assert error.response["ResponseMetadata"]["HTTPStatusCode"] in (404, 501), error
        return None
    if method == "get_bucket_policy":
        # MinIO returns the items of each list in any order.
        return json.loads(value, object_hook=lambda it: {name: _sorted(item) for name, item in it.items()})
    return value


def _sorted(value: object) -> object:
    return sorted(value, key=repr) if isinstance(value, list) else value


def describe(client: LightClient, key: str, version_id: str) -> dict[str, object]:
    response = client.send("GET", key, f"versionId={version_id}", {"x-amz-checksum-mode": "ENABLED"})
    seen: dict[str, object] = {
        name.lower(): it for name, it in response.getheaders() if HEADERS.fullmatch(name.lower())
    }
    digest = hashlib.sha256()
    while chunk := response.read(1 << 20):
        digest.update(chunk)
    if response.getheader("x-amz-tagging-count"):
        tagging = ElementTree.fromstring(client.send("GET", key, f"tagging=&versionId={version_id}").read())
        seen["tags"] = {tag.findtext("{*}Key"): tag.findtext("{*}Value") for tag in tagging.iterfind("*/{*}Tag")}
    return {"sha256": digest.hexdigest(), **seen}


def snapshot(bucket: Bucket, key: Key) -> dict[object, object]:
    """Returns all that a client can see of a bucket. It reads every byte of every version."""
    seen: dict[object, Any] = {method: setting(bucket, method) for method in SETTINGS}
    versions = []
    for page in bucket.pages("list_object_versions"):
        for kind in ("Versions", "DeleteMarkers"):
            for row in page.get(kind, []):
                listed = [row.get(name) for name in ("VersionId", "LastModified", "IsLatest")]
                seen.setdefault((kind, row["Key"]), []).append(listed)
        versions += [(row["Key"], row["VersionId"]) for row in page.get("Versions", [])]
    for page in bucket.pages("list_objects_v2"):
        for row in page.get("Contents", []):
            seen["current", row["Key"]] = [row[name] for name in ("ETag", "Size", "LastModified")]
    client = LightClient(bucket, key)
    with ThreadPoolExecutor(4) as pool:
        described = pool.map(lambda version: describe(client, *version), versions)
        seen.update({("version", *version): it for version, it in zip(versions, described, strict=True)})
    return seen


def differences(source: Bucket, target: Bucket, source_key: Key = ADMIN) -> list[str]:
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(snapshot, (source, target), (source_key, ADMIN))
    names = [name for name in {**first, **second} if first.get(name) != second.get(name)]
    return [f"{name}: {first.get(name)} != {second.get(name)}" for name in names]
