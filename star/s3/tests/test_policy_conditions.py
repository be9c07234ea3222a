"""Tests of the conditions of policies on addresses, tags, versions, locks and signatures."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from botocore import UNSIGNED
from buckets import Bucket, Upload, tag_set
from checks import from_now, outcome, refused
from forms import form
from gateway import ADMIN, S3, Gateway, single
from policies import Json, NativeConnection, set_policy, statement, temporary_key
from raw_http import fetch, send

OK, DENIED = "OK", "AccessDenied"
IS_PUBLIC = {"StringEquals": {"s3:ExistingObjectTag/public": "yes"}}


def on_objects(effect: str, actions: str, bucket: Bucket, condition: Json | None = None) -> Json:
    return statement(effect, actions, f"{bucket.name}/*", Condition=condition)


def unsigned(gateway: Gateway, bucket: Bucket) -> Bucket:
    return Bucket(gateway.client(signature_version=UNSIGNED), bucket.name)


def test_the_public_policy_of_terraform_opens_only_its_bucket(gateway: Gateway, s3: S3, bucket: Bucket) -> None:
    other = Bucket.create(s3)
    for each in (bucket, other):
        each.put("k")
    set_policy(
        bucket,
        statement("Allow", "ListAllMyBuckets ListBucket GetObject PutBucketPolicy ListenBucketNotification", "*"),
        statement("Deny", "PutReplicationConfiguration", bucket.name),
    )
    assert [fetch(gateway, f"/{bucket.name}{rest}").status for rest in ("", "/k")] == [200, 200]
    assert [fetch(gateway, path).status for path in ("/", f"/{other.name}", f"/{other.name}/k")] == [403] * 3
    assert fetch(gateway, f"/{bucket.name}?policy", "DELETE").status == 403


def test_addresses(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    native = NativeConnection(gateway, gateway.add_key("--read", bucket.name))
    claim = {"x-forwarded-for": "192.0.2.1"}
    for ranges, status in [(["::1", "127.0.0.0/8"], 200), (["192.0.2.0/24", "2001:db8::/32"], 403)]:
        set_policy(bucket, on_objects("Allow", "GetObject", bucket, {"IpAddress": {"aws:SourceIp": ranges}}))
        assert fetch(gateway, f"/{bucket.name}/k", headers=claim).status == status
        assert native.ask({"type": "GET", "key": f"{bucket.name}/k"}) == OK
        set_policy(bucket, on_objects("Deny", "GetObject", bucket, {"NotIpAddress": {"aws:SourceIp": ranges}}))
        assert outcome(partial(bucket.read, "k")) == (OK if status == 200 else DENIED)
        assert native.ask({"type": "GET", "key": f"{bucket.name}/k"}) == "FORBIDDEN"
    assert any("for native clients" in log.read_text() for log in gateway.directory.glob("*.log"))


@pytest.mark.parametrize("effect", ["Allow", "Deny"])
def test_every_read_follows_the_tags(gateway: Gateway, s3: S3, any_bucket: Bucket, effect: str) -> None:
    bucket, drop = any_bucket, Bucket.create(s3)
    bucket.put("open", Tagging="public=yes")
    bucket.put("closed", Tagging="public=no&Public=yes")
    set_policy(drop, on_objects("Allow", "Put*", drop))
    if effect == "Allow":
        set_policy(bucket, on_objects("Allow", "Get*", bucket, IS_PUBLIC))
    else:
        is_closed = {"StringEquals": {"s3:ExistingObjectTag/public": "no"}}
        set_policy(bucket, on_objects("Allow", "Get*", bucket), on_objects("Deny", "Get*", bucket, is_closed))
    stranger, target = unsigned(gateway, bucket), unsigned(gateway, drop)
    upload = Upload(target, "k").names
    reads: list[Callable[[str], object]] = [
        stranger.read,
        stranger.head,
        stranger.tags,
        lambda key: stranger.read(key, IfNoneMatch="other", Range="bytes=1-2"),
        lambda key: stranger.get_object_acl(Key=key),
        lambda key: stranger.get_object_attributes(Key=key, ObjectAttributes=["ETag"]),
        lambda key: target.copy_object(Key="k", CopySource=bucket.source(key)),
        lambda key: target.upload_part_copy(PartNumber=1, CopySource=bucket.source(key), **upload),
    ]
    for read in reads:
        read("open")
        for key in ("closed", "absent"):
            with refused(403):
                read(key)
    assert outcome(lambda: bucket.read("closed")) == (OK if effect == "Allow" else DENIED)
    assert outcome(lambda: bucket.read("absent")) == "NoSuchKey"


def versions_are_judged_by_their_own_tags(gateway: Gateway, bucket: Bucket) -> bool:
    ids = [bucket.put("k", Tagging=f"public={value}")["VersionId"] for value in ("yes", "no", "yes")]
    set_policy(bucket, on_objects("Allow", "GetObjectVersion", bucket, IS_PUBLIC))
    return [fetch(gateway, f"/{bucket.name}/k?versionId={it}").status for it in ids] == [200, 403, 200]


def hidden_objects_look_missing(gateway: Gateway, bucket: Bucket) -> bool:
    for key in ("hidden", "marker"):
        bucket.put(key, Tagging="private=yes")
    bucket.delete("marker")
    set_policy(bucket, on_objects("Allow", "GetObject", bucket, {"Null": {"s3:ExistingObjectTag/private": True}}))
    answers = set()
    for key in ("hidden", "marker", "absent"):
        answer = fetch(gateway, f"/{bucket.name}/{key}")
        text = answer.body.decode().partition("<RequestId>")[0].replace(key, "")
        answers.add((answer.status, text, *sorted(answer.headers)))
    return len(answers) == 1 and answers.pop()[0] == 403


def changes_follow_the_old_and_new_tags(gateway: Gateway, bucket: Bucket) -> bool:
    bucket.put("k", Tagging="public=yes")
    only_public = {**IS_PUBLIC, "ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": ["public"]}}
    set_policy(bucket, on_objects("Allow", "PutObjectTagging DeleteObjectTagging PutObjectAcl", bucket, only_public))
    stranger = unsigned(gateway, bucket)
    changes = [
        partial(stranger.put_object_tagging, Key="absent", Tagging=tag_set(public="yes")),
        partial(stranger.put_object_tagging, Key="k", Tagging=tag_set(public="yes", other="1")),
        partial(stranger.put_object_acl, Key="k", ACL="public-read"),
        partial(stranger.put_object_tagging, Key="k", Tagging=tag_set(public="no")),
        partial(stranger.put_object_tagging, Key="k", Tagging=tag_set(public="yes")),
        partial(stranger.delete_object_tagging, Key="k"),
        partial(stranger.put_object_acl, Key="k", ACL="private"),
    ]
    outcomes = [outcome(change) for change in changes]
    return outcomes == [DENIED, DENIED, OK, OK, DENIED, DENIED, DENIED] and bucket.tags("k") == {"public": "no"}


def writes_follow_their_tags(gateway: Gateway, bucket: Bucket) -> bool:
    for team in "ab":
        bucket.put(f"of-{team}", Tagging=f"team={team}")
    of_team = {"StringEquals": {"s3:RequestObjectTag/team": "a"}}
    set_policy(bucket, on_objects("Allow", "Get*", bucket), on_objects("Allow", "PutObject", bucket, of_team))
    stranger = unsigned(gateway, bucket)

    def outcomes(team: str) -> set[str]:
        tags = f"team={team}"
        document = f"<Tagging><TagSet><Tag><Key>team</Key><Value>{team}</Value></Tag></TagSet></Tagging>"
        copy = partial(stranger.copy_object, Key="k", CopySource=bucket.source(f"of-{team}"))
        return {
            outcome(lambda: stranger.put("k", Tagging=tags)),
            outcome(lambda: stranger.put_parts("k", b"data", Tagging=tags)),
            # Without the directive, the copy gets the tags of its source.
            outcome(lambda: copy(Tagging="team=a")),
            outcome(lambda: copy(Tagging=tags, TaggingDirective="REPLACE")),
            send(gateway, form(gateway, bucket, {"key": "k", "tagging": document})).error[1] or OK,
        }

    of_admin = Upload(bucket, "k").names
    others: list[Callable[[], object]] = [
        lambda: stranger.put("k"),
        lambda: stranger.upload_part(PartNumber=1, Body=b"data", **of_admin),
        lambda: stranger.put_object_tagging(Key="of-b", Tagging=tag_set(team="a")),
    ]
    return outcomes("a") == {OK} and outcomes("b") == {outcome(other) for other in others} == {DENIED}


def a_deny_does_not_show_what_is_missing(gateway: Gateway, bucket: Bucket) -> bool:
    set_policy(bucket, on_objects("Allow", "GetObject", bucket), on_objects("Deny", "GetObject", bucket, IS_PUBLIC))
    return fetch(gateway, f"/{bucket.name}/absent").status == 403


#: Each check, by the planted bug that it must find.
CHECKS = {
    "tags-of-current-version": versions_are_judged_by_their_own_tags,
    "missing-has-no-tags": hidden_objects_look_missing,
    "relabel-ignores-tags": changes_follow_the_old_and_new_tags,
    "write-ignores-tags": writes_follow_their_tags,
    "unknown-avoids-deny": a_deny_does_not_show_what_is_missing,
}


@pytest.mark.parametrize("bug", CHECKS)
def test_a_check_passes_and_finds_its_planted_bug(
    gateway: Gateway, versioned: Bucket, tmp_path: Path, bug: str
) -> None:
    assert CHECKS[bug](gateway, versioned)
    with single(tmp_path, STAR_PLANTED_BUG=bug) as faulty:
        assert not CHECKS[bug](faulty, Bucket.create(faulty.client()).set_versioning())


def test_an_overwrite_never_leaks_a_private_object(gateway: Gateway, any_bucket: Bucket) -> None:
    bucket = any_bucket
    set_policy(bucket, on_objects("Allow", "GetObject", bucket, IS_PUBLIC))

    def overwrite() -> None:
        for value in ["no", "yes"] * 15:
            bucket.put("k", value.encode(), Tagging=f"public={value}")

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(overwrite)
        while not writer.done():
            answer = fetch(gateway, f"/{bucket.name}/k")
            assert answer.status == 403 or answer.body == b"yes"
        writer.result()
    assert fetch(gateway, f"/{bucket.name}/k").body == b"yes"


def test_the_policy_of_a_temporary_key_compares_tags(gateway: Gateway, bucket: Bucket) -> None:
    for value in ("yes", "no"):
        bucket.put(value, Tagging=f"public={value}")
    key = temporary_key(gateway, ADMIN, statement("Allow", "GetObject", "*", principal=None, Condition=IS_PUBLIC))
    limited = Bucket(gateway.client(key), bucket.name)
    assert [outcome(partial(limited.read, key)) for key in ("yes", "no")] == [OK, DENIED]


def test_versions_and_locks(s3: S3) -> None:
    bucket = Bucket.create(s3, ObjectLockEnabledForBucket=True)
    kept, free = (bucket.put("k")["VersionId"] for _ in range(2))
    too_long = {"NumericGreaterThan": {"s3:object-lock-remaining-retention-days": 10}}
    set_policy(
        bucket,
        on_objects("Deny", "GetObject DeleteObject", bucket, {"StringEquals": {"s3:VersionId": kept}}),
        on_objects("Deny", "PutObjectRetention", bucket, too_long),
    )
    for version, expected in [(kept, DENIED), (free, OK)]:
        source = bucket.source("k", VersionId=version)
        assert outcome(partial(bucket.copy_object, Key="c", CopySource=source)) == expected
        for call in (bucket.read, bucket.delete_in_batch, bucket.delete):
            assert outcome(partial(call, "k", VersionId=version)) == expected
    for days, expected in [(11, DENIED), (10, OK)]:
        until = from_now(days=days)
        put = partial(bucket.put, "l", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=until)
        assert outcome(put) == expected
        retention = {"Mode": "GOVERNANCE", "RetainUntilDate": until}
        assert outcome(partial(bucket.put_object_retention, Key="c", Retention=retention)) == expected


def test_the_kind_of_signature(gateway: Gateway, bucket: Bucket) -> None:
    signers = {
        version: Bucket(gateway.client(signature_version=name), bucket.name)
        for version, name in [("AWS", "s3"), ("AWS4-HMAC-SHA256", "s3v4")]
    }

    def write(version: str, place: str) -> str:
        signer = signers[version]
        if place == "POST":
            fields = signer.generate_presigned_post(Key="k")["fields"]
            return send(gateway, form(gateway, bucket, fields)).error[1] or OK
        if place == "REST-HEADER":
            return outcome(lambda: signer.put("k"))
        url = signer.s3.generate_presigned_url("put_object", {"Bucket": bucket.name, "Key": "k"})
        return fetch(gateway, url, "PUT", b"data").error[1] or OK

    kinds = [(version, place) for version in signers for place in ("POST", "REST-HEADER", "REST-QUERY-STRING")]
    for version, place in kinds:
        condition = {"StringEquals": {"s3:signatureversion": version, "s3:authType": place}}
        set_policy(bucket, on_objects("Deny", "PutObject", bucket, condition))
        assert [kind for kind in kinds if write(*kind) != OK] == [(version, place)]
