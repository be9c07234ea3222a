"""Runs `star keys import-minio`, and asks a server what a key may do."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from checks import from_now
from gateway import Gateway, Key
from policies import Json, policy, statement
from raw_http import Response, fetch, send
from signer import Signer
from times import TIMEOUT

#: Each has versioning, and `vault` has object lock.
BUCKETS = ("docs", "home", "app-logs", "vault")
FOLDERS = ("docs/open/", "docs/secret/", "home/ann/", "app-logs/", "vault/")
#: The objects in each folder, with their tags.
OBJECTS = {"plain": "", "public": "public=yes&team=a", "private": "private=yes"}
#: Its name is in the table's requests, but it exists only for a moment.
NEW_BUCKET = "app-new"

TAGS = "<Tagging><TagSet><Tag><Key>team</Key><Value>a</Value></Tag></TagSet></Tagging>"
VERSIONING = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
LIFECYCLE = (
    "<LifecycleConfiguration><Rule><ID>x</ID><Status>Enabled</Status><Filter><Prefix>none/</Prefix></Filter>"
    "<Expiration><Days>9</Days></Expiration></Rule></LifecycleConfiguration>"
)


def allow(actions: str, *resources: str, **more: object) -> Json:
    return statement("Allow", actions, *resources, principal=None, **more)


def deny(actions: str, *resources: str, **more: object) -> Json:
    return statement("Deny", actions, *resources, principal=None, **more)


def key_of(name: str) -> Key:
    return Key(name, hashlib.md5(name.encode()).hexdigest())


@dataclass
class Imported:
    """A finished import. `keys` has the result for each id."""

    code: int
    keys: dict[str, Json]

    def listed(self) -> dict[str, str]:
        return {id: row["outcome"] for id, row in self.keys.items() if row["problems"]}


def import_users(gateway: Gateway, *words: str | Path, **variables: str) -> Imported:
    command = gateway.star_command("--json", "keys", "import-minio", *map(str, words))
    environment = {**os.environ, **variables}
    done = subprocess.run(
        command, cwd=gateway.directory, env=environment, capture_output=True, text=True, timeout=TIMEOUT
    )
    assert '"keys"' in done.stdout, done
    keys = {row["id"]: row for row in json.loads(done.stdout)["keys"]}
    assert not any(key_of(id).secret in done.stdout + done.stderr for id in keys)
    return Imported(done.returncode, keys)


@dataclass
class Caller:
    server: Gateway
    key: Key

    def __call__(self, method: str, target: str, body: str = "", **headers: str) -> Response:
        """A header's name has `_` for `-`, and lacks `x-amz-`."""
        sent = {f"x-amz-{name.replace('_', '-')}": value for name, value in headers.items() if value}
        sent["content-md5"] = base64.b64encode(hashlib.md5(body.encode()).digest()).decode()
        return send(self.server, Signer(self.server, self.key).request(method, f"/{target}", body.encode(), sent))

    def presigned(self, method: str, target: str) -> Response:
        return fetch(self.server, Signer(self.server, self.key).url(method, f"/{target}"), method)


Results = Iterator[tuple[str, Response]]


def on_bucket(ask: Caller, bucket: str) -> Results:
    yield "HEAD", ask("HEAD", bucket)
    listings = ["list-type=2", "prefix=", "delimiter=%2F&prefix=", "prefix=ann%2F", "max-keys=5", "max-keys=500"]
    for query in (*listings, "versions", "prefix=ann%2F&versions", "uploads", "location", "policyStatus", "cors"):
        yield f"GET ?{query}", ask("GET", f"{bucket}?{query}")
    unused = policy(statement("Deny", "GetObject", f"{bucket}/none/*", principal={"AWS": ["*"]}))
    for setting, body in {"versioning": VERSIONING, "tagging": TAGS, "lifecycle": LIFECYCLE, "policy": unused}.items():
        yield f"PUT ?{setting}", ask("PUT", f"{bucket}?{setting}", body)
        yield f"GET ?{setting}", ask("GET", f"{bucket}?{setting}")
        if setting != "versioning":
            yield f"DELETE ?{setting}", ask("DELETE", f"{bucket}?{setting}")
    yield "GET ?object-lock", ask("GET", f"{bucket}?object-lock")
    yield "GET ?acl", ask("GET", f"{bucket}?acl")
    yield "PUT ?acl", ask("PUT", f"{bucket}?acl", acl="private")
    yield "DELETE", ask("DELETE", bucket)


