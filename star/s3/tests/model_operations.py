"""The random operations of the model-based test. Each acts on the reference model and on a real cluster."""

from __future__ import annotations

import json
import os
import random
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from copy import deepcopy
from datetime import timedelta
from functools import partial
from typing import Any
from urllib.parse import urlencode

from botocore.exceptions import BotoCoreError
from buckets import Bucket, Upload, tag_set
from checks import etag, from_now, race
from cluster import Cluster, RestartableGateway
from model_comparison import (
    Answer,
    Mismatch,
    both,
    compare_all_versions,
    compare_listings,
    compare_page,
    compare_read,
    expect,
    learn_id,
    learn_places,
    version_option,
)
from model_reference import KEYS, Model, Recorded, Refused, Retention, Rule, Version
from times import wait_until

#: The gateways' flags. After one scan of the lifecycle rules, everything that it saw is older than a day.
GATEWAY_FLAGS = ("--lifecycle-day", "10ms", "--threads", "2")
#: The name of a client key that may write everything, but is no admin.
WRITER = "writer"
#: A rule must have had its effect after so many whole scans. One records native changes, and the next may act on them.
SCANS_MAX = 4
FOCUS = 4
OTHER_ETAG = etag(b"no object has these bytes")


class NotApplicable(Exception):
    """The chosen operation makes no sense in the present state. It has changed nothing."""


def require(condition: object) -> None:
    if not condition:
        raise NotApplicable


