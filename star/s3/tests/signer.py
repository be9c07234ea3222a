"""AWS signatures V2 and V4, for requests that no SDK would send."""

from __future__ import annotations

import base64
import hashlib
import hmac
from email.utils import format_datetime
from urllib.parse import quote

from checks import from_now
from gateway import ADMIN, Gateway, Key
from raw_http import Request

ALGORITHM = "AWS4-HMAC-SHA256"
# The values of x-amz-content-sha256 that are not a hash.
UNSIGNED = "UNSIGNED-PAYLOAD"
SIGNED_CHUNKS = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
SIGNED_TRAILER = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"
UNSIGNED_TRAILER = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


class Signer:
    """Signs with a clock that is `minutes` ahead. Targets are percent-encoded, and header names are lower case."""

    def __init__(self, gateway: Gateway, key: Key = ADMIN, minutes: int = 0) -> None:
        self.host, self.key, self.time = gateway.host, key, from_now(minutes=minutes)
        self.date = self.time.strftime("%Y%m%dT%H%M%SZ")
        self.scope = f"{self.date[:8]}/us-east-1/s3/aws4_request"
        #: In which the headers are signed.
        self.encoding = "utf-8"
        #: MinIO's clients keep the order of a repeated parameter's values.
        self.sorts_values = True

    def sign(self, algorithm: str, *lines: str) -> str:
        key = f"AWS4{self.key.secret}".encode()
        for text in (*self.scope.split("/"), "\n".join((algorithm, self.date, self.scope, *lines))):
            key = hmac.digest(key, text.encode(), "sha256")
        return key.hex()

    def sign_request(self, method: str, target: str, headers: dict[str, str], payload: str) -> str:
        path, _, query = target.partition("?")
        pairs = [pair.partition("=")[::2] for pair in query.split("&") if pair]
        pairs.sort(key=lambda pair: pair if self.sorts_values else pair[:1])
        lines = [f"{name}:{' '.join(value.split())}" for name, value in sorted(headers.items())]
        canonical = [method, path, "&".join(map("=".join, pairs)), *lines, "", ";".join(sorted(headers)), payload]
        return self.sign(ALGORITHM, sha256("\n".join(canonical).encode(self.encoding)))

    def request(
        self, method: str, target: str, body: bytes = b"", headers: dict[str, str] | None = None, payload: str = ""
    ) -> Request:
        """Returns a request with V4 in its header."""
        payload = payload or sha256(body)
        headers = {"host": self.host, "x-amz-date": self.date, "x-amz-content-sha256": payload, **(headers or {})}
        if self.key.token:
            headers["x-amz-security-token"] = self.key.token
        headers["authorization"] = (
            f"{ALGORITHM} Credential={self.key.id}/{self.scope}, SignedHeaders={';'.join(sorted(headers))}, "
            f"Signature={self.sign_request(method, target, headers, payload)}"
        )
        return Request(method, target, headers, body)

    def url(self, method: str, target: str, seconds: int = 3600) -> str:
        """Returns the target with V4 in its query."""
        target += "&" if "?" in target else "?"
        target += f"X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={quote(f'{self.key.id}/{self.scope}', safe='')}"
        target += f"&X-Amz-Date={self.date}&X-Amz-Expires={seconds}&X-Amz-SignedHeaders=host"
        return f"{target}&X-Amz-Signature={self.sign_request(method, target, {'host': self.host}, UNSIGNED)}"

    def chunked(
        self, target: str, chunks: list[bytes], payload: str, trailer: str = "", headers: dict[str, str] | None = None
    ) -> Request:
        """Returns a PUT with an `aws-chunked` body. `trailer` is `name:value`."""
        framing = {"content-encoding": "aws-chunked", "x-amz-decoded-content-length": str(sum(map(len, chunks)))}
        if trailer:
            framing["x-amz-trailer"] = trailer.partition(":")[0]
        request = self.request("PUT", target, b"", {**framing, **(headers or {})}, payload)
        signature, lines = request.headers["authorization"][-64:], []
        for chunk in (*chunks, b""):
            signature = self.sign(f"{ALGORITHM}-PAYLOAD", signature, sha256(b""), sha256(chunk))
            extension = "" if payload == UNSIGNED_TRAILER else f";chunk-signature={signature}"
            lines.append(f"{len(chunk):x}{extension}".encode())
            lines += [chunk] if chunk else []
        if trailer:
            lines.append(trailer.encode())
        if payload == SIGNED_TRAILER:
            signature = self.sign(f"{ALGORITHM}-TRAILER", signature, sha256(f"{trailer}\n".encode()))
            lines.append(f"x-amz-trailer-signature:{signature}".encode())
        request.body = b"\r\n".join([*lines, b"", b""])
        return request

    def request_v2(self, method: str, path: str, date_header: str = "date") -> Request:
        """Returns a request with V2 in its header."""
        date = format_datetime(self.time, usegmt=True)
        lines = [method, "", "", date if date_header == "date" else f"\n{date_header}:{date}", path]
        signature = base64.b64encode(hmac.digest(self.key.secret.encode(), "\n".join(lines).encode(), "sha1")).decode()
        headers = {"host": self.host, date_header: date, "authorization": f"AWS {self.key.id}:{signature}"}
        return Request(method, path, headers)
