"""Tests of the notifications that buckets send to webhooks."""

from __future__ import annotations

import json
import os
import re
import shutil
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import starstore
from buckets import Bucket, tag_set
from checks import etag, from_now, refused
from forms import form, signed_fields
from gateway import ADMIN, S3, Gateway, run, single, unique_name
from notifications import ALL, Hook, configure, rule
from ports import free_ports
from raw_http import send
from times import TIMEOUT, wait_until
from webhook_receiver import Post, Receiver

TOKEN = "token-of-the-tests"
SYSTEM = "\U0010ffffs7Jd2QpWx9UeA4nVk5ChTw"
SECRETS = f"{SYSTEM}#secret/"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    with single(tmp_path_factory.mktemp("notifications"), "--data", "data", "--lifecycle-day", "1s") as started:
        yield started


@pytest.fixture(scope="module")
def s3(gateway: Gateway) -> S3:
    return gateway.client()


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver().running() as started:
        yield started


@pytest.fixture
def hook(gateway: Gateway, receiver: Receiver) -> Hook:
    return Hook(gateway.star, receiver)


def attempt(gateway: Gateway, *words: str) -> subprocess.CompletedProcess[str]:
    command = gateway.star_command(*words)
    return subprocess.run(command, cwd=gateway.directory, capture_output=True, text=True, timeout=TIMEOUT)


def token_flags(gateway: Gateway) -> list[str]:
    (gateway.directory / "token").write_text(f"{TOKEN}\r\n")
    return ["--token-file", "token"]


def has_feed(gateway: Gateway, bucket: Bucket) -> bool:
    return f"s3:{bucket.name}:" in gateway.star("feed", "list", "--json")


def test_a_message_has_amazons_form(gateway: Gateway, bucket: Bucket, receiver: Receiver) -> None:
    hook = Hook(gateway.star, receiver, *token_flags(gateway), path="/in?a=b")
    configure(bucket, {**rule(hook.name), "Id": "mine"})
    bucket.put("a b/ü+")
    wait_until(lambda: receiver.posts)
    post = receiver.posts[0]
    assert (post.path, post.headers["authorization"]) == ("/in?a=b", f"Bearer {TOKEN}")
    assert post.headers["content-type"] == "application/json"
    assert (post.json["EventName"], post.json["Key"]) == ("s3:ObjectCreated:Put", f"{bucket.name}/a b/ü+")
    (record,) = post.json["Records"]
    assert (record["eventVersion"], record["eventName"]) == ("2.1", "ObjectCreated:Put")
    assert re.fullmatch(r"20\d\d-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", record["eventTime"])
    assert (record["s3"]["configurationId"], record["s3"]["bucket"]["name"]) == ("mine", bucket.name)
    found = record["s3"]["object"]
    assert re.fullmatch("[0-9A-F]{34}", found.pop("sequencer"))
    assert found == {"key": "a+b/%C3%BC%2B", "size": 4, "eTag": etag(b"data").strip('"')}


def test_each_change_has_one_event(gateway: Gateway, any_bucket: Bucket, hook: Hook) -> None:
    bucket = any_bucket
    bucket.put("source")
    configure(bucket, rule(hook.name))
    responses = [bucket.put("k")]
    bucket.put_object_tagging(Key="k", Tagging=tag_set(a="b"))
    bucket.put_object_acl(Key="k", ACL="private")
    responses.append(bucket.copy_object(Key="k", CopySource=bucket.source("source")))
    bucket.delete_object_tagging(Key="k")
    posted = send(gateway, form(gateway, bucket, signed_fields(bucket, "k")))
    responses.append({"VersionId": posted.headers.get("x-amz-version-id")})
    responses.append(bucket.put_parts("k", b"part"))
    with refused(412):
        bucket.put("k", IfNoneMatch="*")
    responses.append(bucket.delete("k"))
    events = hook.events_so_far(bucket, "k")
    removal = "DeleteMarkerCreated" if "VersionId" in responses[0] else "Delete"
    assert [event.name for event in events] == ["Put", "Copy", "Post", "CompleteMultipartUpload", removal]
    assert [event.version_id for event in events] == [response.get("VersionId") for response in responses]
    assert [event.size for event in events] == [4, 4, 4, 4, None]
    assert events[3].etag == responses[3]["ETag"].strip('"')
    assert [event.sequencer for event in events] == sorted({event.sequencer for event in events})
    assert {event.key for event in hook.events()} == {"k"}


