"""Runs `star apply` on the store of a gateway."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any, NamedTuple

from gateway import Gateway, Key
from times import TIMEOUT

RECORDS = "\U0010ffffs7Jd2QpWx9UeA4nVk5ChTw"


class Result(NamedTuple):
    code: int
    out: str
    err: str


def apply(gateway: Gateway, text: str | bytes, *flags: str, code: int | None = 0, **variables: str) -> Result:
    """Applies a file in the gateway's directory, from another working directory. It must exit with `code`."""
    path = gateway.directory / "site.toml"
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    command, environment = gateway.star_command("apply", str(path), *flags), {**os.environ, **variables}
    done = subprocess.run(command, cwd="/", env=environment, capture_output=True, text=True, timeout=TIMEOUT)
    assert code in (None, done.returncode), done.stdout + done.stderr
    return Result(done.returncode, done.stdout, done.stderr)


def listed_keys(gateway: Gateway) -> dict[str, dict[str, Any]]:
    """Returns the lines of `star keys list` by name, without the key of `--single`."""
    keys = map(json.loads, gateway.star("keys", "list", "--json").splitlines())
    return {key["name"]: key for key in keys if key["name"] != "s3-single"}


def key_in(gateway: Gateway, file: str) -> Key:
    fields = json.loads((gateway.directory / file).read_text())
    return Key(fields["id"], fields["secret"])


def revisions(gateway: Gateway) -> tuple[int, dict[str, int]]:
    """Returns the revision of the keys, and the version of each bucket's record. Every write changes them."""
    (server,) = json.loads(gateway.star("status", "--json"))["security"]["servers"].values()
    store = gateway.native()
    # A gateway writes the records of a bucket's usage and lifecycle at times of its own.
    versions = {info.key: info.version for info in store.scan(RECORDS) if info.key.endswith("/#bucket")}
    assert versions
    return server["keys_revision"], versions
