"""`star keys import-minio` without a MinIO. `test_import_minio_users.py` compares the result with a real one."""

from __future__ import annotations

import json
import shutil
import subprocess
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from buckets import Bucket
from gateway import S3, STAR, Gateway, Key, single, unique_name
from minio_users import Imported, allow, deny, import_users, key_of
from policies import Json
from raw_http import send
from signer import Signer
from times import TIMEOUT, wait_until

#: From MinIO 2025-01-20: `ann` has `readwrite`, `jürgen` has nothing, and `s3x` belongs to `rootuser`.
REAL_EXPORT = Path(__file__).parent / "data/minio-iam-info.zip"


@pytest.fixture
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    """A store for one test. An import would list the keys of other tests."""
    with single(tmp_path_factory.mktemp("store"), "--data", "data") as started:
        yield started


@pytest.fixture
def s3(gateway: Gateway) -> S3:
    return gateway.client()


def write_export(path: Path, users: dict[str, list[Json]], /, **files: Json) -> Path:
    """Gives each user a policy of its own name. `files` adds or replaces entries."""
    contents: dict[str, Json] = {
        "policies": {name: {"Version": "2012-10-17", "Statement": statements} for name, statements in users.items()},
        "users": {name: {"secretKey": key_of(name).secret, "status": "enabled"} for name in users},
        "user_mappings": {name: {"policy": name} for name in users},
        **{name: {} for name in ("groups", "svcaccts", "group_mappings", "stsuser_mappings")},
    }
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, entries in contents.items():
            archive.writestr(f"iam-assets/{name}.json", json.dumps({**entries, **files.get(name, {})}))
    return path


def service(name: str, parent: str, *statements: Json, **more: object) -> Json:
    own = {"Version": "2012-10-17", "Statement": statements} if statements else None
    fields = {"parent": parent, "secretKey": key_of(name).secret, "sessionPolicy": own, "status": "on"}
    return {name: {**fields, "expiration": "1970-01-01T00:00:00Z", **more}}


def allowed(gateway: Gateway, key: Key, bucket: Bucket, *requests: str) -> list[str]:
    """Returns those of the requests that succeed. Each is a method, and what follows the bucket in the target."""

    def status(method: str, rest: str) -> int:
        return send(gateway, Signer(gateway, key).request(method, f"/{bucket.name}{rest}")).status

    return [request for request in requests if status(*request.split()) < 300]


def test_accounts_keep_their_rights(gateway: Gateway, versioned: Bucket, tmp_path: Path) -> None:
    name = versioned.name
    kinds = ("ann", "bob", "off", "frozen", "boss", "app", "old", "ldap", "role", "orphan")
    ann, bob, off, frozen, boss, app, old, ldap, role, orphan = (f"{kind}@{name}" for kind in kinds)
    versioned.put("shared")
    version = versioned.put("secret")["VersionId"]
    everything = [allow("*", "*")]
    export = write_export(
        tmp_path / "export.zip",
        {
            ann: [allow("GetObject PutObject ListBucket", f"{name}/*")],
            bob: [allow("PutObject DeleteObject", f"{name}/${{aws:username}}/*")],
            off: everything,
            frozen: everything,
            boss: [*everything, {"Effect": "Allow", "Action": ["admin:*"]}],
        },
        policies={"guard": {"Statement": [deny("GetObjectVersion", f"{name}/secret")]}},
        users={off: {"secretKey": key_of(off).secret, "status": "disabled"}},
        groups={"staff": {"status": "enabled", "members": [ann]}, "gone": {"status": "disabled", "members": [frozen]}},
        group_mappings={"staff": {"policy": "guard"}},
        stsuser_mappings={"uid=x": {"policy": ann}},
        svcaccts=service(app, ann, allow("GetObject DeleteObject", "*"))
        | service(old, ann, expiration="2020-01-01T00:00:00Z")
        | service(ldap, "uid=x", claims={"ldapUser": "uid=x", "ldapUsername": "x"}, groups=["staff"])
        | service(role, "uid=x", claims={"sub": "x", "roleArn": "arn:minio:iam:::role/x"})
        | service(orphan, "former-root"),
    )
    refused = import_users(gateway, export)
    assert [id for id, row in refused.keys.items() if row["outcome"] == "added"] == [ldap]
    assert "--ldap-is-off" in refused.keys[boss]["problems"][0]
    done = import_users(gateway, export, "--ldap-is-off")
    assert (done.code, done.listed()) == (1, {role: "skipped", orphan: "skipped"})
    assert [id for id, row in done.keys.items() if row.get("admin")] == [boss]
    own = f"/bob%40{name}/a"
    requests = ["GET /shared", "GET /secret", f"GET /secret?versionId={version}", "GET ?versions", "GET ?quota"]
    requests += ["GET /shared?tagging", f"PUT {own}", f"DELETE {own}"]
    of_ann = ["GET /shared", "GET ?versions", f"PUT {own}"]
    expected = {ann: of_ann, ldap: of_ann, bob: requests[-2:], app: ["GET /shared"], off: [], frozen: [], old: []}
    assert {id: allowed(gateway, key_of(id), versioned, *requests) for id in expected} == expected


