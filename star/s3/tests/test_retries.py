"""Tests that the retry of a conditional write gets the result of its first attempt, and that no other request does."""

from __future__ import annotations

import itertools
import json
import re
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import BotoCoreError
from buckets import Bucket, Upload, tag_set
from checks import KIB, checksum, data, etag, race, refused
from faulty_proxy import Exchange, proxy_to
from gateway import ADMIN, S3, Gateway, Key, single
from importing import finish, start_import
from raw_http import Connection, Request, Response, send
from signer import SIGNED_CHUNKS, UNSIGNED, UNSIGNED_TRAILER, Signer

INVOCATION_ID = "amz-sdk-invocation-id"
CREATE = {"if-none-match": "*"}
WRITERS = 8
STATES = ["", "Enabled", "Suspended"]


@dataclass
class Put:
    """One call of an SDK. All its attempts have the same invocation id."""

    bucket: Bucket
    key: str
    headers: dict[str, str]
    body: bytes = b"data"
    caller: Key = ADMIN
    id: str = field(default_factory=lambda: str(uuid.uuid4()))

    def request(self, gateway: Gateway, payload: str = "") -> Request:
        signer, target = Signer(gateway, self.caller), f"/{self.bucket.name}/{self.key}"
        headers = {**self.headers, INVOCATION_ID: self.id}
        if not payload.startswith("STREAMING"):
            return signer.request("PUT", target, self.body, headers, payload)
        trailer = f"x-amz-checksum-crc32:{checksum('CRC32', self.body)}" if payload == UNSIGNED_TRAILER else ""
        return signer.chunked(target, [self.body[:1], self.body[1:]], payload, trailer, headers)

    def send(self, gateway: Gateway, payload: str = "") -> Response:
        return send(gateway, self.request(gateway, payload))


def result(response: Response) -> dict[str, str]:
    """Returns what a successful write tells its client."""
    assert response.status == 200, response.body
    pattern = "etag|x-amz-version-id|x-amz-checksum-.*"
    return {name: value for name, value in response.headers.items() if re.fullmatch(pattern, name)}


def create_bucket(s3: S3, state: str) -> Bucket:
    bucket = Bucket.create(s3)
    return bucket.set_versioning(state) if state else bucket


def entry(gateway: Gateway, bucket: Bucket, key: str) -> dict[str, Any]:
    """Returns the metadata entry `s3:` of an object."""
    return dict(json.loads(json.loads(gateway.star("stat", f"{bucket.name}/{key}", "--json"))["metadata"]["s3:"]))


@pytest.fixture(scope="module")
def fast(gateway: Gateway) -> Iterator[Gateway]:
    """A second gateway to the shared store, whose ETags are random."""
    with gateway.another("--etag", "fast") as second:
        yield second


def retry_at_once(attempts: int, caught_exception: Exception | None, **_: object) -> int | None:
    """Tells boto3 to repeat a request that got no response, without its usual delay."""
    return 0 if caught_exception and attempts < 20 else None


@pytest.mark.parametrize("state", ["", "Enabled"])
def test_eight_writers_learn_the_true_outcome(gateway: Gateway, s3: S3, state: str) -> None:
    bucket = create_bucket(s3, state)
    counters: dict[tuple[int, bool], Iterator[int]] = defaultdict(itertools.count)
    answers: dict[bytes, dict[str, Any]] = {}

    def drop_a_fifth(exchange: Exchange) -> None:
        # Separate counts make sure that the winners of both kinds of condition lose responses too.
        exchange.is_dropped = next(counters[exchange.status, "if-match" in exchange.request]) % 5 == 0

    with proxy_to(gateway, ("PUT",)) as proxy:
        proxy.change = drop_a_fifth
        client = Gateway(gateway.pid, gateway.directory, {"endpoint": proxy.endpoint}).client()
        client.meta.events.register_first("needs-retry.s3.PutObject", retry_at_once)

        def commit(key: str, body: bytes, condition: dict[str, str]) -> None:
            answers[body] = Bucket(client, bucket.name).put(key, body, **condition)

        for key in "abc":
            condition = {"IfNoneMatch": "*"}
            versions: list[str | None] = []
            for turn in range(2):
                bodies = [f"{key} {turn} {writer}".encode() for writer in range(WRITERS)]
                outcomes = race(*(partial(commit, key, body, condition) for body in bodies))
                assert sorted(outcomes) == ["OK"] + ["PreconditionFailed"] * (WRITERS - 1)
                winner = bodies[outcomes.index("OK")]
                assert bucket.read(key) == winner and answers[winner]["ETag"] == etag(winner)
                assert answers[winner]["ChecksumCRC32"] == checksum("CRC32", winner)
                versions.insert(0, answers[winner].get("VersionId"))
                condition = {"IfMatch": etag(winner)}
            assert bucket.versions(Prefix=key) == (versions if state else ["null"])
    lost = [exchange.request for exchange in proxy.exchanges if exchange.is_dropped and exchange.status == 200]
    assert {"if-match" in request for request in lost} == {False, True}
    assert len({exchange.request[INVOCATION_ID] for exchange in proxy.exchanges}) == 3 * 2 * WRITERS


