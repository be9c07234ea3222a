"""No repeated command or start brings back a revoked secret, or lifts a restriction."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from applying import apply, key_in, listed_keys
from buckets import Bucket
from checks import outcome
from gateway import FLAGS, STAR, Gateway, Key, running, single
from policies import set_policy, statement
from times import TIMEOUT, wait_until

pytestmark = pytest.mark.extended

LEAKED = Key("app-id", "leaked-secret")
APP = f'[buckets.photos]\n[keys.app]\nid = "{LEAKED.id}"\nsecret_file = "app.secret"\nwrite = ["photos/"]\n'


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Gateway]:
    """A store of its own, to which `APP` is applied."""
    (tmp_path / "app.secret").write_text(LEAKED.secret)
    (tmp_path / "app.txt").write_text(f"{LEAKED.id}:{LEAKED.secret}")
    with single(tmp_path, "--data", "data") as gateway:
        apply(gateway, APP)
        yield gateway


def works(gateway: Gateway, key: Key) -> bool:
    return outcome(lambda: Bucket(gateway.client(key), "photos").put("k")) == "OK"


def refusal(gateway: Gateway, *words: str) -> str:
    command = gateway.star_command("keys", *words)
    done = subprocess.run(command, cwd=gateway.directory, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 1, done
    return done.stderr


@pytest.mark.parametrize("target", ["app", "--all"])
def test_a_revoked_secret_returns_only_by_name(site: Gateway, target: str) -> None:
    site.star("keys", "export", "saved")
    site.star("keys", "revoke", target)
    for text in (APP, APP.replace(LEAKED.id, "other-id")):
        assert "line 2: the key app has a secret here that was revoked" in apply(site, text, code=2).err
    assert "skipped app: it was revoked" in refusal(site, "import", "saved")
    add = ("add", "app", "--write", "photos/", "--credentials", "app.txt")
    assert "--allow-revoked" in refusal(site, *add)
    assert not listed_keys(site)
    wait_until(lambda: not works(site, LEAKED))

    site.star("keys", *add, "--allow-revoked")
    assert works(site, LEAKED) and apply(site, APP).out == "no difference\n"


@pytest.mark.parametrize("more", ["", "old_secret = true"])
def test_an_unchanged_file_undoes_no_rotation(site: Gateway, more: str) -> None:
    site.star("keys", "new-secret", "app")
    new = key_in(site, "app.key")
    done = apply(site, APP + more, "--prune")
    assert "key app" not in done.out and "both secrets stay" in done.err
    site.star("keys", "revoke", "app", "--old-secret")
    apply(site, APP + more, code=2)
    assert "--allow-revoked" in refusal(site, "new-secret", "app", "--credentials", "app.txt")
    wait_until(lambda: not works(site, LEAKED))
    assert works(site, new)


def test_a_secret_that_a_file_has_replaced_stays_refused(site: Gateway) -> None:
    (site.directory / "new.secret").write_text("new-secret")
    apply(site, APP.replace("app.secret", "new.secret"))
    apply(site, APP, code=2)
    assert works(site, Key(LEAKED.id, "new-secret"))


def test_pruning_keeps_restrictions_until_the_file_names_them(site: Gateway) -> None:
    s3 = site.client()
    photos = Bucket(s3, "photos")
    deny = statement("Deny", "DeleteObject", "photos/*", principal={"AWS": LEAKED.id})
    set_policy(photos, deny, statement("Allow", "GetObject", "photos/old/*"))
    photos.put_public_access_block(PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
    set_policy(Bucket.create(s3, "empty"), statement("Deny", "PutObject", "empty/*"))
    site.star("keys", "edit", "app", "--expires", "1d")

    def with_lines(lines: str) -> str:
        return APP.replace("[keys.app]", f"{lines}\n[keys.app]")

    def effects() -> list[str]:
        return [one["Effect"] for one in json.loads(photos.get_bucket_policy()["Policy"])["Statement"]]

    assert "omits the bucket empty" in apply(site, with_lines("public_read = ['new/']"), "--prune").err
    assert effects() == ["Deny", "Allow"]
    apply(site, APP, "--prune")
    assert effects() == ["Deny"] and listed_keys(site)["app"]["expires_ms"]
    assert photos.get_public_access_block()["PublicAccessBlockConfiguration"]["IgnorePublicAcls"]
    assert "would not bind its new id" in apply(site, APP.replace(LEAKED.id, "new-id"), "--prune", code=2).err

    apply(site, with_lines("policy = false\npublic_access_block = false") + "expires = false")
    assert "OK" not in (outcome(photos.get_bucket_policy), outcome(photos.get_public_access_block))
    assert listed_keys(site)["app"]["expires_ms"] is None


def test_the_restore_of_an_older_run_omits_keys_that_a_later_one_shows_as_revoked(
    site: Gateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "passphrase").write_text("correct horse battery staple")
    monkeypatch.setenv("STAR_REPO", str(tmp_path / "repository"))
    monkeypatch.setenv("STAR_REPO_PASSPHRASE_FILE", str(tmp_path / "passphrase"))
    site.add_key("--read", "photos/", name="kept")
    site.star("repo", "init")
    older = json.loads(site.star("backup", "--json").splitlines()[-1])["run"]
    site.star("keys", "revoke", "app")
    site.star("backup")

    site.star("repo", "site", "new/data", "--run", older)
    with single(tmp_path / "new", "--data", "data") as new:
        new.star("restore", "--site", "--run", older)
        assert list(listed_keys(new)) == ["kept"]
        assert "was revoked" in apply(new, APP.replace("app.secret", "../app.secret"), code=2).err


def test_revoking_all_keys_includes_the_generated_one(tmp_path: Path) -> None:
    def generated() -> Key:
        saved = json.loads((tmp_path / "data/s3-key.json").read_text())
        return Key(saved["id"], saved["secret"])

    command = [STAR, "s3", "--single", *FLAGS, "--data", "data", "--bucket", "photos"]
    with running(command, tmp_path, {}) as gateway:
        old = generated()
        assert works(gateway, old)
        gateway.star("keys", "revoke", "--all")
        wait_until(lambda: not works(gateway, old))
    with running(command, tmp_path, {}) as gateway:
        assert works(gateway, generated()) and not works(gateway, old)