class Run:
    """One sequence of operations on two new buckets: one has object lock, and one begins without versioning."""

    def __init__(self, cluster: Cluster, gateways: list[RestartableGateway], seed: int, focus: Collection[str]) -> None:
        """The operations that `focus` names are chosen more often."""
        self.cluster, self.gateways, self.random = cluster, gateways, random.Random(seed)
        self.weights = {one: weight * (FOCUS if one.__name__ in focus else 1) for one, weight in WEIGHTS.items()}
        self.store, self.start = cluster.native(WRITER), from_now()
        self.models = [Model(f"locking-{seed}", True, "Enabled"), Model(f"changing-{seed}", False, "")]
        #: The files of each bucket's backups, with the model at that time.
        self.backups: dict[str, list[tuple[str, Model]]] = {model.name: [] for model in self.models}
        #: What has been done, for the report of a failure.
        self.log: list[str] = []
        #: The names of the latest step's operations.
        self.latest: list[str] = []
        for model in self.models:
            Bucket.create(gateways[0].s3, model.name, ObjectLockEnabledForBucket=model.has_lock)
        self.creation_times = [bucket["CreationDate"] for bucket in gateways[0].s3.list_buckets()["Buckets"]]

    def step(self) -> None:
        """Runs an operation on a key, and compares its bucket and the key with the model."""
        self.latest.clear()
        while not self.attempt(self.random.choice(self.models), self.random.choice(KEYS), list(WEIGHTS)):
            pass
        if self.latest[0] in FOLLOWERS and self.chance(0.5):
            self.attempt(self.model, self.key, FOLLOWERS[self.latest[0]])
        compare_listings(self.model, self.other_bucket)
        compare_read(self.model, self.other_bucket, self.key)
        current = self.model.current(self.key)
        expect("the native read", self.store.get(self.native_key), current and current.body)

    def attempt(self, model: Model, key: str, operations: list[Callable[[Run], None]]) -> bool:
        """Runs one of the operations. Returns whether it was applicable."""
        self.model, self.key = model, key
        self.gateway, other = self.random.sample(self.gateways, 2)
        self.bucket, self.other_bucket = Bucket(self.gateway.s3, model.name), Bucket(other.s3, model.name)
        (operation,) = self.random.choices(operations, [self.weights[operation] for operation in operations])
        self.log.append(f"{operation.__name__} {model.name}/{key} ({model.versioning or 'plain'})")
        self.latest.append(operation.__name__)
        try:
            operation(self)
        except NotApplicable:
            self.latest.pop()
            self.log.pop()
            return False
        return True

    def compare_everything(self) -> None:
        for model, gateway in zip(self.models, self.gateways):
            compare_all_versions(model, Bucket(gateway.s3, model.name))

    # Choices

    @property
    def native_key(self) -> str:
        return f"{self.model.name}/{self.key}"

    def note(self, *details: object) -> None:
        self.log[-1] += "".join(f" {detail}" for detail in details)

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def body(self) -> bytes:
        return self.random.randbytes(self.random.choice([0, 10, 10, 10, 5000, 70_000]))

    def tags(self) -> dict[str, str]:
        return {"step": str(len(self.log))}

    def retention(self) -> Retention:
        mode = self.random.choice(["GOVERNANCE", "GOVERNANCE", "COMPLIANCE"])
        return Retention(mode, self.start + timedelta(days=self.random.randint(1, 3)))

    def some_version(self) -> Version:
        require(self.model.keys[self.key])
        null = self.model.find(self.key, "null")
        return null if null and self.chance(0.4) else self.random.choice(self.model.keys[self.key])

    def some_target(self) -> str | None:
        """Returns the id of a version, or `None` for the current object."""
        version_id = self.some_version().id if self.chance(0.7) else None
        self.note(version_id)
        return version_id

    def some_etag(self) -> str:
        """Returns a value for If-Match, most often the ETag of the newest content."""
        known = [version.etag for version in self.model.keys[self.key] if version.etag]
        return self.random.choice(["*", OTHER_ETAG, *known[:1], *known[-1:] * 2])

    # S3 requests

    def put(self) -> None:
        body, is_multipart = self.body(), self.chance(0.15)
        new = Version(body, etag=None if is_multipart else etag(body))
        options: dict[str, object] = {}
        if self.chance(0.3):
            new.tags = self.tags()
            options["Tagging"] = urlencode(new.tags)
        if self.model.has_lock and self.chance(0.3):
            new.retention = self.retention()
            options.update(ObjectLockMode=new.retention.mode, ObjectLockRetainUntilDate=new.retention.until)
        if self.model.has_lock and self.chance(0.2):
            new.has_hold = True
            options["ObjectLockLegalHoldStatus"] = "ON"
        self.note(new)
        if is_multipart:
            self.add(new, partial(self.bucket.put_parts, self.key, body, **options))
        else:
            self.add(new, partial(self.bucket.put, self.key, body, **options))

    def add(self, new: Version, request: Callable[[], Answer], if_match: str = "", if_absent: bool = False) -> None:
        """Makes a request that adds a version or a delete marker, if its condition holds."""
        results = both(partial(self.model.put, self.key, new, if_match, if_absent), request)
        if results:
            answer = results[1]
            is_marker = new.body is None and bool(self.model.versioning)
            expect("whether it is a delete marker", answer.get("DeleteMarker", False), is_marker)
            learn_id(self.model, self.key, new, answer.get("VersionId", "null"))
            self.note("->", new.id)

    def put_conditionally(self) -> None:
        body = self.body()
        new, request = Version(body, etag=etag(body)), partial(self.bucket.put, self.key, body)
        if self.chance(0.5):
            self.add(new, partial(request, IfNoneMatch="*"), if_absent=True)
        else:
            if_match = self.some_etag()
            self.note(if_match)
            self.add(new, partial(request, IfMatch=if_match), if_match)

    def copy(self) -> None:
        """Copies a version to another key, or to its own."""
        version = self.some_version()
        require(version.id and version.body is not None)
        source = self.bucket.source(self.key, VersionId=str(version.id))
        self.key = self.random.choice(KEYS)
        self.note(version.id, "to", self.key)
        request = partial(self.bucket.copy_object, Key=self.key, CopySource=source, MetadataDirective="REPLACE")
        self.add(Version(version.body, tags=version.tags), request)

    def delete_request(self, **fields: Any) -> Callable[[], Answer]:  # noqa: ANN401
        """Returns a request with the arguments of DeleteObject, which it may send as DeleteObjects."""
        method = self.bucket.delete_in_batch if self.chance(0.3) else self.bucket.delete
        return partial(method, self.key, **fields)

    def delete(self) -> None:
        self.add(Version(), self.delete_request())

    def delete_conditionally(self) -> None:
        if_match = self.some_etag()
        self.note(if_match)
        self.add(Version(), self.delete_request(IfMatch=if_match), if_match)

    def race_to_delete(self) -> None:
        if_match = self.random.choice(["*", self.some_etag()])
        self.note(if_match)
        expected = []
        for _ in range(4):
            try:
                self.model.put(self.key, Version(), if_match)
                expected.append("OK")
            except Refused as refusal:
                expected.append(str(refusal))
        deletes = [partial(bucket.delete, self.key, IfMatch=if_match) for bucket in (self.bucket, self.other_bucket)]
        expect("the outcomes", sorted(race(*deletes * 2)), sorted(expected))

    def remove(self) -> None:
        self.remove_version(self.key, str(self.some_version().id))

    def remove_version(self, key: str, version_id: str) -> None:
        self.key, bypass = key, self.chance(0.4)
        self.note(f"[remove {key!r} {version_id} bypass={bypass}]")
        request = self.delete_request(VersionId=version_id, BypassGovernanceRetention=bypass)
        results = both(partial(self.model.remove, key, version_id, bypass), request)
        if results:
            version, answer = results
            was_marker = version is not None and version.body is None
            expect("whether it was a delete marker", answer.get("DeleteMarker", False), was_marker)

    def remove_all(self) -> None:
        """Removes all versions of the key in one request, except the locked ones."""
        versions = list(self.model.keys[self.key])
        require(versions)
        self.random.shuffle(versions)
        objects = [{"Key": self.key, "VersionId": version.id} for version in versions]
        answer = self.bucket.delete_objects(Delete={"Objects": objects})
        errors = [(error["VersionId"], error["Code"]) for error in answer.get("Errors", [])]
        expect("the errors", errors, [(version.id, "AccessDenied") for version in versions if version.is_locked()])
        for version in versions:
            if not version.is_locked():
                self.model.discard(self.key, version)

    def read(self) -> None:
        compare_read(self.model, self.bucket, self.key, self.some_version().id)

    def tag(self) -> None:
        target, tags = self.some_target(), self.tags()
        request = partial(self.bucket.put_object_tagging, Key=self.key, Tagging=tag_set(**tags))
        self.change_label(target, partial(self.model.tag, self.key, target, tags), request)

    def hold(self) -> None:
        require(self.model.has_lock)
        target, status = self.some_target(), self.random.choice(["ON", "OFF", "OFF"])
        self.note(status)
        request = partial(self.bucket.put_object_legal_hold, Key=self.key, LegalHold={"Status": status})
        self.change_label(target, partial(self.model.hold, self.key, target, status == "ON"), request)

    def retain(self) -> None:
        require(self.model.has_lock)
        target, new, bypass = self.some_target(), self.retention(), self.chance(0.4)
        self.note(new, bypass)
        options = {"Retention": {"Mode": new.mode, "RetainUntilDate": new.until}, "BypassGovernanceRetention": bypass}
        request = partial(self.bucket.put_object_retention, Key=self.key, **options)
        self.change_label(target, partial(self.model.retain, self.key, target, new, bypass), request)

    def change_label(self, target: str | None, predict: Callable[[], None], request: Callable[..., Answer]) -> None:
        both(predict, partial(request, **version_option(target)))
        compare_read(self.model, self.other_bucket, self.key, target)

    def switch_versioning(self) -> None:
        require(not self.model.has_lock)
        # Versioning begins when there are objects from before it. After that it changes less often.
        require(self.chance(0.3) if self.model.versioning else self.model.rows())
        is_enabled = self.chance(0.6) if not self.model.versioning else self.model.versioning == "Suspended"
        self.model.versioning = "Enabled" if is_enabled else "Suspended"
        self.note(self.model.versioning)
        self.bucket.set_versioning(self.model.versioning)

    def list_in_pages(self) -> None:
        """Lists versions through alternating gateways. Between pages it changes some, mostly the last one listed."""
        prefix, delimiter = self.random.choice([("", ""), ("", ""), ("", "/"), (self.key, "")])
        size = self.random.randint(1, 2) + len(self.model.rows()) // 8
        self.note(f"prefix={prefix!r} delimiter={delimiter!r} size={size}")
        rows, markers = self.model.rows(prefix, delimiter), dict[str, str]()
        while True:
            page = self.bucket.list_object_versions(Prefix=prefix, Delimiter=delimiter, MaxKeys=size, **markers)
            compare_page(self.model, page, rows[:size])
            expect("whether more pages follow", page["IsTruncated"], len(rows) > size)
            if not page["IsTruncated"]:
                return
            markers = {name: page[f"Next{name}"] for name in ("KeyMarker", "VersionIdMarker") if f"Next{name}" in page}
            self.note(markers)
            last = rows[size - 1]
            for row, probability in [(last, 0.5), (self.random.choice(rows), 0.1)]:
                if row.version and self.chance(probability):
                    self.remove_version(row.key, str(row.version.id))
            if self.chance(0.15):
                self.key = last.key if last.version else self.key
                self.put()
            rows = [row for row in self.model.rows(prefix, delimiter) if row.position() > last.position()]
            self.bucket, self.other_bucket = self.other_bucket, self.bucket

    # Star's own clients

    def change_natively(self, body: bytes | None) -> None:
        """Tells the model of a native change that has happened."""
        new = Version(body, is_native=True)
        doubtful = [newest for newest in self.model.keys[self.key][-1:] if newest.recorded is Recorded.MAYBE]
        for newest in doubtful:
            newest.recorded = Recorded.YES
            if_recorded = deepcopy(self.model)
            if_recorded.write_natively(self.key, new)
            newest.recorded = Recorded.YES if self.matches(if_recorded) else Recorded.NO
        self.model.write_natively(self.key, new)
        if doubtful:
            # The listing above has recorded a delete, which the model must learn.
            compare_listings(self.model, self.bucket)

    def write_natively(self) -> None:
        body, earliest = self.body() + self.random.randbytes(8), from_now(seconds=-1)
        self.store.set(self.native_key, body)
        self.change_natively(body)
        compare_listings(self.model, self.bucket)
        modified = self.model.keys[self.key][-1].modified
        is_own = modified is not None and modified >= earliest and modified not in self.creation_times
        expect(f"whether {modified} is the time of the write", is_own, True)

    def delete_natively(self) -> None:
        expect("whether it existed", self.store.delete(self.native_key), self.model.current(self.key) is not None)
        self.change_natively(None)

    def forge_natively(self) -> None:
        """Writes other bytes with the size, the time and all attributes of the current object, without admin rights."""
        current = self.model.current(self.key)
        if not current or not current.body:
            raise NotApplicable
        info = json.loads(self.cluster.star("--json", "stat", self.native_key))
        require("s3:" in info.get("metadata", {}))
        body, file = self.random.randbytes(len(current.body)), self.cluster.directory / "forged"
        file.write_bytes(body)
        os.utime(file, ns=(info["modified_ms"] * 10**6,) * 2)
        flags = [f"--attribute={name}={value}" for name, value in info["metadata"].items()]
        done = self.cluster.try_star("--key-file", f"{WRITER}.key", "cp", *flags, "forged", f"star://{self.native_key}")
        self.note(done.stderr.strip())
        if done.returncode == 0:
            self.change_natively(body)
            expect("whether the ETag stays", self.bucket.head(self.key)["ETag"] == current.etag, False)
        else:
            assert "FORBIDDEN" in done.stderr, done.stderr

    # Lifecycle rules

    def apply_rule(self) -> None:
        """Sets a lifecycle rule, waits for its effect, and removes it."""
        require(self.model.rows())
        prefix = self.random.choice(["", self.key])
        if self.chance(0.2):
            rule = Rule(prefix, expires_current=True)
        else:
            require(self.model.versioning)
            rule = Rule(prefix, keeps_noncurrent=self.random.choice([0, 0, 1, 2]), removes_markers=self.chance(0.5))
        self.note(rule)
        self.model.apply(rule)
        self.bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": lifecycle_rules(rule)})
        for _ in range(SCANS_MAX):
            Upload(self.bucket, "~")
            wait_until(lambda: not self.bucket.uploads())
            if self.matches(self.model):
                break
        self.bucket.delete_bucket_lifecycle()
        # Otherwise a scan that has read the rule could apply it to later changes.
        for gateway in self.gateways:
            gateway.restart()

    def matches(self, model: Model) -> bool:
        with suppress(Mismatch):
            compare_listings(deepcopy(model), self.bucket)
            return True
        return False

    # Backups

    def end_doubts(self) -> None:
        """Records the versions that may be recorded or not, because backups and restores treat them differently."""
        for key, versions in self.model.keys.items():
            if versions and versions[-1].recorded is Recorded.MAYBE and self.model.current(key):
                tags = self.tags()
                self.model.tag(key, None, tags)
                self.bucket.put_object_tagging(Key=key, Tagging=tag_set(**tags))

    def back_up(self) -> None:
        require(self.model.rows())
        self.end_doubts()
        file = f"{self.model.name}-{len(self.log)}.bak"
        self.note(file)
        self.cluster.star("backup", file, "--prefix", f"{self.model.name}/")
        self.backups[self.model.name].append((file, self.model.backup()))

    def restore(self) -> None:
        require(self.backups[self.model.name])
        backups = self.backups[self.model.name]
        file, saved = self.random.choice(backups)
        # Restoring one backup again is more likely to meet versions that a restore has added.
        backups.append((file, saved))
        overwrites = self.chance(0.5)
        self.note(file, f"overwrite={overwrites}")
        self.end_doubts()
        has_conflict = self.model.restore(saved, overwrites)
        done = self.cluster.try_star("restore", file, *["--overwrite"] * overwrites)
        self.note(repr(done.stdout + done.stderr))
        learn_places(self.model, self.bucket)
        compare_all_versions(self.model, self.bucket)
        expect("the exit code", done.returncode, int(has_conflict))

    # Killed gateways

    def some_change(self) -> tuple[Callable[[Model], object], Callable[[], Answer], bool]:
        """Returns a change that no condition refuses, for the model and for Star, and whether it stores content."""
        require(self.model.versioning)
        key, body, kind = self.key, self.body(), self.random.choice(["put", "put", "delete", "remove"])
        self.note(kind)
        if kind == "put":
            return (
                lambda model: model.put(key, Version(body, etag=etag(body))),
                partial(self.bucket.put, key, body),
                True,
            )
        if kind == "delete":
            # A null marker that replaces another would look the same.
            require(self.model.versioning == "Enabled" or self.model.current(key))
            return lambda model: model.put(key, Version()), partial(self.bucket.delete, key), False
        version = self.some_version()
        require(not version.is_locked())
        self.note(version.id)
        request = partial(self.bucket.delete, key, VersionId=version.id)
        return lambda model: model.remove(key, str(version.id)), request, False

    def crash(self) -> None:
        """Lets a gateway kill itself at a step of a change."""
        predict, request, stores = self.some_change()
        step = self.random.choice(["decided", "decided", "applied", *["stored"] * stores])
        self.note(step)
        self.gateway.crash_file.write_text(step)
        assert not has_answer(request), "the gateway did not kill itself. Only a debug build does"
        self.gateway.restart()
        if step != "stored":
            predict(self.model)

    def kill(self) -> None:
        """Kills a gateway at a random moment of a change. Without an answer, it may have taken effect or not."""
        predict, request, _ = self.some_change()
        timer = threading.Timer(self.random.uniform(0, 0.02), self.gateway.kill)
        timer.start()
        is_answered = has_answer(request)
        self.note(f"answered={is_answered}")
        timer.join()
        self.gateway.restart()
        # After this write, a request of the killed gateway that is still in flight must change nothing.
        body = self.random.randbytes(10)
        self.other_bucket.put(self.key, body)
        unchanged = deepcopy(self.model)
        unchanged.put(self.key, Version(body))
        if is_answered or not self.matches(unchanged):
            predict(self.model)
        self.model.put(self.key, Version(body))


