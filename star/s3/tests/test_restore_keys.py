"""Tests finding a key among runs, and getting it back in place, under another name or as a file."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from buckets import Bucket
from checks import KIB, MIB, data
from gateway import STAR, Gateway, single
from restoring import attempt, bodies, contents
from times import TIMEOUT, wait_until

pytestmark = pytest.mark.extended

LARGE = data(5 * MIB)
HOSTILE = ["../escaped", "/absolute", "a/../../escaped", "link/escaped"]


class Site(NamedTuple):
    """A store with two runs, between which most keys were deleted. Of its buckets, only `kept` has versions."""

    gateway: Gateway
    runs: list[dict[str, Any]]

    def lines(self, *words: str, code: int = 0) -> list[dict[str, Any]]:
        done = attempt(self.gateway, *words, "--json")
        assert done.returncode == code, done
        return [json.loads(line) for line in done.stdout.splitlines()]

    def fails(self, text: str, *words: str) -> None:
        done = attempt(self.gateway, *words)
        assert done.returncode == 1 and text in done.stderr, done

    def bucket(self, name: str) -> Bucket:
        return Bucket(self.gateway.client(), name)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("site")
    with single(directory) as gateway, pytest.MonkeyPatch.context() as patch:
        patch.setenv("STAR_REPO", str(directory / "repo"))
        patch.setenv("STAR_REPO_PASSPHRASE", "correct horse")
        s3 = gateway.client()
        buckets = [Bucket.create(s3, "plain"), Bucket.create(s3, "kept", ObjectLockEnabledForBucket=True)]
        for bucket in buckets:
            for key in ["gone", "gone.tmp", "old/a", "report", "report.bak"]:
                bucket.put(key, b"first")
        buckets[1].put("large", LARGE, ObjectLockLegalHoldStatus="ON", Tagging="t=1")
        for key in HOSTILE:
            gateway.native().set(key, b"hostile")
        gateway.star("repo", "init")
        gateway.star("backup")
        for bucket in buckets:
            for key in ["gone", "gone.tmp", "old/a", "report"]:
                bucket.delete(key)
            bucket.put("report.bak", b"second")
        gateway.star("backup")
        yield Site(gateway, Site(gateway, []).lines("repo", "list"))


def test_runs_show_their_objects_and_the_history_of_a_key(site: Site) -> None:
    listed = site.lines("repo", "objects", "kept/")
    assert [(line["key"], line["size"]) for line in listed] == [("kept/large", len(LARGE)), ("kept/report.bak", 6)]
    for key, state in [("gone", "deleted"), ("report.bak", "changed"), ("large", "unchanged")]:
        history = [(line["run"], line["state"]) for line in site.lines("repo", "history", f"kept/{key}")]
        assert history == [(site.runs[0]["run"], "added"), (site.runs[1]["run"], state)]


@pytest.mark.parametrize(("name", "flag"), [("plain", "--key"), ("kept", "--prefix")])
def test_only_a_single_key_comes_from_an_older_run(site: Site, name: str, flag: str) -> None:
    first = site.runs[0]["run"]
    site.fails(f"These runs have one: {first}", "restore", "--prefix", f"{name}/old/", "--revert")
    site.fails("Use --key", "restore", "--prefix", f"{name}/report", "--revert")
    (last,) = site.lines("restore", flag, f"{name}/gone", "--revert")
    assert (last["run"], last["restored"], last["unchanged"]) == (first, 1, 0)
    assert site.bucket(name).keys(Prefix="gone") == ["gone"] and site.bucket(name).read("gone") == b"first"


def test_revert_needs_no_knowledge_of_versioning_and_changes_no_setting(site: Site) -> None:
    for name in ["plain", "kept"]:
        bucket = site.bucket(name)
        bucket.put("report.bak", b"garbage")
        bucket.put_bucket_tagging(Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})
        site.lines("restore", "--bucket", name, "--revert")
        assert bucket.read("report.bak") == b"second" and bucket.get_bucket_tagging()["TagSet"]
    bucket.put("report.bak", b"newer")
    last = site.lines("restore", "--bucket", "kept", "--all-settings", code=1)[-1]
    assert (last["buckets"], last["restored"], last["not_current"]) == (1, 0, 1)
    assert bucket.read("report.bak") == b"newer"


def test_a_bucket_of_an_earlier_time_returns_under_another_name(site: Site) -> None:
    def at(offset_ms: int) -> str:
        epoch = datetime.fromtimestamp(0, timezone.utc)
        return (epoch + timedelta(milliseconds=site.runs[0]["ended_ms"] + offset_ms)).isoformat()

    site.fails("no finished run by that time", "restore", "--at", at(-1))
    for summary in ["6 objects and 1 bucket restored, 0 unchanged", "0 objects restored, 6 unchanged"]:
        assert site.gateway.star("restore", "--bucket", "kept", "--as", "copy", "--at", at(0)).strip() == summary
    copy = site.bucket("copy")
    assert (copy.read("report.bak"), copy.read("large"), copy.tags("large")) == (b"first", LARGE, {"t": "1"})
    assert copy.head("large")["LastModified"] == site.bucket("kept").head("large")["LastModified"]
    assert "ObjectLockLegalHoldStatus" not in copy.head("large")

    target = Bucket.create(site.gateway.client(), "target").set_versioning()
    target.put("dir/report", b"other")
    before = datetime.now(timezone.utc).isoformat()
    site.fails("--revert", "restore", "--key", "plain/report", "--as", "target/dir/")
    for _ in range(2):
        site.gateway.star("restore", "--key", "s3://plain/report", "--as", "s3://target/dir/", "--revert")
    assert target.keys() == ["dir/report"] and bodies(target, "dir/report") == [b"first", b"other"]
    site.gateway.star("restore", "--run", "1", "--prefix", "kept/old/", "--as", "target/new/")
    site.gateway.star("restore", "--key", "kept/large", "--as", "target/")
    assert (target.read("new/a"), target.read("large"), target.tags("large")) == (b"first", LARGE, {"t": "1"})
    assert target.head("large")["ETag"] == copy.head("large")["ETag"]
    site.gateway.star("s3", "rollback", "target", "--to", before)
    assert target.keys() == ["dir/report"] and target.read("dir/report") == b"other"


def test_a_revert_names_the_keys_that_it_deletes(site: Site) -> None:
    site.bucket("kept").put("old/a", b"new work")
    first, last = site.lines("restore", "--run", "2", "--prefix", "kept/old/", "--revert")
    assert (first["status"], first["key"], last["marked_deleted"]) == ("MARKED_DELETED", "kept/old/a", 1)


def test_the_listed_end_of_a_run_selects_it(site: Site) -> None:
    row = site.gateway.star("repo", "list").splitlines()[-1]
    ended = re.findall(r"\d{4}-\d\d-\d\dT[\d:]+Z", row)[1]
    wait_until(lambda: attempt(site.gateway, "repo", "objects", "--at", ended).returncode == 0)
    listed = attempt(site.gateway, "repo", "objects", "--at", ended)
    assert f"using run {site.runs[1]['run']} of {ended}" in listed.stderr


@pytest.mark.usefixtures("site")
def test_files_stay_inside_their_folder_and_need_no_cluster(tmp_path: Path) -> None:
    def extract(*flags: str) -> tuple[int, dict[str, str]]:
        command = [STAR, "restore", "--run", "1", "--into", "top/out", "--json", *flags]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT)
        lines = map(json.loads, done.stdout.splitlines())
        return done.returncode, {line["key"]: line["status"] for line in lines if "key" in line}

    out = tmp_path / "top/out"
    (out / "plain").mkdir(parents=True)
    (out / "plain/gone").write_text("mine!")
    (out / "plain/report").write_text("first")
    (out / "link").symlink_to("..")
    assert extract() == (1, {**dict.fromkeys(HOSTILE, "FAILED"), "plain/gone": "CONFLICT"})
    assert (os.listdir(tmp_path), os.listdir(out.parent)) == (["top"], ["out"])
    assert ((out / "plain/gone").read_text(), (out / "kept/large").read_bytes()) == ("mine!", LARGE)
    assert extract("--prefix", "plain/", "--revert") == (0, {})
    assert (out / "plain/gone").read_text() == "first"


def test_a_file_has_each_version_once(tmp_path: Path) -> None:
    values = [data(100 * KIB), data(MIB), LARGE]
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client(), "docs").set_versioning()
        for number, value in enumerate(values):
            bucket.put(str(number), value)
        assert gateway.star("backup", "file").startswith("file has 3 objects")
        expected = contents(gateway.client())["docs"]
    assert 0 < (tmp_path / "file").stat().st_size - sum(map(len, values)) < 20 * KIB
    with single(tmp_path) as gateway:
        assert gateway.star("restore", "file", "--bucket", "docs").startswith(
            "3 objects, 3 versions and 1 bucket restored"
        )
        bucket = Bucket(gateway.client(), "docs")
        assert contents(gateway.client())["docs"] == expected
        assert [bodies(bucket, str(number)) for number in range(3)] == [[value] for value in values]