def test_deletes_of_versions_create_nothing(s3: S3, hook: Hook) -> None:
    bucket = Bucket.create(s3, ObjectLockEnabledForBucket=True)
    ids = [bucket.put("k")["VersionId"] for _ in range(5)]
    ids.append(bucket.delete("k")["VersionId"])
    configure(bucket, rule(hook.name))
    # The marker, a noncurrent version, and the current one.
    for number in (5, 0, 4):
        bucket.delete("k", VersionId=ids[number])
    for status in ("ON", "OFF"):
        bucket.put_object_legal_hold(Key="k", LegalHold={"Status": status})
    bucket.put_object_retention(Key="k", Retention={"Mode": "GOVERNANCE", "RetainUntilDate": from_now(days=1)})
    rest = [{"Key": "k", "VersionId": version} for version in ids[1:4]]
    bucket.delete_objects(Delete={"Objects": rest}, BypassGovernanceRetention=True)
    assert not bucket.versions()
    events = hook.events_so_far(bucket, "k")
    assert [event[:3] for event in events] == [("Delete", "k", ids[number]) for number in (5, 0, 4, 1, 2, 3)]


def test_changes_of_versioning_repeat_no_event(bucket: Bucket, hook: Hook) -> None:
    configure(bucket, rule(hook.name))
    bucket.put("k")
    wait_until(hook.events)
    # This records the first object as a version.
    version = bucket.set_versioning().put("k")["VersionId"]
    bucket.set_versioning("Suspended").put("k")
    bucket.delete("k")
    events = [(event.name, event.version_id) for event in hook.events_so_far(bucket, "k")]
    assert events == [("Put", None), ("Put", version), ("Put", None), ("DeleteMarkerCreated", None)]


def test_an_expiry_is_a_removal(any_bucket: Bucket, hook: Hook) -> None:
    configure(any_bucket, rule(hook.name))
    is_versioned = "VersionId" in any_bucket.put("k")
    expiry = {"Expiration": {"Days": 1}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    rules = [{"Status": "Enabled", "Filter": {"Prefix": ""}, **expiry}]
    any_bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules})
    expected = ["Put", "DeleteMarkerCreated", "Delete"] if is_versioned else ["Put", "Delete"]
    wait_until(lambda: len(hook.events()) >= len(expected))
    assert [event.name for event in hook.events()][: len(expected)] == expected


def test_native_changes_have_events(gateway: Gateway, bucket: Bucket, hook: Hook) -> None:
    configure(bucket, rule(hook.name))
    with gateway.native() as store:
        store.put(f"{bucket.name}/k", b"native")
        store.delete(f"{bucket.name}/k")
    assert [(event.name, event.size) for event in hook.events_so_far(bucket, "k")] == [("Put", 6), ("Delete", None)]


def test_rules_select_events_and_overlap_without_duplicates(bucket: Bucket, hook: Hook) -> None:
    created = ("s3:ObjectCreated:*", "s3:ObjectAccessed:*")
    rules = [
        rule(hook.name, created, prefix="a/", suffix=".jpg"),
        rule(hook.name, ("s3:ObjectCreated:Put",), prefix="a/b"),
    ]
    rules[1] |= {"Id": "second", "QueueArn": f"arn:aws:sqs:eu-west-1:{hook.name}:webhook"}
    configure(bucket, *rules)
    assert bucket.get_bucket_notification_configuration()["QueueConfigurations"] == rules
    for key in ("x.jpg", "a/x.png", "a/x.jpg", "a/b.jpg", "a/b.png"):
        bucket.put(key)
        bucket.delete(key)
    wait_until(lambda: len(hook.events()) >= 3)
    configure(bucket)
    assert "QueueConfigurations" not in bucket.get_bucket_notification_configuration()
    assert sorted(event[:2] for event in hook.events()) == [("Put", "a/b.jpg"), ("Put", "a/b.png"), ("Put", "a/x.jpg")]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"QueueArn": "arn:minio:sqs::absent:webhook"}, "star webhook add"),
        ({"QueueArn": "arn:aws:sqs:us-east-1:1:queue"}, "does not name a webhook"),
        ({"Events": ["s3:ObjectCreated:Typo", *ALL]}, "s3:ObjectCreated:Typo"),
        ({"Events": ["s3:ObjectAccessed:*"]}, "does not send"),
        ({"Events": []}, "1 to 32 events"),
        ({"Id": "x" * 1025}, "exceeds 1024"),
        ({"Filter": {"Key": {"FilterRules": [{"Name": "infix", "Value": "a"}]}}}, "prefix or suffix"),
        ({"Filter": {"Key": {"FilterRules": [{"Name": "Prefix", "Value": "a"}] * 2}}}, "one prefix"),
    ],
)
def test_a_bad_rule_is_refused(gateway: Gateway, bucket: Bucket, change: dict[str, Any], reason: str) -> None:
    with refused(400, "InvalidArgument") as raised:
        configure(bucket, {**rule("absent"), **change})
    assert reason in str(raised.value)
    assert not has_feed(gateway, bucket)


