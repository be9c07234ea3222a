"""Tests that no command gives up a backup or a bucket's history, unless a flag names that loss."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from applying import apply, listed_keys
from buckets import Bucket
from gateway import Gateway, single
from restoring import attempt, bodies
from times import wait_until

pytestmark = pytest.mark.extended


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Gateway]:
    """A store of its own, with the place of a repository."""
    monkeypatch.setenv("STAR_REPO", str(tmp_path / "repo"))
    monkeypatch.setenv("STAR_REPO_PASSPHRASE", "correct horse")
    with single(tmp_path, "--data", "data") as gateway:
        yield gateway


def fails(site: Gateway, text: str, *words: str) -> None:
    done = attempt(site, *words)
    assert done.returncode != 0 and text in done.stderr, done


def back_up(site: Gateway) -> str:
    return str(json.loads(site.star("backup", "--json"))["run"])


def backups(site: Gateway) -> dict[str, Any]:
    return dict(json.loads(site.star("status", "--json"))["backups"])


def move(pattern: str, source: Path, target: Path) -> None:
    for path in list(source.glob(pattern)):
        (target / path.relative_to(source)).parent.mkdir(parents=True, exist_ok=True)
        path.rename(target / path.relative_to(source))


def test_a_backup_replaces_neither_a_wider_one_nor_a_foreign_file(site: Gateway, tmp_path: Path) -> None:
    def stays(reason: str, *flags: str, gateway: Gateway = site) -> None:
        before = file.read_bytes()
        fails(gateway, reason, "backup", str(file), *flags)
        assert file.read_bytes() == before

    file = tmp_path / "file"
    native = site.native()
    native.set_many({"shop/cart": b"1", **{f"pay/{number}": b"2" for number in range(5)}})
    file.write_text("a thesis")
    stays("is not a Star backup")
    site.star("backup", "file", "--replace")
    stays("does not select", "--prefix", "shop/")
    for name in ("shop", "pay"):
        site.star("keys", "add", name, "--read", f"{name}/")
        wait_until(lambda: attempt(site, "backup", f"{name}.bak", "--key-file", f"{name}.key").returncode == 0)  # noqa: B023
    stays("may not read", "--key-file", "shop.key")
    fails(site, "may not read", "backup", "shop.bak", "--key-file", "pay.key")
    site.star("backup", "shop.bak", "--key-file", "shop.key")

    (tmp_path / "new").mkdir()
    with single(tmp_path / "new") as new:
        new.native().set_many({f"other/{number}": b"3" for number in range(9)})
        stays("another cluster", gateway=new)
        shutil.copy(file, tmp_path / "copy")
        new.star("restore", str(file))
        new.star("backup", str(tmp_path / "copy"))

    native.delete("pay/0")
    site.star("backup", "file")
    native.delete_prefix("pay/")
    stays("only 1 objects instead of 5")


def test_the_daily_rule_keeps_the_earlier_run_of_the_day(site: Gateway) -> None:
    site.star("repo", "init")
    site.star("put", "k", "v")
    runs = [back_up(site) for _ in range(2)]
    assert json.loads(site.star("repo", "prune", "--keep-daily=1", "--json"))["kept"] == runs


def test_a_prune_keeps_the_shared_packs_of_a_run_without_records(site: Gateway, tmp_path: Path) -> None:
    site.star("repo", "init")
    site.native().set_many({"deleted": b"old" * 100, **{f"kept/{number}": b"v" for number in range(20)}})
    first = back_up(site)
    site.star("delete", "deleted")
    back_up(site)
    move(f"*/{first}*", tmp_path / "repo", tmp_path / "lost")
    fails(site, f"both records of run {first}", "repo", "prune", "--keep-last=7")
    move("*/*", tmp_path / "lost", tmp_path / "repo")
    site.star("restore", "--run", first)
    assert site.star("get", "deleted") == "old" * 100

    move(f"*/{first}*", tmp_path / "repo", tmp_path / "lost")
    site.star("repo", "prune", "--remove", first)
    site.star("repo", "verify")


def test_a_prune_removes_nothing_while_the_last_run_is_gone(site: Gateway, tmp_path: Path) -> None:
    site.star("repo", "init")
    site.star("put", "k", "v")
    runs = [back_up(site) for _ in range(3)]
    move(f"*/{runs[2]}*", tmp_path / "repo", tmp_path / "lost")
    fails(site, f"lost its last run {runs[2]}", "repo", "prune", "--keep-last=1")
    latest = back_up(site)
    assert json.loads(site.star("repo", "prune", "--keep-last=1", "--json"))["kept"] == [latest]


@pytest.mark.parametrize("evidence", ["later run", "cluster", "cluster before the next run"])
def test_a_prune_keeps_a_run_of_which_only_the_first_file_is_left(site: Gateway, tmp_path: Path, evidence: str) -> None:
    site.star("repo", "init")
    site.native().set_many({f"kept/{number}": b"v" for number in range(20)})
    if evidence != "later run":
        back_up(site)
    site.star("put", "deleted", "old")
    lost = back_up(site)
    site.star("delete", "deleted")
    if evidence == "later run":
        back_up(site)
    for pattern in (f"runs/{lost}.end.*", f"finished/{lost}"):
        move(pattern, tmp_path / "repo", tmp_path / "lost")
    if evidence == "cluster before the next run":
        back_up(site)
    fails(site, f"both records of run {lost}", "repo", "prune", "--keep-last=7")
    move("*/*", tmp_path / "lost", tmp_path / "repo")
    site.star("restore", "--run", lost)
    assert site.star("get", "deleted") == "old"


def test_the_runs_of_two_narrow_keys_do_not_displace_each_other(site: Gateway) -> None:
    def back_up_as(name: str) -> str:
        wait_until(lambda: attempt(site, "get", f"{name}/k", "--key-file", f"{name}.key").returncode == 0)
        return str(json.loads(site.star("backup", "--json", "--key-file", f"{name}.key"))["run"])

    site.star("repo", "init")
    for name in ("shop", "pay"):
        site.star("put", f"{name}/k", "v")
        site.star("keys", "add", name, "--read", f"{name}/")
    runs = [back_up_as(name) for name in ("shop", "pay", "pay")]
    assert json.loads(site.star("repo", "prune", "--keep-last=1", "--json"))["removed"] == [runs[1]]
    fails(site, "another client key", "restore")


def test_a_restore_stops_and_a_verification_warns_without_the_record_of_the_cluster(site: Gateway) -> None:
    site.star("repo", "init")
    site.star("put", "app/k", "v")
    back_up(site)
    site.star("keys", "add", "app", "--write", "app/")
    wait_until(lambda: attempt(site, "get", "app/k", "--key-file", "app.key").returncode == 0)
    fails(site, "a restore needs an admin key", "restore", "--dry-run", "--key-file", "app.key")
    for words in (["verify"], ["prune"], ["verify", "--repo", "absent"]):
        done = attempt(site, "repo", *words, "--key-file", "app.key")
        assert "record is unavailable" in done.stderr and done.returncode == int("absent" in words), done


def test_a_large_file_of_zeros_is_not_searched_in_silence(site: Gateway, tmp_path: Path) -> None:
    with (tmp_path / "zeros").open("wb") as file:
        file.truncate(17 << 20)
        fails(site, "neither starts nor ends like a backup", "restore", "zeros")
        file.truncate(1 << 40)
        fails(site, "is not a Star backup", "backup", "zeros")
    (tmp_path / "zeros").unlink()


def test_the_status_and_a_restore_know_that_the_last_run_is_damaged_or_gone(site: Gateway, tmp_path: Path) -> None:
    def verify(problem: str | None) -> None:
        assert attempt(site, "repo", "verify", "--quick").returncode == int(problem is not None)
        found = backups(site)
        shown = found["others"][0] if problem else found["last"]
        assert (shown["run"], shown.get("problem"), found["last"] is None) == (last, problem, problem is not None)

    repository = tmp_path / "repo"
    lost = tmp_path / "lost"
    site.star("repo", "init")
    for value in ("old", "new"):
        site.star("put", "k", value)
        last = back_up(site)
    move(f"packs/*/{last}*", repository, lost)
    verify("damaged")
    assert "DAMAGED backup" in site.star("status")
    move("packs/*/*", lost, repository)
    verify(None)

    move(f"*/{last}*", repository, lost)
    fails(site, f"both records of the latest run, {last}", "restore", "--overwrite")
    move(f"packs/*/{last}*", repository, lost)
    fails(site, f"has lost the later run {last}", "restore", "--overwrite")
    verify("missing")
    assert site.star("get", "k") == "new"


@pytest.mark.parametrize("had_versions", [False, True])
def test_the_restore_of_a_file_changes_no_setting(site: Gateway, had_versions: bool) -> None:
    bucket = Bucket.create(site.client(), "shop", ObjectLockEnabledForBucket=had_versions)
    for body in (b"older", b"good"):
        bucket.put("prices", body)
    site.star("backup", "file")
    for version in bucket.versions():
        bucket.delete("prices", VersionId=version)
    bucket.delete_bucket()
    apply(site, '[buckets.shop]\npublic_read = ["img/"]\ntags = { team = "web" }\nquota = "1 GiB"\n')
    settings = site.star("apply", "--print")

    site.star("restore", "file", "--prefix", "shop/prices")
    bucket.put("prices", b"bad")
    site.star("restore", "file", "--prefix", "shop/prices", "--overwrite")
    assert (bucket.read("prices"), site.star("apply", "--print")) == (b"good", settings)
    fails(site, "needs a whole bucket", "restore", "file", "--prefix", "shop/prices", "--overwrite", "--all-settings")
    bucket.set_versioning().put("prices", b"newer")
    assert bodies(bucket, "prices") == [b"newer", b"good"]
    for version in bucket.versions():
        bucket.delete("prices", VersionId=version)
    bucket.delete_bucket()


def test_the_restore_of_a_site_stops_at_a_later_run_that_is_unreadable(site: Gateway, tmp_path: Path) -> None:
    site.star("keys", "add", "app", "--read", "photos/")
    site.star("repo", "init")
    first = back_up(site)
    site.star("keys", "revoke", "app")
    second = back_up(site)
    move(f"runs/{second}.end.*", tmp_path / "repo", tmp_path / "lost")
    site.star("repo", "site", "new/data", "--run", first)
    with single(tmp_path / "new", "--data", "data") as new:
        fails(new, f"which keys the later run {second} has revoked", "restore", "--site", "--run", first)
        assert not listed_keys(new)
        new.star("restore", "--site", "--run", first, "--allow-revoked")
        assert list(listed_keys(new)) == ["app"]


def test_a_site_file_reduces_history_only_with_a_flag(site: Gateway) -> None:
    def file(versioning: str = "true", expire: int = 30, days: int = 30, keep: int = 5) -> str:
        rule = f"{{ expire_days = {expire}, noncurrent_days = {days}, keep_noncurrent = {keep} }}"
        return f"[buckets.docs]\nversioning = {versioning}\nlifecycle = [{rule}]\n"

    apply(site, file())
    for text in (file(versioning="false"), file(expire=3), file(days=3), file(days=60, keep=1)):
        assert "--reduce-history" in apply(site, text, code=2).err
        apply(site, text, "--check", code=4)
    apply(site, file(), "--check")
    apply(site, file(expire=60, days=60, keep=9))
    apply(site, file(versioning="false", days=1), "--reduce-history")
    assert Bucket(site.client(), "docs").get_bucket_versioning()["Status"] == "Suspended"
