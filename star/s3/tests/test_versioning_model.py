"""Compares random sequences of requests with a model of versioning."""

from __future__ import annotations

import random
from functools import partial
from typing import Any

import pytest
from buckets import Bucket
from checks import data, outcome
from gateway import S3, Gateway


class Model:
    """Each key's versions by id, oldest first. A delete marker has no body."""

    def __init__(self, keys: list[str]) -> None:
        self.status = ""
        self.keys: dict[str, dict[str, bytes | None]] = {key: {} for key in sorted(keys)}

    def write(self, key: str, body: bytes | None, answer: dict[str, Any]) -> None:
        version, versions = answer.get("VersionId", "null"), self.keys[key]
        if self.status == "Enabled":
            assert version != "null" and version not in versions
        else:
            assert version == "null"
            versions.pop("null", None)
        if self.status or body is not None:
            versions[version] = body

    def current(self, key: str) -> bytes | None:
        return next(reversed(self.keys[key].values()), None)

    def check_lists(self, bucket: Bucket, page_size: int) -> None:
        assert bucket.keys() == [key for key in self.keys if self.current(key) is not None]
        pages = bucket.pages("list_object_versions", MaxKeys=page_size)
        for element in ("Versions", "DeleteMarkers"):
            listed = [entry for page in pages for entry in page.get(element, [])]
            assert [(entry["Key"], entry["VersionId"], entry["IsLatest"], entry.get("Size")) for entry in listed] == [
                (key, version, age == 0, None if body is None else len(body))
                for key, versions in self.keys.items()
                for age, (version, body) in enumerate(reversed(versions.items()))
                if (body is None) == (element == "DeleteMarkers")
            ]


@pytest.mark.parametrize("seed", range(3))
def test_a_random_sequence(gateway: Gateway, bucket: Bucket, second_s3: S3, seed: int) -> None:
    choose, model, store = random.Random(seed).choice, Model(["a", "a/b", "c"]), gateway.native()
    for step in range(100):
        writer, key = choose([bucket, Bucket(second_s3, bucket.name)]), choose(list(model.keys))
        action = choose(["put", "put", "multipart", "delete", "remove", "remove", "remove", "switch"])
        body, versions = data(choose([0, 10, 5000, 70_000]), step), model.keys[key]
        print(step, model.status, action, key, list(versions))
        if action in ("put", "multipart"):
            model.write(key, body, writer.put(key, body) if action == "put" else writer.put_parts(key, body))
        elif action == "delete":
            model.write(key, None, writer.delete(key))
        elif action == "remove" and versions:
            version = choose(list(versions))
            writer.delete(key, VersionId=version)
            del versions[version]
        elif action == "switch" and step > 10:
            model.status = "Suspended" if model.status == "Enabled" else "Enabled"
            writer.set_versioning(model.status)

        model.check_lists(bucket, choose([3, 1000]))
        assert store.get(f"{bucket.name}/{key}") == model.current(key)
        if model.current(key) is None:
            assert outcome(partial(bucket.read, key)) == "NoSuchKey"
        else:
            assert bucket.read(key) == model.current(key)
        for version, stored in versions.items():
            assert stored is None or bucket.read(key, VersionId=version) == stored
