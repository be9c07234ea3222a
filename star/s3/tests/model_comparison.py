"""Compares what a gateway answers with the reference model, which learns the ids and times that the gateway chose."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Dict, TypeVar

from botocore.exceptions import ClientError
from buckets import Bucket
from model_reference import Model, Recorded, Refused, Retention, Row, Version

T = TypeVar("T")
Answer = Dict[str, Any]


class Mismatch(AssertionError):
    """Star differs from the model. A hang or a failed process raises something else."""


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Mismatch(f"{what}:\n  Star:  {found!r:.2000}\n  model: {expected!r:.2000}")


def both(predict: Callable[[], T], request: Callable[[], Answer]) -> tuple[T, Answer] | None:
    """Makes a request of the model and of Star. Returns both results, or `None` if both refuse it alike."""
    try:
        predicted = predict()
    except Refused as refusal:
        expected = str(refusal)
    else:
        expected = "OK"
    try:
        answer = request()
    except ClientError as error:
        expect(f"the outcome ({error})", error.response["Error"]["Code"], expected)
        return None
    expect("the outcome", "OK", expected)
    return predicted, answer


def learn_id(model: Model, key: str, version: Version, found: str) -> None:
    if version.id is None:
        expect(f"whether the new id {found} of {key!r} is in use", model.find(key, found) is not None, False)
        version.id = found
    expect(f"the id of {key!r}", found, version.id)


def learn_places(model: Model, bucket: Bucket) -> None:
    """Moves each version that a restore has just demoted to its place in Star, if it has several valid ones."""
    entries = bucket.list_object_versions().get("Versions", [])
    for key, versions in model.keys.items():
        ids = [entry["VersionId"] for entry in reversed(entries) if entry["Key"] == key]
        for new in [version for version in versions if version.was_demoted and version.id is None]:
            rivals = [one for one in versions[:-1] if one is not new and one.may_precede(new) and new.may_precede(one)]
            for order in [new.order, *(one.order + step for one in rivals for step in (-0.25, 0.25))]:
                new.order = order
                versions.sort(key=lambda version: version.order)
                objects = [version for version in versions if version.body is not None]
                if all(version.id in (None, found) for version, found in zip(objects, ids)):
                    break


def compare_page(model: Model, page: Answer, rows: list[Row]) -> None:
    prefixes = [entry["Prefix"] for entry in page.get("CommonPrefixes", [])]
    expect("the common prefixes", prefixes, [row.key for row in rows if row.version is None])
    for element in ("Versions", "DeleteMarkers"):
        entries = page.get(element, [])
        wanted = [
            (key, version, is_latest)
            for key, version, is_latest in rows
            if version and (version.body is None) == (element == "DeleteMarkers")
        ]
        for entry, (key, version, _) in zip(entries, wanted):
            if version.id is None and len(entries) == len(wanted):
                learn_id(model, key, version, entry["VersionId"])
        expect(
            f"the listed {element}",
            [(entry["Key"], entry["VersionId"], entry["IsLatest"]) for entry in entries],
            [(key, version.id, is_latest) for key, version, is_latest in wanted],
        )
        for entry, (key, version, _) in zip(entries, wanted):
            version.etag = version.etag or entry.get("ETag")
            if version.body is None and version.is_native:
                # A listing records a native delete. The marker's time is not the delete's.
                version.recorded = Recorded.YES
            else:
                version.modified = version.modified or entry["LastModified"]
            expect(
                f"the size, ETag and time of {key!r} {version.id}",
                (entry.get("Size"), entry.get("ETag"), version.modified and entry["LastModified"]),
                (None if version.body is None else len(version.body), version.etag, version.modified),
            )


def compare_listings(model: Model, bucket: Bucket) -> None:
    compare_page(model, bucket.list_object_versions(), model.rows())
    listed = [(entry["Key"], entry["ETag"]) for entry in bucket.list_objects_v2().get("Contents", [])]
    current = [(key, model.current(key)) for key in model.keys]
    expect("the listed objects", listed, [(key, version.etag) for key, version in current if version])


def version_option(version_id: str | None) -> dict[str, str]:
    return {"VersionId": version_id} if version_id else {}


def compare_read(model: Model, bucket: Bucket, key: str, version_id: str | None = None) -> None:
    """Reads a version or the current object, with its lock and its tags."""
    option = version_option(version_id)
    results = both(partial(model.read, key, version_id), partial(bucket.get_object, Key=key, **option))
    if not results:
        return
    version, answer = results
    mode = answer.get("ObjectLockMode")
    found = {
        "id": answer.get("VersionId", "null"),
        "etag": answer["ETag"],
        "retention": mode and Retention(mode, answer["ObjectLockRetainUntilDate"]),
        "has_hold": answer.get("ObjectLockLegalHoldStatus") == "ON",
        "tags": bucket.tags(key, **option) if answer.get("TagCount") else {},
        "body": answer["Body"].read(),
    }
    expect(f"the read of {key!r} {version_id}", found, {name: getattr(version, name) for name in found})


def compare_all_versions(model: Model, bucket: Bucket) -> None:
    compare_listings(model, bucket)
    for key, versions in model.keys.items():
        for version in versions:
            compare_read(model, bucket, key, version.id)
