"""Moves the users of a real MinIO with the manual's commands, and compares what each may do on both servers."""

from __future__ import annotations

import os
import shutil
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from buckets import Bucket
from checks import from_now
from gateway import ADMIN, Gateway, run, single
from importing import finish, start_import
from minio_users import BUCKETS, FOLDERS, OBJECTS, allow, deny, import_users, key_of, table
from other_servers import OLD_KEY, minio
from policies import Json, policy

FILES = "GetObject PutObject DeleteObject"
HERE = {"aws:SourceIp": ["127.0.0.0/8"]}
#: Each is attached to a user of the same name.
POLICIES: dict[str, list[Json]] = {
    "application": [allow("ListBucket GetBucketLocation", "docs"), allow(FILES, "docs/*")],
    "owner": [allow("*", "docs/*", "vault/*")],
    "folder": [allow("*", "docs", "docs/open/*")],
    "wildcards": [allow("Get* List*", "*-logs/*"), allow("*Object ListBucket", "ho*"), allow("*", "*ault")],
    "creator": [allow("CreateBucket PutObject", "app-*")],
    "guarded": [allow("*", "*"), deny("*", "docs/secret/*"), deny("DeleteObjectVersion PutBucketPolicy", "*")],
    "marker": [allow("*", "docs/*"), deny("PutObject", "docs/secret"), deny("ListBucketVersions", "docs")],
    "versions": [allow("GetObjectVersion DeleteObjectVersion GetObjectVersionTagging ListBucketVersions", "docs/*")],
    "except": [allow(f"{FILES} ListBucket", NotResource=["arn:aws:s3:::docs/secret/*", "arn:aws:s3:::home/*"])],
    "confined": [allow("*", "*"), deny("*", NotResource=["arn:aws:s3:::docs/open/*", "arn:aws:s3:::vault"])],
    "address": [
        allow("*", "docs/*", "home/*", Condition={"IpAddress": HERE}),
        allow("*", "vault/*", Condition={"NotIpAddress": HERE}),
        deny("PutObject", "home/*", Condition={"Bool": {"aws:SecureTransport": "false"}}),
    ],
    "tagged": [
        allow("GetObject", "docs/*", Condition={"StringEquals": {"s3:ExistingObjectTag/public": "yes"}}),
        allow("PutObject", "docs/*"),
        allow("GetObject", "home/*"),
        allow("PutObject PutObjectTagging", "home/*", Condition={"StringEquals": {"s3:RequestObjectTag/team": "a"}}),
    ],
    "untagged": [
        allow(FILES, "docs/*"),
        deny("GetObject", "docs/*", Condition={"StringNotEquals": {"s3:ExistingObjectTag/public": "yes"}}),
    ],
    "conditions": [
        allow("ListBucket", "docs", Condition={"NumericLessThanEquals": {"s3:max-keys": "10"}}),
        allow("ListBucket", "home", Condition={"NumericNotEquals": {"s3:max-keys": "5"}}),
        allow("GetObject", "docs/*", Condition={"DateLessThan": {"aws:CurrentTime": "2100-01-01T00:00:00+01:00"}}),
        allow("GetObject", "home/*", Condition={"StringEquals": {"aws:username": "other"}}),
        allow("DeleteObject", "docs/*", Condition={"StringEquals": {"s3:versionid": ""}}),
        allow("PutObject", "docs/*", Condition={"StringEquals": {"s3:authType": "REST-HEADER"}}),
    ],
    "locks": [allow(f"{FILES} GetObjectRetention PutObjectRetention PutObjectLegalHold", "vault/*")],
    "settings": [allow("GetBucketPolicy PutBucketTagging GetLifecycleConfiguration PutBucketVersioning", "docs")],
    "stricter": [
        allow("*", "docs/*"),
        deny("ListBucket PutObjectTagging", "docs/*"),
        deny("GetObject", "docs/*", Condition={"StringEquals": {"s3:ExistingObjectTag/private": "yes"}}),
    ],
    "lost-allow": [allow("GetObject", "home/*"), allow("GetObject", "docs/ope?/*")],
    "wide-deny": [allow("*", "docs/*"), deny("PutObject", "docs/*", Condition={"StringEquals": {"aws:groups": "x"}})],
}
HOME = [
    allow("ListBucket", "home", Condition={"StringLike": {"s3:prefix": ["", "${aws:username}/*"]}}),
    allow(FILES, "home/${aws:username}/*"),
]
BUILT_IN = ("readonly", "writeonly", "readwrite", "diagnostics", "consoleAdmin")
#: Each group's policy and members.
GROUPS = {
    "staff": ("homes", ["ann", "bob@example.com"]),
    "readers": ("readonly", ["bob@example.com", "frozen"]),
    "closed": ("writeonly", ["frozen"]),
}
#: Each service account's user and own policy.
SERVICES: dict[str, tuple[str, list[Json]]] = {
    "of-ann": ("ann", []),
    "narrowed": ("guarded", [allow(f"{FILES} ListBucket", "docs/*")]),
    "wider": ("application", [allow("*", "*"), deny("DeleteObject", "docs/open/*")]),
    "of-admin": ("consoleAdmin", [allow("GetObject", "home/*")]),
    "of-root": (OLD_KEY.id, []),
    "limited-root": (OLD_KEY.id, [allow("*", "app-logs/*")]),
    "of-disabled": ("disabled", []),
    "switched-off": ("readwrite", []),
}
#: The manual names this difference, which holds for all keys.
STRICTER_FOR_ALL = "vault/: PUT with a legal hold"