@pytest.mark.parametrize("bug", ["", "minio-import-drops-deny"])
def test_what_star_cannot_express_takes_rights_away(gateway: Gateway, bucket: Bucket, tmp_path: Path, bug: str) -> None:
    user, condition = unique_name(), {"StringEquals": {"aws:groups": ["x"]}}
    statements = [
        allow("PutObject", f"{bucket.name}/a/*", f"{bucket.name}/b/*"),
        deny("PutObject", f"{bucket.name}/b/*", Condition=condition),
        allow("PutObject", f"{bucket.name}/c/*", Condition=condition),
    ]
    done = import_users(gateway, write_export(tmp_path / "export.zip", {user: statements}), STAR_PLANTED_BUG=bug)
    assert done.code == 1
    second, third = done.keys[user]["problems"]
    assert second.startswith("statement 2") and "denies more" in second and "aws:groups" in second
    assert third.startswith("statement 3") and "allows less" in third
    found = allowed(gateway, key_of(user), bucket, "PUT /a/k", "PUT /b/k", "PUT /c/k")
    assert found == (["PUT /a/k", "PUT /b/k"] if bug else ["PUT /a/k"])


def test_a_repeated_import_replaces_a_key_only_if_asked(gateway: Gateway, tmp_path: Path) -> None:
    taken = unique_name()
    user, off = taken.replace("-", "+"), unique_name()
    gateway.add_key("--read", "x/", name=taken)

    def run(resources: list[str], *flags: str) -> tuple[int, list[str]]:
        statements = [allow("GetObject", *resources)]
        disabled = {off: {"secretKey": key_of(off).secret, "status": "off"}}
        done = import_users(gateway, write_export(tmp_path / "export.zip", {user: statements}, users=disabled), *flags)
        assert done.keys[user]["name"] == f"{taken}-2"
        return done.code, [done.keys[id]["outcome"] for id in (user, off)]

    assert run(["a/*", "b/*"], "--dry-run") == (0, ["added", "added"])
    assert run(["a/*", "b/*"]) == (0, ["added", "added"])
    assert run(["b/*", "a/*"]) == (0, ["unchanged", "unchanged"])
    assert run(["c/*"]) == (1, ["conflict", "unchanged"])
    assert run(["c/*"], "--update") == (0, ["updated", "unchanged"])

    disabled = {user: {"secretKey": key_of(user).secret, "status": "off"}}
    done = import_users(gateway, write_export(tmp_path / "export.zip", {}, users=disabled))
    assert done.code == 1 and "its key still works" in done.keys[user]["problems"][0]
    done = import_users(gateway, write_export(tmp_path / "export.zip", {}, svcaccts=service(user, "unknown")))
    assert done.listed() == {user: "skipped"} and "still works" in done.keys[user]["problems"][1]

    # MinIO has deleted both accounts. The key of the disabled one has expired, and Star has generated the third.
    command = gateway.star_command("keys", "import-minio", str(write_export(tmp_path / "none.zip", {})))
    text, as_json = (
        subprocess.run([*command, *flags], capture_output=True, text=True, timeout=TIMEOUT)
        for flags in ([], ["--json"])
    )
    assert text.returncode == 1 and text.stdout.startswith(f"not-in-export: {taken}-2: "), text
    result = json.loads(as_json.stdout)
    assert (as_json.returncode, result["status"], result["not_in_export"]) == (1, "INCOMPLETE", [f"{taken}-2"])
    gateway.star("keys", "revoke", f"{taken}-2")
    assert import_users(gateway, tmp_path / "none.zip").code == 0