def test_a_failing_key_keeps_its_order_and_lets_others_pass(bucket: Bucket, hook: Hook, receiver: Receiver) -> None:
    configure(bucket, rule(hook.name))
    # A redirect is a failure too.
    receiver.respond = lambda post: (500, 307)[len(receiver.refused) % 2] if post.json["Key"].endswith("/k") else 200
    for size in range(20):
        bucket.put("k", bytes(size))
        bucket.put("other", bytes(size))
    wait_until(lambda: len(hook.events("other")) == 20 and len(receiver.refused) > 2)
    assert {post.json["Records"][0]["s3"]["object"]["size"] for post in receiver.refused} == {0}
    receiver.respond = lambda _: 204
    assert [event.size for event in hook.events_so_far(bucket, "k")] == list(range(20))
    assert {post.path for post in receiver.posts + receiver.refused} == {"/"}
    assert len({post.port for post in receiver.posts}) < len(receiver.posts)


def test_dead_and_slow_targets_delay_nothing(gateway: Gateway, bucket: Bucket, hook: Hook) -> None:
    is_released = threading.Event()

    def hang(_: Post) -> int:
        is_released.wait(TIMEOUT)
        return 200

    dead = unique_name()
    gateway.star("webhook", "add", dead, f"http://127.0.0.1:{free_ports(1)}")
    with Receiver().running() as hanging, Receiver().running() as replacement:
        hanging.respond = hang
        slow = Hook(gateway.star, hanging)
        configure(bucket, rule(dead), rule(slow.name), rule(hook.name))
        for number in range(40):
            bucket.put(str(number))
        wait_until(lambda: len(hook.events()) == 40)
        assert not hanging.posts
        is_released.set()
        gateway.star("webhook", "add", dead, replacement.url)
        wait_until(lambda: len(slow.events()) == len({post.body for post in replacement.posts}) == 40)


@pytest.mark.extended
def test_a_gap_is_announced(gateway: Gateway, bucket: Bucket, hook: Hook, receiver: Receiver) -> None:
    configure(bucket, rule(hook.name, prefix="k"))
    receiver.respond = lambda _: 503
    prefixes = [f"{bucket.name}/", f"{SYSTEM}{bucket.name}/#history/"]
    gateway.star("feed", "create", f"s3:{bucket.name}:{hook.name}", *prefixes, "--max-size", "1MiB")
    with gateway.native() as store:
        # The first keys fill the gateway's queue. The others exceed the feed's limit, and the servers' log.
        for first in range(0, 40_000, 500):
            start = "k" if first < 1500 else "x" * 990
            store.set_many({f"{bucket.name}/{start}{number}": b"" for number in range(first, first + 500)})
    receiver.respond = lambda _: 200
    wait_until(lambda: any(post.json["EventName"] == "s3:EventsMissed" for post in list(receiver.posts)))
    assert any("notifications were lost" in log.read_text() for log in gateway.directory.glob("*.log"))
    assert not hook.events_so_far(bucket, "k")


def test_a_feed_ends_with_its_rules_or_its_bucket(gateway: Gateway, bucket: Bucket, hook: Hook) -> None:
    configure(bucket, rule(hook.name))
    assert has_feed(gateway, bucket)
    assert bucket.name in attempt(gateway, "webhook", "remove", hook.name).stderr
    configure(bucket)
    wait_until(lambda: not has_feed(gateway, bucket))
    configure(bucket, rule(hook.name))
    bucket.delete_bucket()
    wait_until(lambda: not has_feed(gateway, bucket))
    gateway.star("webhook", "remove", hook.name)
    assert hook.name not in gateway.star("webhook", "list")
    assert attempt(gateway, "webhook", "remove", hook.name).returncode == 1


def test_a_deleted_feed_is_repaired_with_a_gap(gateway: Gateway, bucket: Bucket, hook: Hook) -> None:
    configure(bucket, rule(hook.name))
    assert not hook.events_so_far(bucket, "first")
    gateway.star("feed", "delete", f"s3:{bucket.name}:{hook.name}")
    wait_until(lambda: hook.events(""))
    assert not hook.events_so_far(bucket, "k")
    assert [event.name for event in hook.events()] == ["Put", "EventsMissed", "Put"]


