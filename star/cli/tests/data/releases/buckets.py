"""Fills buckets through a gateway, and records the requests with which a test checks them."""

from __future__ import annotations

import base64
import hashlib
import hmac
import http.client
import json
import re
import time
from contextlib import closing
from urllib.parse import parse_qsl, quote, urlencode

from objects import repeated
from servers import GATEWAY_PORT, HOST, ROOT, Json, Site

PART_BYTES = 5 << 20
HEADERS = re.compile("etag|last-modified|content-type|cache-control|x-amz-(meta-.*|version-id|object-lock-.*)")
TAGS = "<Tagging><TagSet><Tag><Key>team</Key><Value>web</Value></Tag></TagSet></Tagging>"
CORS = (
    "<CORSConfiguration><CORSRule><AllowedOrigin>https://example.com</AllowedOrigin>"
    "<AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>"
)
LIFECYCLE = (
    "<LifecycleConfiguration><Rule><ID>tmp</ID><Filter><Prefix>tmp/</Prefix></Filter><Status>Enabled</Status>"
    "<Expiration><Days>7</Days></Expiration></Rule></LifecycleConfiguration>"
)


def signed_headers(key: Json, method: str, target: str, headers: dict[str, str]) -> dict[str, str]:
    """Adds a signature of version 4."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    scope = [now[:8], "us-east-1", "s3", "aws4_request"]
    added = {"host": f"{HOST}:{GATEWAY_PORT}", "x-amz-date": now, "x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
    headers = dict(sorted({**headers, **added}.items()))
    path, _, query = target.partition("?")
    query = urlencode(sorted(parse_qsl(query, keep_blank_values=True)), quote_via=quote)
    lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
    request = "\n".join([method, path, query, lines, ";".join(headers), "UNSIGNED-PAYLOAD"])
    text = "\n".join(["AWS4-HMAC-SHA256", now, "/".join(scope), hashlib.sha256(request.encode()).hexdigest()])
    secret = f"AWS4{key['secret']}".encode()
    for part in scope:
        secret = hmac.digest(secret, part.encode(), "sha256")
    signature = hmac.digest(secret, text.encode(), "sha256").hex()
    fields = f"Credential={key['id']}/{'/'.join(scope)}, SignedHeaders={';'.join(headers)}, Signature={signature}"
    return {**headers, "authorization": f"AWS4-HMAC-SHA256 {fields}"}


def request(method: str, target: str, status: int = 200, key: str | None = "admin", **fields: object) -> Json:
    """Returns a step that sends a request, signed with `KEY.key`. `Request` in migrate/steps.rs has the fields."""
    return {"method": method, "target": target, "status": status, "key": key, **fields}


def literal(text: str) -> Json:
    return repeated(text.encode(), len(text))[1]


def policy(*statements: Json) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def statement(effect: str, action: str, resource: str, **fields: str) -> Json:
    return {"Effect": effect, "Action": f"s3:{action}", "Resource": f"arn:aws:s3:::{resource}", **fields}


def completion(etags: list[str]) -> str:
    parts = (f"<Part><PartNumber>{at}</PartNumber><ETag>{etag}</ETag></Part>" for at, etag in enumerate(etags, 1))
    return f"<CompleteMultipartUpload>{''.join(parts)}</CompleteMultipartUpload>"


class Buckets:
    """A client of the gateway, with the admin key."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.writes = 0

    def send(
        self, method: str, target: str, body: bytes | str = b"", headers: dict[str, str] | None = None
    ) -> tuple[dict[str, str], str]:
        """Sends a request that must succeed. Returns the headers and the body of the response."""
        body = body.encode() if isinstance(body, str) else body
        headers = {**(headers or {}), "content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}
        for _ in range(20):
            with closing(http.client.HTTPConnection(HOST, GATEWAY_PORT)) as connection:
                connection.request(
                    method, target, body, signed_headers(self.site.key("admin"), method, target, headers)
                )
                response = connection.getresponse()
                text = response.read().decode()
            if response.status < 300:
                return {name.lower(): value for name, value in response.getheaders()}, text
            # A gateway learns of a new key with a delay. Other errors may hide a write, so they are not retried.
            assert response.status == 403, f"{method} {target}: {response.status} {text}"
            time.sleep(1)
        raise AssertionError(f"{method} {target}: {text}")

    def create(self, bucket: str, headers: dict[str, str] | None = None) -> None:
        self.send("PUT", f"/{bucket}", headers=headers)
        self.site.buckets.append(bucket)

    def set_versioning(self, bucket: str, status: str) -> None:
        document = f"<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>"
        self.send("PUT", f"/{bucket}?versioning", document)

    def next_value(self, size: int) -> tuple[bytes, Json]:
        self.writes += 1
        return repeated(b"s3-%03d " % self.writes, size)

    def object_check(self, target: str, body: Json) -> Json:
        headers = {name: value for name, value in self.send("HEAD", target)[0].items() if HEADERS.fullmatch(name)}
        return request("GET", target, body=body, headers=headers)

    def document_check(self, target: str, *names: str) -> Json:
        """Returns a step that expects the same texts in the XML elements of these names."""
        text = self.send("GET", target)[1]
        elements = {name: re.findall(f"<{name}>([^<]*)</{name}>", text) for name in names}
        assert all(elements.values()), f"{target}: {text}"
        return request("GET", target, elements=elements)

    def put(self, path: str, size: int, headers: dict[str, str] | None = None) -> tuple[str, Json]:
        """Writes an object that stays. Returns the target of its version, and its value."""
        value, description = self.next_value(size)
        version = self.send("PUT", path, value, headers)[0].get("x-amz-version-id")
        target = f"{path}?versionId={version}" if version else path
        self.site.checks.append(self.object_check(target, description))
        return target, description

    def upload(self, path: str, sizes: list[int]) -> tuple[str, str, Json]:
        """Uploads parts. Returns the upload's target, the document that completes it, and the whole value."""
        value, description = self.next_value(sum(sizes))
        text = self.send("POST", f"{path}?uploads", headers={"content-type": "a/b", "x-amz-meta-by": "parts"})[1]
        target = f"{path}?uploadId={re.findall('<UploadId>([^<]*)', text)[0]}"
        etags = []
        for number, size in enumerate(sizes, 1):
            etags.append(self.send("PUT", f"{target}&partNumber={number}", value[:size])[0]["etag"])
            value = value[size:]
        return target, completion(etags), description

    def fill(self) -> None:
        self.fill_plain()
        self.fill_versions()
        self.fill_locked()
        if self.site.release >= (0, 2, 0):
            self.fill_public()

    def fill_plain(self) -> None:
        site = self.site
        self.create("plain")
        described = {"content-type": "text/x-star", "cache-control": "max-age=7", "x-amz-meta-by": "some one"}
        self.put("/plain/described", 100, {**described, "x-amz-tagging": "a=1&b=2"})
        self.put("/plain/empty", 0)
        self.put(f"/plain/{quote('ключ/a b')}", 5)
        for name, document in [("tagging", TAGS), ("cors", CORS), ("lifecycle", LIFECYCLE)]:
            self.send("PUT", f"/plain?{name}", document)
        target, document, value = self.upload("/plain/parts", [PART_BYTES, 9])
        self.send("POST", target, document)
        site.checks += [
            self.object_check("/plain/parts", value),
            self.document_check("/plain/described?tagging", "Key", "Value"),
            self.document_check("/plain?tagging", "Key", "Value"),
            self.document_check("/plain?cors", "AllowedOrigin", "AllowedMethod"),
            self.document_check("/plain?lifecycle", "ID", "Prefix", "Days"),
        ]
        target, document, value = self.upload("/plain/unfinished", [3000])
        site.checks_before += [
            self.document_check("/plain?uploads", "Key", "UploadId"),
            self.document_check(target, "PartNumber", "ETag", "Size"),
        ]
        site.changes.append(request("POST", target, send=document))
        site.checks_after.append(request("GET", "/plain/unfinished", body=value, headers={"x-amz-meta-by": "parts"}))

    def fill_versions(self) -> None:
        site = self.site
        listed = ["Key", "VersionId", "IsLatest", "LastModified", "ETag", "Size"]
        self.create("versions")
        value, before_versioning = self.next_value(17)
        self.send("PUT", "/versions/key", value)
        self.set_versioning("versions", "Enabled")
        tagged = self.put("/versions/key", 20)[0]
        self.send("PUT", f"{tagged}&tagging", TAGS)
        removed = self.send("PUT", "/versions/key", "removed")[0]["x-amz-version-id"]
        self.put("/versions/key", 70_000)
        current = self.put("/versions/key", 21)[1]
        self.send("DELETE", f"/versions/key?versionId={removed}")
        hidden = self.put("/versions/deleted", 22)[1]
        marker = self.send("DELETE", "/versions/deleted")[0]["x-amz-version-id"]
        self.put("/versions/untouched", 23)
        self.put("/versions/untouched", 24)

        self.create("suspended")
        self.set_versioning("suspended", "Enabled")
        self.put("/suspended/key", 25)
        self.set_versioning("suspended", "Suspended")
        self.put("/suspended/key", 26)

        site.checks += [
            self.object_check("/versions/key?versionId=null", before_versioning),
            request("GET", f"/versions/key?versionId={removed}", 404),
            self.document_check(f"{tagged}&tagging", "Key", "Value"),
            self.document_check("/versions?versions&prefix=untouched", *listed),
            self.document_check("/suspended?versions", *listed),
            self.document_check("/suspended?versioning", "Status"),
        ]
        site.checks_before += [
            self.object_check("/versions/key", current),
            request("GET", "/versions/deleted", 404),
            self.document_check("/versions?versions", *listed),
            self.document_check("/versions?list-type=2", "Key", "ETag", "Size"),
        ]
        site.changes += [
            request("PUT", "/versions/key", send="newest"),
            request("DELETE", f"/versions/deleted?versionId={marker}", 204),
        ]
        sizes = ["6", "21", "70000", "20", "17"]
        site.checks_after += [
            request("GET", "/versions/key", body=literal("newest")),
            request("GET", "/versions?versions&prefix=key", elements={"Size": sizes}),
            request("GET", "/versions/deleted", body=hidden),
        ]

    def fill_locked(self) -> None:
        self.create("locked", {"x-amz-bucket-object-lock-enabled": "true"})
        retention = {
            "x-amz-object-lock-mode": "COMPLIANCE",
            "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00Z",
        }
        for name, headers in [("held", {"x-amz-object-lock-legal-hold": "ON"}), ("retained", retention)]:
            self.site.checks.append(request("DELETE", self.put(f"/locked/{name}", 5, headers)[0], 403))

    def fill_public(self) -> None:
        """Adds a bucket policy and a quota, and from 0.3.0 on a client key with a policy."""
        site = self.site
        self.create("public")
        value = self.put("/public/open/a", 5)[1]
        self.put("/public/safe/a", 5)
        allow = statement("Allow", "GetObject", "public/open/*", Principal="*")
        self.send(
            "PUT", "/public?policy", policy(allow, statement("Deny", "DeleteObject", "public/safe/*", Principal="*"))
        )
        site.run("s3", "quota", "public", "--objects", "77")
        site.checks += [
            request("GET", "/public/open/a", key=None, body=value),
            request("GET", "/public/safe/a", 403, key=None),
            request("DELETE", "/public/safe/a", 403),
            request("GET", "/public?quota", contains="<Objects>77</Objects>"),
        ]
        if site.release >= (0, 3, 0):
            (ROOT / "app.json").write_text(policy(statement("Allow", "GetObject", "plain/described")))
            site.run("keys", "add", "app", "--policy", "app.json")
            site.checks += [request("GET", "/plain/described", key="app"), request("GET", "/plain/empty", 403, "app")]
