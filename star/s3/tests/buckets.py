"""A short form of boto3's calls on one bucket."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from botocore.exceptions import ClientError
from gateway import S3, unique_name


class Bucket:
    """Has each method of a client with `Bucket` filled in, and a few shortcuts."""

    def __init__(self, s3: S3, name: str) -> None:
        self.s3, self.name = s3, name

    @staticmethod
    def create(s3: S3, name: str = "", **options: object) -> Bucket:
        bucket = Bucket(s3, name or unique_name())
        bucket.create_bucket(**options)
        return bucket

    def __getattr__(self, method: str) -> Callable[..., dict[str, Any]]:
        return partial(getattr(self.s3, method), Bucket=self.name)

    def put(self, key: str, body: bytes = b"data", **options: object) -> dict[str, Any]:
        return self.put_object(Key=key, Body=body, **options)

    def read(self, key: str, **options: object) -> bytes:
        return bytes(self.get_object(Key=key, **options)["Body"].read())

    def head(self, key: str, **options: object) -> dict[str, Any]:
        return self.head_object(Key=key, **options)

    def delete(self, key: str, **options: object) -> dict[str, Any]:
        return self.delete_object(Key=key, **options)

    def delete_in_batch(self, key: str, **options: object) -> dict[str, Any]:
        """Like `delete`, but by DeleteObjects. The error of the one entry is raised."""
        names = {"VersionId": "VersionId", "IfMatch": "ETag"}
        entry = {field: options.pop(name) for name, field in names.items() if name in options}
        answer = self.delete_objects(Delete={"Objects": [{"Key": key, **entry}]}, **options)
        for error in answer.get("Errors", []):
            raise ClientError({"Error": error}, "DeleteObjects")
        (deleted,) = answer["Deleted"]
        return {"VersionId": deleted.get("DeleteMarkerVersionId", "null"), **deleted}

    def source(self, key: str, **version: str) -> dict[str, str]:
        """Returns the `CopySource` that names an object."""
        return {"Bucket": self.name, "Key": key, **version}

    def tags(self, key: str, **options: object) -> dict[str, str]:
        return {tag["Key"]: tag["Value"] for tag in self.get_object_tagging(Key=key, **options)["TagSet"]}

    def pages(self, method: str, **options: object) -> list[dict[str, Any]]:
        return list(self.s3.get_paginator(method).paginate(Bucket=self.name, **options))

    def listed(self, method: str, element: str, field: str, **options: object) -> list[Any]:
        """Returns one field of each element on all pages of a list."""
        return [entry[field] for page in self.pages(method, **options) for entry in page.get(element, [])]

    def keys(self, **options: object) -> list[str]:
        return self.listed("list_objects_v2", "Contents", "Key", **options)

    def versions(self, **options: object) -> list[str]:
        """Returns the ids of the versions, without delete markers: by key, and then newest first."""
        return self.listed("list_object_versions", "Versions", "VersionId", **options)

    def markers(self, **options: object) -> list[str]:
        """Returns the ids of the delete markers."""
        return self.listed("list_object_versions", "DeleteMarkers", "VersionId", **options)

    def version_pages(self, size: int, **options: object) -> Iterator[list[dict[str, Any]]]:
        """Yields the versions and delete markers of each page. It asks for a page only when that is needed."""
        for page in self.s3.get_paginator("list_object_versions").paginate(Bucket=self.name, MaxKeys=size, **options):
            yield page.get("Versions", []) + page.get("DeleteMarkers", [])

    def uploads(self, **options: object) -> list[str]:
        """Returns the keys of the unfinished multipart uploads."""
        return self.listed("list_multipart_uploads", "Uploads", "Key", **options)

    def set_versioning(self, status: str = "Enabled") -> Bucket:
        self.put_bucket_versioning(VersioningConfiguration={"Status": status})
        return self

    def put_parts(self, key: str, *bodies: bytes, **options: object) -> dict[str, Any]:
        """Writes an object by a multipart upload."""
        upload = Upload(self, key, **options)
        return upload.complete(*(upload.part(number, body) for number, body in enumerate(bodies, 1)))


class Upload:
    """A new multipart upload. `names` are the arguments that identify it."""

    def __init__(self, bucket: Bucket, key: str, **options: object) -> None:
        self.bucket = bucket
        self.names = {"Key": key, "UploadId": bucket.create_multipart_upload(Key=key, **options)["UploadId"]}

    def part(self, number: int, body: bytes = b"data", algorithm: str = "") -> dict[str, Any]:
        """Uploads a part, and returns its entry for `complete`."""
        options = {"ChecksumAlgorithm": algorithm} if algorithm else {}
        answer = self.bucket.upload_part(PartNumber=number, Body=body, **self.names, **options)
        fields = ["ETag", f"Checksum{algorithm}"] if algorithm else ["ETag"]
        return {"PartNumber": number, **{field: answer[field] for field in fields}}

    def complete(self, *parts: dict[str, Any], **options: object) -> dict[str, Any]:
        return self.bucket.complete_multipart_upload(MultipartUpload={"Parts": parts}, **self.names, **options)

    def abort(self) -> None:
        self.bucket.abort_multipart_upload(**self.names)


def current(bucket: Bucket) -> dict[str, Any]:
    """Returns what clients read without a version id."""
    found = {}
    for key in sorted(bucket.keys()):
        answer = bucket.get_object(Key=key)
        described = [answer.get(name) for name in ("Metadata", "ContentType", "CacheControl", "PartsCount")]
        found[key] = (answer["Body"].read(), described, bucket.tags(key))
    return found


def history(bucket: Bucket) -> set[tuple[str, str, str]]:
    """Returns the key, id and ETag of each version and delete marker."""
    entries = [entry for page in bucket.version_pages(1000) for entry in page]
    return {(entry["Key"], entry["VersionId"], entry.get("ETag", "")) for entry in entries}


def tag_set(**tags: str) -> dict[str, Any]:
    """Returns the argument `Tagging`."""
    return {"TagSet": [{"Key": key, "Value": value} for key, value in tags.items()]}