def test_sequencers_rise_when_a_bucket_gets_versioning(bucket: Bucket, hook: Hook) -> None:
    configure(bucket, rule(hook.name))
    keys = [f"k{number}" for number in range(20)]
    for key in keys:
        bucket.put(key)
    bucket.set_versioning()
    for key in keys:
        bucket.delete(key)
    wait_until(lambda: len(hook.events()) == 2 * len(keys))
    for key in keys:
        events = sorted(hook.events(key), key=lambda event: event.sequencer)
        assert [event.name for event in events] == ["Put", "DeleteMarkerCreated"]


@pytest.mark.parametrize(
    "words",
    [["a:b", "http://127.0.0.1"], ["x" * 65, "http://127.0.0.1"], ["a", "http://127.0.0.1", "--token-file", os.devnull]]
    + [["a", url] for url in ("127.0.0.1", "ftp://127.0.0.1", "http://u:hidden@127.0.0.1", "http://127.0.0.1:99999")],
)
def test_a_bad_target_is_refused(gateway: Gateway, words: list[str]) -> None:
    done = attempt(gateway, "webhook", "add", *words)
    assert done.returncode == 2 and "a webhook's" in done.stderr and "hidden" not in done.stderr


def test_only_an_admin_sees_or_changes_targets(gateway: Gateway, bucket: Bucket, receiver: Receiver) -> None:
    hook = Hook(gateway.star, receiver, *token_flags(gateway))
    listed = gateway.star("webhook", "list", "--json")
    (found,) = (target for target in json.loads(listed)["webhooks"] if target["name"] == hook.name)
    assert found["has_token"] and TOKEN not in listed + gateway.star("webhook", "list")

    name = unique_name()
    writer = Bucket(gateway.client(gateway.add_key("--write", "", name=name)), bucket.name)
    key_file = gateway.directory / f"{name}.key"
    for words in (["add", "other", receiver.url], ["list"], ["remove", hook.name]):
        assert "not an admin key" in attempt(gateway, "--key-file", str(key_file), "webhook", *words).stderr
    with starstore.connect(key_file=key_file, timeout=TIMEOUT, transport="tcp") as store:
        key = f"{SECRETS}webhook/{hook.name}"
        # Repeated reads move a connection to a reader thread.
        reads: list[Callable[[str], object]] = [store.get, lambda key: store.get_many([key]), store.stat]
        for read in reads * 20:
            assert store.get("absent") is None
            with pytest.raises(starstore.StarError, match="may not read"):
                read(key)
    gateway.star("--key-file", str(key_file), "backup", f"{name}.bak")
    assert SECRETS.encode() not in (gateway.directory / f"{name}.bak").read_bytes()

    with refused(403):
        configure(writer, rule(hook.name))
    configure(Bucket(gateway.client(gateway.add_key("--manage", f"{bucket.name}/")), bucket.name), rule(hook.name))
    receiver.respond = lambda _: 200 if receiver.refused else 401
    assert not hook.events_so_far(bucket, "k")
    assert all(TOKEN not in log.read_text() for log in gateway.directory.glob("*.log"))


def test_events_wait_for_a_restart_and_a_restore_notifies(tmp_path: Path, receiver: Receiver) -> None:
    receiver.respond = lambda _: 503
    with single(tmp_path, "--data", "data") as first:
        bucket = Bucket.create(first.client())
        hook = Hook(first.star, receiver, *token_flags(first))
        configure(bucket, rule(hook.name))
        bucket.put("k")
        bucket.delete("k")
        first.star("backup", "all.bak")
    receiver.respond = lambda post: 200 if post.headers["authorization"] == f"Bearer {TOKEN}" else 401
    with single(tmp_path, "--data", "data"):
        wait_until(lambda: len(hook.events("k")) == 2)
    with single(tmp_path, "--data", "restored") as restored:
        restored.star("restore", "all.bak")
        assert not hook.events_so_far(Bucket(restored.client(ADMIN), bucket.name), "new")


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")
def test_https_needs_a_trusted_certificate(tmp_path: Path) -> None:
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt"
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    run([*command.split(), "-subj", "/CN=test", *extensions], tmp_path, dict(os.environ))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "tls.crt", tmp_path / "tls.key")
    with Receiver(tls=tls).running() as receiver:
        with single(tmp_path, "--data", "data") as gateway:
            bucket = Bucket.create(gateway.client())
            hook = Hook(gateway.star, receiver)
            configure(bucket, rule(hook.name))
            bucket.put("k")
            wait_until(lambda: any("TLS has failed" in log.read_text() for log in tmp_path.glob("*.log")))
        assert not receiver.posts
        with single(tmp_path, "--data", "data", SSL_CERT_FILE=str(tmp_path / "tls.crt")):
            wait_until(hook.events)