def on_objects(ask: Caller, root: Caller, folder: str) -> Results:
    bucket, _, prefix = folder.partition("/")
    new, scratch = f"{folder}new", f"{folder}scratch"
    version = f"versionId={root('HEAD', f'{folder}plain').headers['x-amz-version-id']}"
    for name in OBJECTS:
        yield f"GET {name}", ask("GET", folder + name)
        yield f"copy of {name}", ask("PUT", new, copy_source=folder + name)
    yield "HEAD", ask("HEAD", f"{folder}plain")
    for query in (version, "tagging", f"tagging&{version}", "acl"):
        yield f"GET ?{query.split('=')[0]}", ask("GET", f"{folder}plain?{query}")
    for query in ("attributes", f"attributes&{version}"):
        yield f"GET ?{query.split('=')[0]}", ask("GET", f"{folder}plain?{query}", object_attributes="ETag")
    yield "copy of a version", ask("PUT", new, copy_source=f"{folder}plain?{version}")
    yield "presigned GET", ask.presigned("GET", f"{folder}plain")
    if bucket != "vault":
        yield "presigned PUT", ask.presigned("PUT", new)
    yield "PUT", ask("PUT", new, "data")
    yield "PUT with tags", ask("PUT", new, "data", tagging="team=a")
    yield "PUT with an ACL", ask("PUT", new, "data", acl="public-read")
    yield "PUT of the folder", ask("PUT", folder if prefix else f"{folder}folder/")

    version = f"versionId={root('PUT', scratch, 'data').headers['x-amz-version-id']}"
    yield "PUT ?acl", ask("PUT", f"{scratch}?acl", acl="private")
    for query in ("tagging", f"tagging&{version}"):
        yield f"PUT ?{query.split('=')[0]}", ask("PUT", f"{scratch}?{query}", TAGS)
        yield f"DELETE ?{query.split('=')[0]}", ask("DELETE", f"{scratch}?{query}")
    yield "DELETE", ask("DELETE", scratch)
    yield "DELETE ?versionId", ask("DELETE", f"{scratch}?{version}")
    yield "POST ?delete", ask("POST", f"{bucket}?delete", f"<Delete><Object><Key>{prefix}new</Key></Object></Delete>")


def on_uploads(ask: Caller, root: Caller, folder: str) -> Results:
    tags, target = {"tagging": "team=a"}, f"{folder}large"

    def begin() -> str:
        own = ask("POST", f"{target}?uploads", **tags)
        begun = own if own.status == 200 else root("POST", f"{target}?uploads", **tags)
        upload = re.findall("<UploadId>(.*)</UploadId>", begun.body.decode())
        return f"{target}?uploadId={upload[0].replace('=', '%3D')}"

    yield "POST ?uploads", ask("POST", f"{target}?uploads")
    upload = begin()
    yield "PUT of a part", ask("PUT", f"{upload}&partNumber=2", "data")
    yield "PUT of a part with tags", ask("PUT", f"{upload}&partNumber=2", "data", **tags)
    yield "copy into a part", ask("PUT", f"{upload}&partNumber=3", copy_source=f"{folder}plain")
    yield "list of parts", ask("GET", upload)
    part = f"<PartNumber>1</PartNumber><ETag>{root('PUT', f'{upload}&partNumber=1', 'data').headers['etag']}</ETag>"
    yield "completion", ask("POST", upload, f"<CompleteMultipartUpload><Part>{part}</Part></CompleteMultipartUpload>")
    yield "abort", ask("DELETE", begin())


def on_locks(ask: Caller, root: Caller) -> Results:
    target = "vault/locked"
    until, later = (from_now(days=days).strftime("%Y-%m-%dT%H:%M:%S.000Z") for days in (1, 2))
    lock = {"object_lock_mode": "GOVERNANCE", "object_lock_retain_until_date": until}
    yield "PUT with a retention", ask("PUT", target, "data", **lock)
    yield "PUT with a legal hold", ask("PUT", target, "data", object_lock_legal_hold="ON")
    root("PUT", target, "data", object_lock_legal_hold="ON", **lock)
    retention = f"<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>{later}</RetainUntilDate></Retention>"
    for query, body in {"retention": retention, "legal-hold": "<LegalHold><Status>OFF</Status></LegalHold>"}.items():
        yield f"GET ?{query}", ask("GET", f"{target}?{query}")
        yield f"PUT ?{query}", ask("PUT", f"{target}?{query}", body)
    version = root("PUT", target, "data", **lock).headers["x-amz-version-id"]
    yield "DELETE with a bypass", ask("DELETE", f"{target}?versionId={version}", bypass_governance_retention="true")


def table(server: Gateway, key: Key, root_key: Key) -> dict[str, int]:
    """Returns the status of each operation. It is 403 for every refusal, and for a bucket that the list omits."""
    ask, root = Caller(server, key), Caller(server, root_key)
    parts = [(bucket, on_bucket(ask, bucket)) for bucket in BUCKETS]
    parts += [(folder, run(ask, root, folder)) for folder in FOLDERS for run in (on_objects, on_uploads)]
    parts.append(("vault/", on_locks(ask, root)))
    statuses = {
        f"{place}: {name}": 403 if response.error[1] in ("AccessDenied", "InvalidAccessKeyId") else response.status
        for place, results in parts
        for name, response in results
    }
    listing = ask("GET", "")
    statuses["list of buckets"] = listing.status
    for bucket in BUCKETS:
        statuses[f"{bucket}: is listed"] = 200 if f"<Name>{bucket}</Name>".encode() in listing.body else 403
    for name, has_lock in (("new bucket", ""), ("new bucket with object lock", "true")):
        statuses[name] = ask("PUT", NEW_BUCKET, bucket_object_lock_enabled=has_lock).status
        root("DELETE", NEW_BUCKET)
    return statuses
