"""Tests of a key's two secrets, its expiry and its last use, with every way of signing."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from xml.etree import ElementTree

import pytest
from buckets import Bucket
from checks import outcome
from forms import form, signed_fields
from gateway import Gateway, Key, single, unique_name
from logs import read_lines
from policies import ask_sts, temporary_key
from raw_http import Response, fetch, send
from signer import SIGNED_CHUNKS, Signer
from times import wait_until

LOG = "access.log"
BUCKET = "star"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    with single(tmp_path_factory.mktemp("secrets"), "--access-log", LOG) as gateway:
        yield gateway


def add_key(gateway: Gateway) -> tuple[str, Key]:
    name = unique_name()
    return name, gateway.add_key("--write", BUCKET, name=name)


def new_secret(gateway: Gateway, name: str, *flags: str) -> Key:
    gateway.star("keys", "new-secret", name, *flags)
    fields = json.loads((gateway.directory / f"{name}.key").read_text())
    return Key(fields["id"], fields["secret"])


def put(gateway: Gateway, key: Key, name: str = "k") -> Response:
    return send(gateway, Signer(gateway, key).request("PUT", f"/{BUCKET}/{name}"))


def outcomes(gateway: Gateway, key: Key) -> set[str]:
    """Signs in every way, and returns the different results."""
    answers = [
        send(gateway, Signer(gateway, key).chunked(f"/{BUCKET}/k", [b"one", b"two"], SIGNED_CHUNKS)),
        ask_sts(gateway, key, Action="GetCallerIdentity"),
    ]
    results = set()
    for version in ("s3", "s3v4"):
        bucket = Bucket(gateway.client(key, signature_version=version), BUCKET)
        url = bucket.s3.generate_presigned_url("put_object", {"Bucket": BUCKET, "Key": "k"})
        answers += [fetch(gateway, url, "PUT"), send(gateway, form(gateway, bucket, signed_fields(bucket, "k")))]
        results.add(outcome(bucket.keys))
    return results | {"OK" if answer.status < 300 else answer.error[1] for answer in answers}


def logged(gateway: Gateway, name: str) -> dict[str, object]:
    """Waits for the line about an object."""

    def lines() -> list[dict[str, object]]:
        return [line for line in read_lines(gateway.directory / LOG) if line.get("key") == name]

    wait_until(lines)
    return lines()[0]


def test_both_secrets_work_until_the_old_one_is_revoked(site: Gateway) -> None:
    name, old = add_key(site)
    from_before = temporary_key(site, old)
    new = new_secret(site, name)
    # The gateway may not have polled since the change.
    assert put(site, new, "by-new").status == 200
    from_old, from_new = temporary_key(site, old), temporary_key(site, new)
    assert [outcomes(site, key) for key in (old, new, from_old)] == [{"OK"}] * 3
    assert [put(site, old, "by-old").status, put(site, from_before, "by-temporary").status] == [200, 200]
    assert [logged(site, key).get("old_secret") for key in ("by-new", "by-old", "by-temporary")] == [None, True, True]

    site.star("keys", "revoke", name, "--old-secret")
    wait_until(lambda: put(site, old).status == 403)
    assert outcomes(site, old) == {"SignatureDoesNotMatch"}
    assert [put(site, key).error for key in (from_before, from_old)] == [(400, "InvalidToken")] * 2
    assert [put(site, key).status for key in (new, from_new)] == [200, 200]


def test_an_old_secret_expires_with_its_temporary_keys(site: Gateway) -> None:
    name, old = add_key(site)
    from_old = temporary_key(site, old)
    new = new_secret(site, name, "--old-expires", "1s")
    wait_until(lambda: put(site, old).status == 403)
    assert all(b"the old secret of the key" in put(site, key).body for key in (old, from_old))
    assert put(site, new).status == 200


def expire(gateway: Gateway) -> tuple[str, Key, Key]:
    """Returns the name of an expired key, that key, and a temporary key that it got before."""
    name, key = add_key(gateway)
    temporary = temporary_key(gateway, key)
    gateway.star("keys", "edit", name, "--expires", "1s")
    wait_until(lambda: put(gateway, key).status == 403)
    return name, key, temporary


def test_only_the_holder_of_an_expired_key_learns_why_it_is_refused(site: Gateway) -> None:
    name, key, temporary = expire(site)
    assert [outcomes(site, key), outcomes(site, temporary)] == [{"AccessDenied"}] * 2
    assert f"the key {key.id} expired at ".encode() in put(site, key, "too-late").body
    assert {"access_key": key.id, "verified": False, "status": 403}.items() <= logged(site, "too-late").items()
    guessed = put(site, key._replace(secret="guess"))
    assert guessed.error == (403, "SignatureDoesNotMatch") and b"expired" not in guessed.body

    site.star("keys", "edit", name, "--expires", "1d")
    wait_until(lambda: put(site, key).status == 200)
    answer = ElementTree.fromstring(ask_sts(site, key, DurationSeconds=7 * 86_400).body)
    expiration = datetime.strptime(answer.findtext(".//{*}Expiration", ""), "%Y-%m-%dT%H:%M:%S.%f%z")
    assert 23 * 3600 < expiration.timestamp() - time.time() <= 24 * 3600


def test_a_temporary_key_that_outlasts_its_issuer_is_found(tmp_path: Path) -> None:
    with single(tmp_path, STAR_PLANTED_BUG="token-outlasts-key") as faulty:
        assert outcomes(faulty, expire(faulty)[2]) == {"OK"}


def test_a_temporary_key_follows_the_rights_of_its_issuer(site: Gateway) -> None:
    name, key = add_key(site)
    temporary = temporary_key(site, key)
    assert put(site, temporary).status == 200
    site.star("keys", "edit", name, "--read", BUCKET)
    wait_until(lambda: put(site, key).status == 403)
    assert put(site, temporary).error == (403, "AccessDenied")
    assert send(site, Signer(site, temporary).request("GET", f"/{BUCKET}/k")).status == 200


def test_only_a_right_signature_is_a_use_and_a_temporary_key_counts_for_its_issuer(site: Gateway) -> None:
    def last_use(name: str) -> int:
        keys = map(json.loads, site.star("keys", "list", "--json").splitlines())
        return next(key["last_used_ms"] or 0 for key in keys if key["name"] == name)

    name, key = add_key(site)
    temporary = temporary_key(site, key)
    wait_until(lambda: last_use(name))
    first = last_use(name)
    unused_name, unused = add_key(site)
    assert put(site, unused._replace(secret="guess")).status == 403
    # A repeated use is published after a minute, or together with the first use of another key.
    marker_name, marker = add_key(site)
    wait_until(lambda: time.time() * 1000 > first + 5000)
    assert [put(site, temporary).status, put(site, marker).status] == [200, 200]
    wait_until(lambda: last_use(marker_name))
    assert last_use(name) > first and last_use(unused_name) == 0