def test_a_repeated_import_follows_removals_on_both_sides(gateway: Gateway, bucket: Bucket, tmp_path: Path) -> None:
    names = ["deleted", "revoked", "rotated", "own"]

    def run(users: list[str], *flags: str, **files: Json) -> Imported:
        policies = {name: [allow("PutObject", "*")] for name in users}
        return import_users(gateway, write_export(tmp_path / "export.zip", policies, **files), *flags)

    def working() -> list[str]:
        return [name for name in names if allowed(gateway, key_of(name), bucket, "PUT /k")]

    (gateway.directory / "own.txt").write_text("own:secret-of-the-site")
    gateway.star("keys", "add", "own", "--write", f"{bucket.name}/", "--credentials", "own.txt")
    assert run(names[:3]).code == 0 and working() == names[:3]
    gateway.star("keys", "revoke", "revoked")
    gateway.star("keys", "new-secret", "rotated")
    gateway.star("keys", "revoke", "rotated", "--old-secret")
    done = run(names[1:3], "--update")
    assert (done.code, [row["outcome"] for row in done.keys.values()]) == (0, ["revoked", "unchanged"])
    wait_until(lambda: working() == [])

    assert run(names[1:], "--update", "--allow-revoked", "revoked").listed() == {"own": "conflict"}
    assert working() == ["revoked"]
    assert run(names[1:3], "--update", stsuser_mappings={"uid=x,dc=org": {"policy": "revoked"}}).code == 1
    wait_until(lambda: working() == [])
    assert allowed(gateway, Key("own", "secret-of-the-site"), bucket, "PUT /k")


def test_a_blank_policy_with_an_expiry_allows_nothing(gateway: Gateway, bucket: Bucket, tmp_path: Path) -> None:
    user, lasting, expiring = unique_name(), unique_name(), unique_name()
    blank = {"Version": "", "Statement": None}
    accounts = service(lasting, user, sessionPolicy=blank)
    accounts |= service(expiring, user, sessionPolicy=blank, expiration="2099-01-01T00:00:00Z")
    export = write_export(tmp_path / "export.zip", {user: [allow("PutObject", "*")]}, svcaccts=accounts)
    done = import_users(gateway, export)
    assert (done.code, done.listed()) == (1, {expiring: "added"})
    assert [allowed(gateway, key_of(id), bucket, "PUT /k") for id in (lasting, expiring)] == [["PUT /k"], []]


def test_a_real_export_is_read_in_each_form(gateway: Gateway, tmp_path: Path) -> None:
    unpacked = tmp_path / "outer/old-iam-info"
    shutil.unpack_archive(REAL_EXPORT, unpacked)
    (unpacked / "iam-assets/._users.json").write_bytes(b"\0")
    again = shutil.make_archive(str(tmp_path / "again"), "zip", tmp_path / "outer")
    command = gateway.star_command("keys", "import-minio", "--dry-run", "--root-user", "rootuser")
    outputs = set()
    for source in (REAL_EXPORT, "-", unpacked, again):
        done = subprocess.run([*command, source], input=REAL_EXPORT.read_bytes(), capture_output=True, timeout=TIMEOUT)
        assert done.returncode == 1 and b"secret1" not in done.stdout + done.stderr, done
        outputs.add(done.stdout.decode())
    (output,) = outputs
    starts = [line.split(":")[0] for line in output.splitlines()]
    assert starts == ["would add ann (ann)", "would add rootuser.s3x (s3x)", "skipped", "would add 2 keys, 1 skipped"]


def test_a_wrong_file_is_refused_without_being_quoted(tmp_path: Path) -> None:
    def error(path: Path) -> str:
        command = [STAR, "keys", "import-minio", str(path)]
        options: dict[str, Any] = {"capture_output": True, "text": True, "timeout": TIMEOUT}
        done = subprocess.run(command, cwd=tmp_path, **options)
        assert done.returncode == 2 and "hunter2" not in done.stdout + done.stderr, done
        return str(done.stderr)

    path = tmp_path / "export.zip"
    path.write_text("ann:hunter2")
    assert "no zip archive" in error(path)
    path.write_bytes(REAL_EXPORT.read_bytes()[:-30])
    assert "damaged" in error(path)
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("users.json", "{}")
    assert "lacks policies.json" in error(path)
    with zipfile.ZipFile(path, "a", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("policies.json", b" " * (17 << 20))
    assert "larger than 16 MiB" in error(path)
    assert "users.json is not valid at line 1" in error(write_export(path, {}, users={"ann": "hunter2"}))
    assert "--config DATA/config.toml" in error(REAL_EXPORT)