@pytest.mark.parametrize("state", STATES)
def test_a_retry_changes_nothing(gateway: Gateway, state: str) -> None:
    bucket = create_bucket(gateway.client(), state)
    # The last two conditions still hold after their first attempts.
    writes = [(CREATE, b"one"), ({"if-match": etag(b"one")}, b"two"), ({"if-match": etag(b"two")}, b"two")]
    for condition, body in [*writes, ({"if-match": "*"}, data(600 * KIB))]:
        put = Put(bucket, "k", {**condition, "x-amz-checksum-sha256": checksum("SHA256", body)}, body)
        first = result(put.send(gateway))
        bucket.put_object_tagging(Key="k", Tagging=tag_set(changed="since"))
        assert result(put.send(gateway)) == first
        assert bucket.tags("k") == {"changed": "since"}
        assert bucket.versions()[0] == first.get("x-amz-version-id", "null")
    assert len(bucket.versions()) == (4 if state == "Enabled" else 1)


def test_a_retry_leaves_no_content_behind(gateway: Gateway, tmp_path: Path) -> None:
    put = Put(create_bucket(gateway.client(), "Enabled"), "k", CREATE, b"<the only content>")
    assert result(put.send(gateway)) == result(put.send(gateway))
    gateway.star("backup", str(tmp_path / "file"), "--bucket", put.bucket.name)
    # A backup has the current object and each content.
    assert (tmp_path / "file").read_bytes().count(put.body) == 2


def test_a_retry_after_versioning_has_begun(gateway: Gateway, bucket: Bucket) -> None:
    put = Put(bucket, "k", CREATE)
    first = result(put.send(gateway))
    bucket.set_versioning()
    assert result(put.send(gateway)) == first
    assert bucket.versions() == ["null"]


@pytest.mark.parametrize("payload", ["", UNSIGNED, SIGNED_CHUNKS, UNSIGNED_TRAILER])
def test_other_gateways_compare_the_body(gateway: Gateway, fast: Gateway, any_bucket: Bucket, payload: str) -> None:
    for key, (one, other) in {"a": (gateway, fast), "b": (fast, gateway)}.items():
        put = Put(any_bucket, key, CREATE)
        first = result(put.send(one, payload))
        for retried_at in (one, other):
            assert result(put.send(retried_at, payload)) == first
            assert replace(put, body=b"date").send(retried_at, payload).error == (412, "PreconditionFailed")


def test_concurrent_attempts_get_one_result(gateway: Gateway, fast: Gateway, any_bucket: Bucket) -> None:
    put = Put(any_bucket, "k", CREATE, data(600 * KIB))
    slow, results = put.request(fast), []
    with Connection(fast) as connection:
        connection.write(slow.head() + slow.body[:-1])
        race(*(partial(lambda at: results.append(result(put.send(at))), at) for at in [gateway, fast] * 3))
        connection.write(slow.body[-1:])
        assert results == [result(connection.response())] * 6
    assert len(any_bucket.versions()) == 1


def accepted_as_retries(gateway: Gateway, bucket: Bucket) -> list[str]:
    """Sends requests that differ from a successful one in one respect. Returns those that do not get 412."""
    put = Put(bucket, "k", CREATE)
    result(put.send(gateway))
    others = {
        "body": replace(put, body=b"date"),
        "key": replace(put, caller=gateway.add_key("--write", f"{bucket.name}/")),
        "id": replace(put, id=str(uuid.uuid4())),
        "condition": replace(put, headers={"if-none-match": etag(put.body)}),
        "kind of condition": replace(put, headers={"if-match": etag(b"other")}),
        "metadata": replace(put, headers={**CREATE, "x-amz-meta-a": "1"}),
        "tags": replace(put, headers={**CREATE, "x-amz-tagging": "a=1"}),
    }
    return [name for name, other in others.items() if other.send(gateway).status != 412]