def has_answer(request: Callable[[], object]) -> bool:
    with suppress(BotoCoreError):
        request()
        return True
    return False


def lifecycle_rules(rule: Rule) -> list[dict[str, object]]:
    """Returns a rule in S3's form, and a last one that aborts an upload of the key `~`, to show that a scan is over."""
    actions: dict[str, object] = {}
    if rule.expires_current:
        actions["Expiration"] = {"Date": "2020-01-01T00:00:00Z"}
    if rule.removes_markers:
        actions["Expiration"] = {"ExpiredObjectDeleteMarker": True}
    if rule.keeps_noncurrent is not None:
        newer = {"NewerNoncurrentVersions": rule.keeps_noncurrent} if rule.keeps_noncurrent else {}
        actions["NoncurrentVersionExpiration"] = {"NoncurrentDays": 1, **newer}
    abort = {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}
    return [
        {"ID": "rule", "Status": "Enabled", "Filter": {"Prefix": rule.prefix}, **actions},
        {"ID": "end", "Status": "Enabled", "Filter": {"Prefix": "~"}, **abort},
    ]


#: How often each operation is chosen.
WEIGHTS: dict[Callable[[Run], None], int] = {
    Run.put: 16,
    Run.put_conditionally: 4,
    Run.copy: 3,
    Run.delete: 4,
    Run.delete_conditionally: 6,
    Run.race_to_delete: 2,
    Run.remove: 10,
    Run.remove_all: 2,
    Run.read: 2,
    Run.tag: 3,
    Run.hold: 4,
    Run.retain: 5,
    Run.switch_versioning: 12,
    Run.list_in_pages: 5,
    Run.write_natively: 9,
    Run.delete_natively: 5,
    Run.forge_natively: 4,
    Run.apply_rule: 4,
    Run.back_up: 4,
    Run.restore: 6,
    Run.crash: 6,
    Run.kill: 2,
}
ALL_FOLLOWERS = [Run.put_conditionally, Run.delete_conditionally, Run.write_natively, Run.apply_rule, Run.restore]
#: What may follow an operation at once. The listing of a comparison would record a native delete, or complete a change.
FOLLOWERS: dict[str, list[Callable[[Run], None]]] = {
    "delete_natively": [*ALL_FOLLOWERS, Run.back_up],
    "crash": [*ALL_FOLLOWERS],
}
