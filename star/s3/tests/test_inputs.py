"""Tests that each input of S3 is applied or refused.

They walk botocore's model. An input that `input_cases.py` does not list must be refused.
That includes those that botocore adds later.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import botocore.handlers
import botocore.session
import pytest
from botocore import xform_name
from botocore.exceptions import ClientError
from buckets import Bucket, Upload, tag_set
from checks import checksum, outcome, refused
from forms import BOUNDARY, form, signed_fields
from gateway import ADMIN, S3, Gateway, single, unique_name
from input_cases import (
    ABSENT,
    APPLIED,
    BUCKET,
    CALLS,
    CURRENT,
    HARMLESS,
    HARMLESS_HEADERS,
    HOOKS,
    LATER,
    LOCKED,
    OLD,
    REFUSED_VALUES,
    UPLOAD,
    Arguments,
    Change,
)
from raw_http import Response, fetch, send
from signer import Signer
from webhook_receiver import Receiver

pytestmark = pytest.mark.extended

MODEL = botocore.session.get_session().get_service_model("s3")
#: Reads with parameters that botocore's model lacks, and why it is harmless to ignore those.
HARMLESS_PARAMETERS = {
    "/k?1712345678": "a browser's cache buster changes only the URL",
    "/k?v=2&utm_source=mail": "links carry parameters for scripts and logs",
    "/k?x-id=GetObject": "SDKs name the operation, which the method and path imply",
    "?metadata=true": "mc asks each server for MinIO's further fields, and accepts a listing without them",
    "?unsorted=true": "it permits any order, which includes the sorted one",
    "?allow-unordered=true": "Ceph's name for the same",
}
#: MinIO's headers that a request about a bucket may have, its status for one with objects, and why that is right.
HARMLESS_MINIO_HEADERS = {
    ("PUT", "x-minio-force-create"): (200, "it permits an existing bucket, as Star does anyway"),
    ("DELETE", "x-minio-force-delete"): (409, "an empty bucket is deleted anyway, and any other is refused"),
}
#: A shape of botocore, which has no type annotations.
Shape = Any
#: The ends of the names of fields that differ between equal scenes.
VOLATILE = ("ResponseMetadata", "LastModified", "Initiated", "Location", "VersionId", "UploadId")


def item(shape: Shape) -> Shape:
    return shape.member if shape.type_name == "list" else shape


def inputs(shape: Shape, prefix: str = "") -> Iterator[tuple[str, list[str], Shape]]:
    """Yields the path of each input, the names of it and its parents in a request, and its shape."""
    for name, member in shape.members.items():
        sent = member.serialization.get("name", name)
        if item(member).type_name == "structure":
            for path, names, leaf in inputs(item(member), f"{prefix}{name}."):
                yield path, [*names, sent], leaf
        else:
            yield prefix + name, [sent], item(member)


def sample(shape: Shape) -> object:
    values = {"string": "AAAA", "integer": 1, "long": 1, "boolean": True, "timestamp": LATER}
    return shape.enum[0] if getattr(shape, "enum", None) else values[shape.type_name]


def nest(shape: Shape, arguments: Arguments) -> dict[str, Any]:
    """Turns paths into the nested arguments of boto3."""
    nested = {}
    for name, member in shape.members.items():
        below = {path.partition(".")[2]: value for path, value in arguments.items() if path.startswith(f"{name}.")}
        value = arguments.get(name, nest(item(member), below) if below else None)
        if value is not None:
            nested[name] = [value] if member.type_name == "list" else value
    return nested


def longest_match(table: dict[str, Any], name: str) -> str | None:
    return max((end for end in table if name.endswith(end)), key=len, default=None)


class Scene:
    """A new bucket with object lock, ACLs, versions and uploads."""

    def __init__(self, s3: S3) -> None:
        self.s3 = s3
        self.bucket = bucket = Bucket.create(s3, ObjectLockEnabledForBucket=True, ObjectOwnership="ObjectWriter")
        self.ids = {BUCKET: bucket.name}

    def add_objects(self, has_labels: bool) -> None:
        """With `has_labels`, the old version of `k` differs from the current one in all that a read can show."""
        bucket = self.bucket
        lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": LATER}
        labels = {**lock, "ObjectLockLegalHoldStatus": "ON", "ACL": "public-read"} if has_labels else {}
        self.ids[OLD] = bucket.put("k", b"old", **labels)["VersionId"]
        upload = Upload(bucket, "k", ChecksumAlgorithm="CRC32", Tagging="a=0")
        self.ids[CURRENT] = upload.complete(upload.part(1, algorithm="CRC32"))["VersionId"]
        self.ids[LOCKED] = bucket.put("locked", b"data", **lock)["VersionId"]
        bucket.put("a/1", b"source")
        upload = Upload(bucket, "k")
        upload.part(1)
        self.ids[UPLOAD] = upload.names["UploadId"]
        if has_labels:
            bucket.put("b ü")
            Upload(bucket, "a/2")

    def fill(self, value: object) -> object:
        return re.sub(r"<\w+>", lambda found: self.ids[found[0]], value) if isinstance(value, str) else value

    def stable(self, value: object) -> object:
        """Returns a response without what differs between equal scenes."""
        if isinstance(value, dict):
            return {name: self.stable(field) for name, field in value.items() if not name.endswith(VOLATILE)}
        if isinstance(value, list):
            return [self.stable(entry) for entry in value]
        if isinstance(value, str):
            return value.replace(self.bucket.name, BUCKET).replace(self.ids.get(UPLOAD, UPLOAD), UPLOAD)
        return value.read() if hasattr(value, "read") else value

    def call(self, operation: str, arguments: Arguments) -> dict[str, Any]:
        """Returns the response, or its field `Error`."""
        filled = {path: self.fill(value) for path, value in {"Bucket": BUCKET, **arguments}.items()}
        try:
            method = getattr(self.s3, xform_name(operation))
            return dict(method(**nest(MODEL.operation_model(operation).input_shape, filled)))
        except ClientError as error:
            return {"Error": error.response["Error"]}

    def observe(self, operation: str, arguments: Arguments) -> tuple[dict[str, str], list[object]]:
        """Runs an operation. Returns its error, if any, and its response with what it may have changed."""
        response = self.call(operation, arguments)
        if operation == "CreateMultipartUpload" and "UploadId" in response:
            names = {"Key": "k", "UploadId": response["UploadId"]}
            part = {"PartNumber": 1, "ETag": self.bucket.upload_part(PartNumber=1, Body=b"new", **names)["ETag"]}
            self.bucket.complete_multipart_upload(MultipartUpload={"Parts": [part]}, **names)
        return response.get("Error", {}), [self.result(response), self.state(operation)]

    def result(self, response: dict[str, Any]) -> object:
        errors = [error["Code"] for error in response.get("Errors", [])]
        return response["Error"]["Code"] if "Error" in response else errors or self.stable(response)

    def state(self, operation: str) -> list[object]:
        """Reads what an operation may change."""
        if is_read(operation):
            return []
        if operation == "CreateBucket":
            names = ("BucketAcl", "BucketLocation", "BucketOwnershipControls", "BucketTagging", "BucketVersioning")
            reads = {f"Get{name}": CALLS[operation] for name in names}
        elif "Part" in operation or operation == "AbortMultipartUpload":
            reads = {"ListParts": CALLS["ListParts"]}
        elif (getter := re.sub("^(Put|Delete)", "Get", operation)) in CALLS and getter not in (operation, "GetObject"):
            reads = {getter: CALLS[getter]}
        elif operation == "DeleteBucket":
            reads = {"HeadBucket": {}}
        else:
            reads = {"HeadObject": {"Key": "k", "ChecksumMode": "ENABLED"}, "ListObjectVersions": {}}
            reads |= {name: CALLS[name] for name in ("GetObjectAcl", "GetObjectTagging")}
        return [self.result(self.call(name, arguments)) for name, arguments in reads.items()]


def is_read(operation: str) -> bool:
    return operation.startswith(("Get", "Head", "List"))


def new_scene(s3: S3, operation: str) -> Scene:
    scene = Scene(s3)
    if operation.startswith("List") or "Key" in str(CALLS[operation].keys()) and "Bucket" not in operation:
        scene.add_objects(has_labels=is_read(operation))
    return scene


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3]:
    """A client that sends exactly the arguments that it gets. Its gateway has webhooks, so no other test shares it."""
    checksums = {"request_checksum_calculation": "when_required", "response_checksum_validation": "when_required"}
    with single(tmp_path_factory.mktemp("inputs"), "--data", "data") as gateway, Receiver().running() as receiver:
        for name in HOOKS:
            gateway.star("webhook", "add", name, receiver.url)
        s3 = gateway.client(ADMIN, None, parameter_validation=False, **checksums)
        s3.meta.events.unregister("before-parameter-build.s3", botocore.handlers.validate_bucket_name)
        yield s3


def classified(operation: str, kind: str) -> list[tuple[str, list[str], Shape]]:
    """Returns the inputs of an operation that are "applied", "harmless" or "refused"."""

    def kind_of(path: str, names: list[str]) -> str:
        if longest_match(HARMLESS, f"{operation}.{path}") or names[0] in HARMLESS_HEADERS:
            return "harmless"
        return "applied" if longest_match(APPLIED, f"{operation}.{path}") else "refused"

    return [found for found in inputs(MODEL.operation_model(operation).input_shape) if kind_of(*found[:2]) == kind]


@pytest.mark.parametrize("operation", sorted(CALLS))
def test_each_listed_input_changes_the_outcome(client: S3, operation: str) -> None:
    shared = new_scene(client, operation) if is_read(operation) else None
    # ListBuckets needs two.
    Bucket.create(client)

    def observe(arguments: Arguments) -> tuple[dict[str, str], list[object]]:
        return (shared or new_scene(client, operation)).observe(operation, {**CALLS[operation], **arguments})

    plain = observe({})[1]
    assert observe({})[1] == plain, "equal calls must have equal outcomes"
    for path, _, _ in classified(operation, "applied"):
        case = APPLIED[str(longest_match(APPLIED, f"{operation}.{path}"))]
        value, context, code = case if isinstance(case, Change) else Change(case)
        error, changed = observe({**(context or {}), path: value})
        assert changed != (observe(context)[1] if context else plain), f"{path} has no effect"
        # The error of a HEAD has only a status.
        is_head_error = operation.startswith("Head") and code and error.get("Code") in ("400", "404", "412")
        assert error.get("Code", "") == code or is_head_error, (path, error)


@pytest.mark.parametrize("operation", sorted(CALLS))
def test_each_other_input_is_refused_by_name_or_harmless(client: S3, operation: str) -> None:
    scene = new_scene(client, operation)
    before = scene.state(operation)
    for path, names, shape in classified(operation, "refused"):
        error = scene.call(operation, {**CALLS[operation], path: REFUSED_VALUES.get(path, sample(shape))}).get("Error")
        assert error, f"{path} is accepted: refuse it, or list it in input_cases.py"
        is_named = any(name.lower() in error["Message"].lower() for name in names)
        assert error["Code"] == "501" or error["Code"] in ("NotImplemented", "MalformedXML") and is_named, (path, error)
    assert scene.state(operation) == before
    harmless = {path: sample(shape) for path, names, shape in classified(operation, "harmless")}
    harmless.pop("ContentLength", None)
    errors = (
        scene.observe(operation, {**harmless, **CALLS[operation]})[0],
        new_scene(client, operation).observe(operation, CALLS[operation])[0],
    )
    assert errors[0].get("Code") == errors[1].get("Code"), errors


@pytest.mark.parametrize("operation", sorted(ABSENT))
def test_a_configuration_that_star_lacks_reads_as_none(client: S3, operation: str) -> None:
    scene = Scene(client)
    arguments = {"Id": "a", "ContinuationToken": "a"}
    response = scene.call(operation, arguments)
    assert scene.result(response) == ABSENT[operation]
    assert scene.result(scene.call(operation, {**arguments, "Bucket": "absent"})) == "NoSuchBucket"


def test_each_other_operation_is_refused(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put("k")
    # Only the host tells these two from ListBuckets and a form.
    for name in set(MODEL.operation_names) - {*CALLS, *ABSENT, "ListDirectoryBuckets", "WriteGetObjectResponse"}:
        operation = MODEL.operation_model(name)
        target = operation.http["requestUri"].replace("{Bucket}", bucket.name).replace("{Key+}", "k")
        for member in (operation.input_shape.members[name] for name in operation.input_shape.required_members):
            if member.serialization.get("location") == "querystring":
                target += f"&{member.serialization['name']}=1"
        assert send(gateway, signer.request(operation.http["method"], target)).status in (405, 501), name
    assert bucket.read("k") == b"data"


def assert_refuses(answer: Response, name: str) -> None:
    assert answer.status in (400, 501) and name.encode() in answer.body, answer


@pytest.mark.parametrize(
    ("method", "target", "name", "value"),
    [
        *((method, "/k", "x-amz-future", "1") for method in ("GET", "PUT", "DELETE")),
        ("PUT", "/k", "if-unmodified-since", "Thu, 01 Jan 2015 00:00:00 GMT"),
        ("PUT", "/k", "content-range", "bytes 0-0/4"),
        ("PUT", "/k", "x-amz-if-match", "0"),
        ("PUT", "/k", "x-amz-copy-source-range", "bytes=0-0"),
        ("DELETE", "/k", "if-none-match", "*"),
        ("DELETE", "/k?tagging", "if-match", "0"),
        ("POST", "/k?uploads", "if-none-match", "*"),
        ("PUT", "-new", "x-amz-bucket-object-lock-enabled", "yes"),
        ("PUT", "-new", "x-amz-object-ownership", "Mine"),
        ("DELETE", "/k", "x-minio-force-delete", "true"),
        ("PUT", "/k", "x-minio-source-mtime", "2015-01-01T00:00:00Z"),
        *(("GET", target, "x-minio-extract", "true") for target in ("/k", "?list-type=2")),
    ],
)
def test_a_header_that_an_operation_would_ignore(
    gateway: Gateway, signer: Signer, bucket: Bucket, method: str, target: str, name: str, value: str
) -> None:
    bucket.put("k")
    target = f"/{bucket.name}{target}"
    assert_refuses(send(gateway, signer.request(method, target, headers={name: value})), name)
    if name.startswith("x-amz-") and " " not in value and "=" not in value:
        with_parameter = f"{target}{'&' if '?' in target else '?'}{name}={value}"
        assert_refuses(fetch(gateway, signer.url(method, with_parameter), method), name)
    assert (bucket.read("k"), bucket.uploads()) == (b"data", [])


def test_a_parameter_that_an_operation_would_ignore(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put("k")
    for method, target, name in [
        ("DELETE", "/k?", "prefix"),
        ("DELETE", "/k?", "partNumber"),
        ("PUT", "/k?", "versionId"),
        ("PUT", "/k?", "x-amz-acl"),
        ("PUT", "/k?", "Content-Type"),
        ("GET", "?", "start-after"),
        ("GET", "?list-type=2&", "marker"),
        *(("GET", "/k?", name) for name in ("versionid", "VersionId", "version_id", "part-number")),
        *(("GET", "?list-type=2&", name) for name in ("Prefix", "maxKeys", "start_after")),
    ]:
        assert_refuses(send(gateway, signer.request(method, f"/{bucket.name}{target}{name}=1")), name)
    assert bucket.read("k") == b"data"


def test_a_url_supplies_the_headers_that_its_user_leaves_out(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    assert fetch(gateway, signer.url("PUT", f"/{bucket.name}/k?Content-Type=a%2Fb"), "PUT").status == 200
    assert bucket.head("k")["ContentType"] == "a/b"


def test_a_condition_with_two_values(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put("k")
    request = signer.request("PUT", f"/{bucket.name}/k", headers={"if-none-match": "0"})
    request.target = signer.url("PUT", request.target)
    request.headers = {"host": gateway.host, "if-none-match": "0", "If-None-Match": "*"}
    assert_refuses(send(gateway, request), "if-none-match")
    assert bucket.read("k") == b"data"


def test_an_element_that_an_operation_would_ignore(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put("k")
    for document, name in [
        ("<DryRun/><Object><Key>k</Key></Object>", "DryRun"),
        ("<Object><Key>k</Key><VersionID>1</VersionID></Object>", "VersionID"),
        ("<Object><Key>k</Key><Key>other</Key></Object>", "Key"),
        ("<Object><Key>k</Key><VersionId><Id>1</Id></VersionId></Object>", "Id"),
    ]:
        request = signer.request("POST", f"/{bucket.name}?delete", f"<Delete>{document}</Delete>".encode())
        assert_refuses(send(gateway, request), name)
    assert bucket.keys() == ["k"]


def test_a_form_field_that_an_upload_would_ignore(gateway: Gateway, bucket: Bucket) -> None:
    for name in ("if-none-match", "x-amz-object-lock-event-hold", "ttl"):
        field: dict[str, Any] = {name: "1"}
        assert_refuses(send(gateway, form(gateway, bucket, signed_fields(bucket, "k", **field))), name)
    request = form(gateway, bucket, signed_fields(bucket, "k", utf8="✓"))
    whole = request.body

    def end_with(name: str) -> Response:
        field = f'\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n1\r\n--{BOUNDARY}--\r\n'
        request.body = whole.removesuffix(b"--\r\n") + field.encode()
        return send(gateway, request)

    for name in ("x-amz-tagging", "file"):
        assert_refuses(end_with(name), name)
    request.headers["if-none-match"] = "*"
    assert_refuses(end_with("submit"), "if-none-match")
    assert bucket.keys() == []
    del request.headers["if-none-match"]
    assert end_with("submit").status == 204 and bucket.read("k") == b"data"


def test_what_clients_and_proxies_add_is_accepted(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    added = {name: "1" for name in ("x-amz-user-agent", "x-amz-cf-id", "x-amz-api-version", "x-amzn-trace-id")}
    added |= {"x-amz-te": "append-md5", "amz-sdk-request": "attempt=1", "traceparent": "00", "x-amz-storage-class": ""}
    upload = Upload(bucket, "parts", ChecksumAlgorithm="CRC32C", ChecksumType="FULL_OBJECT")
    of_minio_go = {"x-amz-checksum-algorithm": "CRC32C", "x-amz-checksum-type": "FULL_OBJECT"}
    of_s3cmd = {"x-amz-metadata-directive": "REPLACE", "x-amz-tagging-count": "1", "x-amz-expiration": "1"}
    for method, target, headers in [
        ("PUT", "/k?x-id=PutObject", of_minio_go),
        ("GET", "/k?x-id=GetObject&v=1", {"x-amz-checksum-mode": "ENABLED"}),
        ("PUT", f"/parts?partNumber=1&uploadId={upload.names['UploadId']}", of_minio_go),
        ("PUT", "/copy", {**of_s3cmd, "x-amz-copy-source": f"/{bucket.name}/k"}),
        ("POST", "/copy?uploads", of_s3cmd),
        ("GET", "?list-type=2&metadata=true&marker=", {"if-none-match": "0"}),
    ]:
        answer = send(gateway, signer.request(method, f"/{bucket.name}{target}", headers={**added, **headers}))
        assert answer.status == 200, answer
    assert bucket.head("k", ChecksumMode="ENABLED")["ChecksumCRC32C"] == checksum("CRC32C", b"")


def test_harmless_extensions_are_accepted(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put("k")
    for target, reason in HARMLESS_PARAMETERS.items():
        plain = send(gateway, signer.request("GET", f"/{bucket.name}{target.partition('?')[0]}"))
        answer = send(gateway, signer.request("GET", f"/{bucket.name}{target}"))
        assert (answer.status, answer.body) == (200, plain.body), reason
    for (method, name), (status, reason) in HARMLESS_MINIO_HEADERS.items():
        answer = send(gateway, signer.request(method, f"/{bucket.name}", headers={name: "true"}))
        assert answer.status == status, reason
    assert bucket.keys() == ["k"]


def test_creating_a_bucket_again_drops_no_setting(s3: S3) -> None:
    tags = {"Tags": tag_set(team="shop")["TagSet"]}
    tagged, plain = Bucket.create(s3, CreateBucketConfiguration=tags), Bucket.create(s3)
    tagged.create_bucket(CreateBucketConfiguration=tags)
    assert tagged.get_bucket_tagging()["TagSet"] == tags["Tags"]
    for options in ({"CreateBucketConfiguration": tags}, {"ObjectOwnership": "BucketOwnerEnforced"}):
        with refused(409, "BucketAlreadyOwnedByYou"):
            plain.create_bucket(**options)
    invalid = Bucket(s3, unique_name())
    with refused(400, "InvalidTag"):
        invalid.create_bucket(CreateBucketConfiguration={"Tags": tags["Tags"] * 2})
    assert outcome(invalid.keys) == "NoSuchBucket"


@pytest.mark.parametrize("method", ["GET", "POST", "DELETE"])
def test_s3_control_gets_the_error_after_which_terraform_uses_s3(gateway: Gateway, method: str) -> None:
    headers = {"host": f"000000000000.localhost:{gateway.port}", "x-amz-account-id": "000000000000"}
    answer = fetch(gateway, "/v20180820/tags/arn%3Aaws%3As3%3A%3A%3Ab?tagKeys=a&tagKeys=b", method, headers=headers)
    assert answer.error == (405, "MethodNotAllowed") and b"<ErrorResponse" in answer.body
