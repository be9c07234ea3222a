"""Tests of the commands that change client keys."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import starstore
from buckets import Bucket
from gateway import Gateway, Key, single, unique_name
from times import TIMEOUT, wait_until


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    """A store of its own."""
    with single(tmp_path_factory.mktemp("keys")) as gateway:
        yield gateway


def attempt(gateway: Gateway, *words: str) -> subprocess.CompletedProcess[str]:
    command = gateway.star_command("keys", *words)
    return subprocess.run(command, cwd=gateway.directory, capture_output=True, text=True, timeout=TIMEOUT)


def assert_refused(gateway: Gateway, why: str, *words: str) -> None:
    done = attempt(gateway, *words)
    assert done.returncode in (1, 2) and why in done.stderr, done


def listed(gateway: Gateway, name: str) -> dict[str, Any]:
    keys = map(json.loads, gateway.star("keys", "list", "--json").splitlines())
    return dict(next(key for key in keys if key["name"] == name))


def new_secret(gateway: Gateway, name: str, *flags: str) -> Key:
    gateway.star("keys", "new-secret", name, *flags)
    fields = json.loads((gateway.directory / f"{name}.key").read_text())
    return Key(fields["id"], fields["secret"])


def allow_reads(gateway: Gateway) -> str:
    """Writes a policy as an editor on Windows does, and returns the file's name."""
    policy = {"Statement": [{"Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::*"}]}
    (gateway.directory / "reads.json").write_text(json.dumps(policy, indent=1), encoding="utf-16", newline="\r\n")
    return "reads.json"


def test_an_edit_replaces_the_rights_or_adds_to_them(site: Gateway) -> None:
    name = unique_name()
    site.add_key("--write", "a/", "--read", "b/", name=name)

    def edit(*flags: str) -> dict[str, Any]:
        return dict(json.loads(site.star("keys", "edit", name, "--json", *flags)))

    after = edit("--keep", "--write", "a/", "--write", "c/", "--expires", "2999-01-01")["after"]
    assert (after["write"], after["read"], after["expires_ms"]) == (["a/", "c/"], ["b/"], 32472144000000)
    assert edit("--keep", "--write", "c/")["changed"] is False
    after = edit("--policy", allow_reads(site))["after"]
    assert (after["write"], len(after["policies"]), after["expires_ms"]) == ([], 1, 32472144000000)
    assert_refused(site, "has an S3 policy", "edit", name, "--keep", "--read", "d/")
    assert_refused(site, "not a valid policy", "edit", name, "--policy", f"{name}.key")
    assert_refused(site, "not in the future", "edit", name, "--expires", "2001-01-01")
    assert_refused(site, "nothing to change", "edit", name)
    assert_refused(site, "cannot change", "edit", "s3-single", "--expires", "1d")
    edit("--read", "d/", "--expires", "never")
    key = listed(site, name)
    assert (key["read"], key["policies"], key["expires_ms"]) == (["d/"], [], None)


def test_a_key_does_not_escape_a_deny_by_becoming_an_admin(site: Gateway) -> None:
    bucket = Bucket.create(site.client())
    key = site.add_key("--write", bucket.name)
    resource = f"arn:aws:s3:::{bucket.name}/*"
    deny = {"Effect": "Deny", "Principal": {"AWS": key.id}, "Action": "s3:DeleteObject", "Resource": resource}
    bucket.put_bucket_policy(Policy=json.dumps({"Version": "2012-10-17", "Statement": [deny]}))
    assert_refused(site, bucket.name, "edit", key.id, "--admin")
    bucket.delete_bucket_policy()
    site.star("keys", "edit", key.id, "--admin")


def test_a_new_secret_replaces_neither_a_working_one_nor_another_file(site: Gateway) -> None:
    name = unique_name()
    key = site.add_key("--read", "a/", name=name)
    (site.directory / "notes").write_text("other:hunter2")
    assert_refused(site, "has other content", "new-secret", name, "--output", "notes")
    assert_refused(site, "the key's id", "new-secret", name, "--credentials", "notes")
    assert_refused(site, "no old secret", "revoke", name, "--old-secret")
    (site.directory / "notes").write_text(f"{key.id}:hunter2")
    assert new_secret(site, name, "--credentials", "notes") == Key(key.id, "hunter2")
    assert_refused(site, "two secrets", "new-secret", name)
    assert "hunter2" in (site.directory / f"{name}.key").read_text()
    shown = site.star("keys", "list") + site.star("keys", "list", "--json")
    assert "(old secret)" in shown and "hunter2" not in shown and key.secret not in shown


def test_an_import_undoes_no_change_and_names_what_comes_back(site: Gateway) -> None:
    name = unique_name()
    site.add_key("--policy", allow_reads(site), "--expires", "1d", name=name)
    new_secret(site, name, "--old-expires", "1h")
    saved = listed(site, name)
    site.star("keys", "export", "saved")
    site.star("keys", "revoke", name, "--old-secret")
    site.star("keys", "edit", name, "--read", "a/")
    narrowed = listed(site, name)
    assert json.loads(site.star("keys", "import", "saved", "--json"))["kept"] == [name]
    assert listed(site, name) == narrowed

    site.star("keys", "revoke", name)
    done = attempt(site, "import", "saved", "--allow-revoked", name)
    assert done.returncode == 0 and "its old secret works too" in done.stderr, done
    assert listed(site, name) == saved


def test_the_last_use_of_each_secret_is_kept_outside_the_keys_document(tmp_path: Path) -> None:
    def revision(gateway: Gateway) -> int:
        (server,) = json.loads(gateway.star("status", "--json"))["security"]["servers"].values()
        return int(server["keys_revision"])

    with single(tmp_path, "--data", "data") as gateway:
        gateway.add_key("--read", "a/", name="app")
        gateway.star("keys", "new-secret", "app", "--output", "new.key")
        assert listed(gateway, "app")["old_secret"]["last_used_ms"] is None
        before = revision(gateway)
        with starstore.connect(key_file=tmp_path / "app.key", timeout=TIMEOUT) as client:
            assert client.get("a/k") is None
        wait_until(lambda: listed(gateway, "app")["old_secret"]["last_used_ms"])
        assert revision(gateway) == before
    with single(tmp_path, "--data", "data") as gateway:
        key = listed(gateway, "app")
        assert key["old_secret"]["last_used_ms"] >= key["created_ms"] and key["last_used_ms"] is None
        done = attempt(gateway, "revoke", "app", "--old-secret")
        assert done.returncode == 0 and "in the last 15 minutes" in done.stderr, done