def test_other_requests_are_no_retries(gateway: Gateway, any_bucket: Bucket) -> None:
    assert accepted_as_retries(gateway, any_bucket) == []
    without_id = Put(any_bucket, "without-id", CREATE, id="")
    assert [without_id.send(gateway).status for _ in range(2)] == [200, 412]
    overwritten = Put(any_bucket, "overwritten", CREATE)
    result(overwritten.send(gateway))
    any_bucket.put("overwritten", overwritten.body)
    assert overwritten.send(gateway).status == 412
    assert "receipt" in entry(gateway, any_bucket, "k") and "receipt" not in entry(gateway, any_bucket, "overwritten")


@pytest.mark.parametrize("ignored", ["body", "key"])
def test_that_check_finds_a_planted_bug(tmp_path: Path, ignored: str) -> None:
    with single(tmp_path, STAR_PLANTED_BUG=f"retry-ignores-{ignored}") as gateway:
        assert accepted_as_retries(gateway, Bucket.create(gateway.client())) == [ignored]


def test_a_key_that_may_only_add(gateway: Gateway, any_bucket: Bucket) -> None:
    put = Put(any_bucket, "k", {}, caller=gateway.add_key("--add", f"{any_bucket.name}/"))
    assert result(put.send(gateway)) == result(put.send(gateway))
    for other in (replace(put, body=b"date"), replace(put, id="other")):
        assert other.send(gateway).error == (403, "AccessDenied")
    assert len(any_bucket.versions()) == 1


def test_the_first_attempt_has_filled_the_quota(gateway: Gateway, versioned: Bucket) -> None:
    gateway.star("s3", "quota", versioned.name, "--objects", "1")
    put, results = Put(versioned, "k", CREATE), []
    race(*[lambda: results.append(result(put.send(gateway)))] * 6)
    assert results == [results[0]] * 6
    waiting = replace(put, headers={**CREATE, "expect": "100-continue"})
    with Connection(gateway) as connection:
        connection.write(waiting.request(gateway).head())
        assert connection.response().status == 100
        connection.write(put.body)
        assert result(connection.response()) == results[0]
    with Connection(gateway) as connection:
        connection.write(replace(waiting, id="other").request(gateway).head())
        assert connection.response().error == (403, "QuotaExceeded")
    assert replace(put, body=b"date").send(gateway).error == (403, "QuotaExceeded")


def test_the_receipt_fits_beside_the_largest_description(gateway: Gateway, s3: S3) -> None:
    bucket = Bucket.create(s3, ObjectLockEnabledForBucket=True, ObjectOwnership="ObjectWriter")
    headers = {
        **CREATE,
        "x-amz-acl": "authenticated-read",
        "x-amz-checksum-sha512": checksum("SHA512", b"data"),
        "x-amz-object-lock-legal-hold": "OFF",
        "x-amz-object-lock-mode": "GOVERNANCE",
        "x-amz-object-lock-retain-until-date": "9999-01-01T00:00:00Z",
        "x-amz-tagging": "a=1",
    }
    longest = (8 << 10) - 512 - len('[{"cache-control":""},{"a":"1"}]')
    too_long, put = (Put(bucket, "k", {**headers, "cache-control": "x" * size}) for size in (longest + 1, longest))
    assert too_long.send(gateway).error == (400, "MetadataTooLarge")
    assert result(put.send(gateway)) == result(put.send(gateway))
    assert bucket.read("k") == b"data"