def create_accounts(mc: Callable[..., object], directory: Path) -> list[str]:
    def policy_file(statements: list[Json]) -> str:
        (directory / "policy.json").write_text(policy(*statements))
        return "policy.json"

    for name, statements in {**POLICIES, "homes": HOME}.items():
        mc("policy", "create", "old", name, policy_file(statements))
    users = [*BUILT_IN, *POLICIES, "ann", "bob@example.com", "frozen", "disabled", "nobody"]
    for name in users:
        mc("user", "add", "old", name, key_of(name).secret)
    for name, attached in {**{name: name for name in (*BUILT_IN, *POLICIES)}, "disabled": "readwrite"}.items():
        mc("policy", "attach", "old", attached, "--user", name)
    for name, (attached, members) in GROUPS.items():
        mc("group", "add", "old", name, *members)
        mc("policy", "attach", "old", attached, "--group", name)
    expiry = from_now(days=30).strftime("%Y-%m-%d")
    for name, (user, statements) in SERVICES.items():
        own = ["--policy", policy_file(statements), "--expiry", expiry] if statements else []
        mc("user", "svcacct", "add", "old", user, "--access-key", name, "--secret-key", key_of(name).secret, *own)
    mc("group", "disable", "old", "closed")
    mc("user", "disable", "old", "disabled")
    mc("user", "svcacct", "disable", "old", "switched-off")
    return [*users, *SERVICES]


def create_objects(source: Gateway) -> None:
    s3 = source.client(OLD_KEY)
    for name in BUCKETS:
        Bucket.create(s3, name, ObjectLockEnabledForBucket=name == "vault").set_versioning()
    for folder in FOLDERS:
        bucket, prefix = folder.split("/", 1)
        for name, tags in OBJECTS.items():
            Bucket(s3, bucket).put(prefix + name, Tagging=tags)


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.skipif(not (shutil.which("minio") and shutil.which("mc")), reason="minio or mc is not installed")
def test_the_users_of_a_minio_keep_their_rights(tmp_path: Path) -> None:
    manual = [line.split() for line in (Path(__file__).parents[3] / "docs/use/s3-import.md").read_text().splitlines()]
    (export,) = [words for words in manual if words[:2] == ["mc", "admin"]]
    (arguments,) = [words[3:] for words in manual if words[:3] == ["star", "keys", "import-minio"]]
    arguments[arguments.index("--root-user") + 1] = OLD_KEY.id
    with minio(tmp_path) as source, single(tmp_path, "--data", "data") as target:
        alias = f"http://{OLD_KEY.id}:{OLD_KEY.secret}@{source.host}"
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "MC_HOST_old": alias}
        names = create_accounts(lambda *words: run(["mc", "admin", *words], tmp_path, environment), tmp_path)
        create_objects(source)

        run(export, tmp_path, environment)
        done = import_users(target, *arguments)
        assert (done.code, done.listed()) == (1, {"lost-allow": "added", "wide-deny": "added"})
        assert {name for name in names if done.keys[name]["admin"]} == {"consoleAdmin", "of-root"}
        assert finish(start_import(target, source.endpoint, key=OLD_KEY)).code == 0
        (tmp_path / arguments[0]).unlink()
        run(export, tmp_path, environment)
        assert {row["outcome"] for row in import_users(target, *arguments).keys.values()} == {"unchanged"}

        counts: Counter[str] = Counter()
        only_on_star, only_on_minio = {}, {}
        with ThreadPoolExecutor(2) as pool:
            for name in names:
                old, new = pool.map(table, (source, target), [key_of(name)] * 2, (OLD_KEY, ADMIN))
                # Other failures would prove nothing. But a bucket may lack a setting, or not be empty.
                for operation, status in (*old.items(), *new.items()):
                    expected = (403, 404, 409) if operation.split(": ")[0] in BUCKETS else (403,)
                    assert status < 300 or status in expected, (name, operation, old[operation], new[operation])
                only_on_star[name] = [it for it in old if old[it] == 403 != new[it]]
                only_on_minio[name] = [it for it in old if new[it] == 403 != old[it]]
                counts.update(
                    "denied" if old[it] == 403 else "allowed" for it in old if (old[it] == 403) == (new[it] == 403)
                )
        print(f"{len(names)} keys, {len(old)} operations each, on both servers: {dict(counts)}")
        print("only on MinIO:", {name: len(found) for name, found in only_on_minio.items() if found})
        assert {name: found for name, found in only_on_star.items() if found} == {}
        listed = {*done.listed()}
        unlisted = {name: set(found) - {STRICTER_FOR_ALL} for name, found in only_on_minio.items()}
        for name in names:
            for warning in done.keys[name]["warnings"]:
                if "ACL" in warning:
                    unlisted[name] = {it for it in unlisted[name] if not it.lower().endswith("acl")}
                elif warning.startswith("in Star"):
                    listed.add(name)
        assert listed == {"lost-allow", "wide-deny", "stricter"}
        assert {name: found for name, found in unlisted.items() if found and name not in listed} == {}
        assert all(only_on_minio[name] for name in listed) and min(counts.values()) > 1000
