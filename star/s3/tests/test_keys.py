"""Tests of keys that may only add, and of keys that come from another S3 server."""

from __future__ import annotations

import subprocess
from functools import partial

import pytest
import starstore
from buckets import Bucket, Upload
from checks import MIB, data, outcome, race
from gateway import Gateway, Key, unique_name


def test_one_of_racing_adds_wins(gateway: Gateway, any_bucket: Bucket) -> None:
    backup = Bucket(gateway.client(gateway.add_key("--add", any_bucket.name)), any_bucket.name)
    results = race(*(partial(backup.put, "k", str(number).encode()) for number in range(8)))
    assert sorted(results) == ["AccessDenied"] * 7 + ["OK"]
    assert any_bucket.read("k") == str(results.index("OK")).encode() and len(any_bucket.versions()) == 1


def test_an_add_key_controls_only_its_own_uploads(gateway: Gateway, bucket: Bucket) -> None:
    backup, other = (Bucket(gateway.client(gateway.add_key("--add", bucket.name)), bucket.name) for _ in range(2))
    upload, aborted, replacing = (Upload(backup, key) for key in ("k", "aborted", "k"))
    part, replacing_part = upload.part(1), replacing.part(1, b"new")
    assert outcome(lambda: other.upload_part(PartNumber=1, Body=b"other", **upload.names)) == "AccessDenied"
    assert outcome(lambda: other.abort_multipart_upload(**upload.names)) == "AccessDenied"
    assert len(backup.list_parts(**upload.names)["Parts"]) == 1
    upload.complete(part)
    aborted.abort()
    assert outcome(lambda: replacing.complete(replacing_part)) == "AccessDenied"
    assert bucket.read("k") == b"data"


def test_an_add_does_not_replace_a_null_version(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    bucket.set_versioning().delete("k")
    bucket.set_versioning("Suspended")
    backup = Bucket(gateway.client(gateway.add_key("--add", bucket.name)), bucket.name)
    assert outcome(lambda: backup.put("k", b"new")) == "AccessDenied"
    assert bucket.read("k", VersionId="null") == b"data"


@pytest.mark.parametrize("rights", [[], ["--read", ""]], ids=["without reads", "with the mapped store"])
def test_native_clients_add_values_of_any_size(gateway: Gateway, bucket: Bucket, rights: list[str]) -> None:
    name = unique_name()
    gateway.add_key("--add", bucket.name, *rights, name=name)
    with starstore.connect(key_file=gateway.directory / f"{name}.key") as client:
        for size in (10, MIB, 9 * MIB):
            client.set(f"{bucket.name}/{size}", data(size))
            with pytest.raises(starstore.AccessDeniedError, match="may only add"):
                client.set(f"{bucket.name}/{size}", data(size, seed=1))
            assert bucket.read(str(size)) == data(size)


def test_an_application_keeps_its_credentials(gateway: Gateway, bucket: Bucket) -> None:
    old, name = Key(f"app-{unique_name()}", "secret: with/all+kinds="), unique_name()

    def add(name: str, text: str) -> subprocess.CompletedProcess[str]:
        command = gateway.star_command("keys", "add", name, "--write", bucket.name, "--credentials", "-")
        return subprocess.run(command, cwd=gateway.directory, input=text, capture_output=True, text=True)

    assert add(name, f"{old.id}:{old.secret}\r\n").returncode == 0
    Bucket(gateway.client(old), bucket.name).put("k")
    with starstore.connect(key_file=gateway.directory / f"{name}.key") as client:
        assert client.stat(f"{bucket.name}/k")
    for text, why in [(f"{old.id}:hunter2", "already"), ("a/b:hunter2", "the id must be"), ("hunter2", "one id")]:
        done = add(unique_name(), text)
        assert done.returncode != 0 and why in done.stderr and "hunter2" not in done.stderr
    assert Bucket(gateway.client(old), bucket.name).read("k") == b"data"