def test_a_completion_whose_gateway_stops_after_the_write(
    gateway: Gateway, versioned: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    upload, rival = Upload(versioned, "k"), Upload(versioned, "k")
    part, rival_part = upload.part(1), rival.part(1)
    (tmp_path / "crash").write_text("applied")
    monkeypatch.setenv("STAR_S3_CRASH_FILE", str(tmp_path / "crash"))
    with gateway.another() as crashing, pytest.raises(BotoCoreError):
        Bucket(crashing.client(), versioned.name).complete_multipart_upload(
            MultipartUpload={"Parts": [part]}, IfNoneMatch="*", **upload.names
        )
    written = versioned.head("k")
    with refused(412, "PreconditionFailed"):
        rival.complete(rival_part, IfNoneMatch="*")
    for _ in range(2):
        again = upload.complete(part, IfNoneMatch="*")
        assert (again["ETag"], [again["VersionId"]]) == (written["ETag"], versioned.versions())
    assert versioned.uploads() == ["k"]


def copy_result(response: Response) -> tuple[bytes, str | None]:
    assert response.status == 200 and b"<ETag>" in response.body, response.body
    return response.body, response.headers.get("x-amz-version-id")


def test_a_retried_copy_gets_its_result_whatever_became_of_the_source(
    gateway: Gateway, fast: Gateway, any_bucket: Bucket
) -> None:
    for key in ("source", "other"):
        any_bucket.put(key, b"one")
    headers = {**CREATE, "x-amz-copy-source": f"{any_bucket.name}/source", "x-amz-copy-source-if-match": etag(b"one")}
    copy, results = Put(any_bucket, "k", headers, b""), []
    race(*(partial(lambda at: results.append(copy_result(copy.send(at))), at) for at in [gateway, fast] * 3))
    assert results == [results[0]] * 6
    for other in (
        replace(copy, id=str(uuid.uuid4())),
        replace(copy, headers={**headers, "x-amz-copy-source": f"{any_bucket.name}/other"}),
        replace(copy, headers={**headers, "x-amz-metadata-directive": "REPLACE"}),
        replace(copy, caller=gateway.add_key("--write", f"{any_bucket.name}/")),
    ):
        assert other.send(gateway).error == (412, "PreconditionFailed")
    for change in (partial(any_bucket.put, "source", b"two"), partial(any_bucket.delete, "source")):
        change()
        assert copy_result(copy.send(gateway)) == results[0]
    assert any_bucket.read("k") == b"one" and len(any_bucket.versions(Prefix="k")) == 1


def test_a_retried_copy_has_filled_the_quota(gateway: Gateway, versioned: Bucket) -> None:
    versioned.put("source")
    gateway.star("s3", "quota", versioned.name, "--objects", "2")
    copy = Put(versioned, "k", {**CREATE, "x-amz-copy-source": f"{versioned.name}/source"}, b"")
    assert copy_result(copy.send(gateway)) == copy_result(copy.send(gateway))
    assert replace(copy, id="other").send(gateway).error == (403, "QuotaExceeded")


def test_copies_and_rollbacks_drop_the_receipt(gateway: Gateway, versioned: Bucket) -> None:
    copied, rolled_back = Put(versioned, "copied", CREATE), Put(versioned, "rolled-back", CREATE)
    for put in (copied, rolled_back):
        result(put.send(gateway))
    versioned.copy_object(Key="copied", CopySource=versioned.source("copied"), MetadataDirective="REPLACE")
    # No change may share its millisecond.
    time.sleep(0.002)
    moment = datetime.now(timezone.utc).isoformat()
    time.sleep(0.002)
    versioned.put("rolled-back", b"newer")
    gateway.star("s3", "rollback", versioned.name, "--to", moment)
    for put in (copied, rolled_back):
        assert versioned.read(put.key) == put.body and put.send(gateway).status == 412


def restores_nothing(gateway: Gateway, *words: str) -> bool:
    """Runs a restore that must succeed, so it reports no conflict. Returns whether it has changed nothing."""
    return any(line.startswith("0 objects restored") for line in gateway.star("restore", *words).splitlines())


# A repository needs seconds to derive its key from the passphrase.
@pytest.mark.parametrize(
    "kind", ["file", *(pytest.param(kind, marks=pytest.mark.soak) for kind in ("repository", "journal"))]
)
def test_a_restore_drops_the_receipt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    monkeypatch.setenv("STAR_REPO_PASSPHRASE", "the passphrase of a test")
    place = ["--repo", "repository"] if kind == "repository" else ["file"]
    with single(tmp_path, "--data", "data", "--bucket", "source") as source:
        s3 = source.client()
        buckets = [create_bucket(s3, state) for state in STATES]
        # The tag looks like a receipt in the stored text.
        headers = {**CREATE, "x-amz-tagging": "a=1&receipt=0a"}
        puts = [Put(bucket, str(size), headers, data(size)) for bucket in buckets for size in (10, 600 * KIB)]
        results = [result(put.send(source)) for put in puts]
        if kind == "repository":
            source.star("repo", "init", *place)
        source.star("backup", *place)
        assert restores_nothing(source, *place) and restores_nothing(source, *place, "--overwrite", "--make-current")
        assert [result(put.send(source)) for put in puts] == results
    with single(tmp_path) as target:
        target.star("restore", *(["data/journal/s3/a"] if kind == "journal" else place))
        s3 = target.client()
        for put in puts:
            bucket = Bucket(s3, put.bucket.name)
            assert put.send(target).status == 412
            assert bucket.read(put.key) == put.body and bucket.tags(put.key) == {"a": "1", "receipt": "0a"}
        assert restores_nothing(target, *place)


@pytest.mark.soak
def test_an_import_drops_the_receipt(gateway: Gateway, any_bucket: Bucket, tmp_path: Path) -> None:
    put = Put(any_bucket, "k", CREATE)
    result(put.send(gateway))
    with single(tmp_path) as target:
        for copied in (1, 0):
            done = finish(start_import(target, gateway.endpoint, any_bucket.name))
            assert (done.code, done.summary["copied"], done.summary["updated"]) == (0, copied, 0), done
        assert put.send(target).status == 412
