"""Policies, temporary keys, and a raw native client, for the tests of access."""

from __future__ import annotations

import json
import socket
import ssl
from typing import Any
from urllib.parse import urlencode
from xml.etree import ElementTree

from buckets import Bucket
from gateway import Gateway, Key
from raw_http import Response, send
from signer import Signer
from times import TIMEOUT

Json = dict[str, Any]


def statement(effect: str, actions: str, *resources: str, principal: object = "*", **more: object) -> Json:
    """Returns a statement. `actions` are names without `s3:`, separated by spaces. A session's has no `principal`."""
    fields = {
        "Effect": effect,
        "Principal": principal,
        "Action": [f"s3:{action}" for action in actions.split()],
        "Resource": [f"arn:aws:s3:::{resource}" for resource in resources],
    }
    return {name: value for name, value in {**fields, **more}.items() if value}


def policy(*statements: Json) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def set_policy(bucket: Bucket, *statements: Json) -> None:
    bucket.put_bucket_policy(Policy=policy(*statements))


def set_ownership(bucket: Bucket, ownership: str = "BucketOwnerPreferred") -> None:
    """Enables ACLs, unless `ownership` is BucketOwnerEnforced."""
    bucket.put_bucket_ownership_controls(OwnershipControls={"Rules": [{"ObjectOwnership": ownership}]})


def ask_sts(gateway: Gateway, key: Key, **parameters: object) -> Response:
    headers = {"content-type": "application/x-www-form-urlencoded"}
    form = urlencode({"Action": "AssumeRole", "Version": "2011-06-15", **parameters}).encode()
    return send(gateway, Signer(gateway, key).request("POST", "/", form, headers))


def temporary_key(gateway: Gateway, issuer: Key, *statements: Json, seconds: int = 3600) -> Key:
    """Returns a key of AssumeRole. It needs no SDK, because those demand at least 15 minutes."""
    answer = ask_sts(gateway, issuer, DurationSeconds=seconds, Policy=policy(*statements) if statements else "")
    assert answer.status == 200, answer
    root = ElementTree.fromstring(answer.body)
    return Key(*(root.findtext(f".//{{*}}{name}", "") for name in ("AccessKeyId", "SecretAccessKey", "SessionToken")))


class NativeConnection:
    """Sends JSON requests to the server of a gateway, with a key or with none."""

    def __init__(self, gateway: Gateway, key: Key | None) -> None:
        self.file = json.loads((gateway.directory / gateway.ready["key_file"]).read_text())
        self.key = key

    def ask(self, request: Json) -> str:
        """Returns "OK" or the code of the error. It uses a new connection, because some refusals end one."""
        context = ssl.create_default_context(cadata=self.file["ca"])
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        host, port = self.file["addresses"][0].rsplit(":", 1)
        login = [{"type": "AUTH", "id": self.key.id, "secret": self.key.secret}] if self.key else []
        plain = socket.create_connection((host, int(port)), TIMEOUT)
        connection = context.wrap_socket(plain, server_hostname=self.file["server_name"])
        with connection, connection.makefile("rb") as reader:
            for message in (*login, request):
                text = json.dumps(message).encode()
                connection.sendall(len(text).to_bytes(8, "big") + text)
                response = json.loads(reader.read(int.from_bytes(reader.read(8), "big")))
                if response["status"] != "OK":
                    return str(response.get("code", response["status"]))
        return "OK"
