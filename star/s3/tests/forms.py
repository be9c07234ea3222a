"""POST forms as a browser sends them."""

from __future__ import annotations

from buckets import Bucket
from gateway import Gateway
from raw_http import Request

BOUNDARY = "boundary-of-the-tests"


def signed_fields(bucket: Bucket, key: str, *conditions: object, seconds: int = 3600, **fields: str) -> dict[str, str]:
    """Returns the fields of a form whose policy has the conditions, and allows the given fields."""
    allowed = [*conditions, *({name: value} for name, value in fields.items())]
    return dict(bucket.generate_presigned_post(Key=key, Fields=fields, Conditions=allowed, ExpiresIn=seconds)["fields"])


def form(gateway: Gateway, bucket: Bucket, fields: dict[str, str], file: bytes = b"data") -> Request:
    """Returns a POST of the fields and of a file with the name `photo.jpg`."""
    start = f"--{BOUNDARY}\r\nContent-Disposition: form-data; name="
    text = "".join(f'{start}"{name}"\r\n\r\n{value}\r\n' for name, value in fields.items())
    text += f'{start}"file"; filename="photo.jpg"\r\n\r\n'
    headers = {"host": gateway.host, "content-type": f"multipart/form-data; boundary={BOUNDARY}"}
    body = b"".join([text.encode(), file, f"\r\n--{BOUNDARY}--\r\n".encode()])
    return Request("POST", f"/{bucket.name}", headers, body)
