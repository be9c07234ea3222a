"""For `test_inputs.py`: a valid call of each supported operation, and the inputs that it applies or may ignore.

An input is the path of a member in botocore's model. Lists stand for their first item.
"""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Any, NamedTuple

from checks import checksum, etag, from_now
from policies import policy, statement

#: The inputs that Star accepts without an effect, by the end of "Operation.Path", and why that is harmless.
HARMLESS = {
    ".ExpectedBucketOwner": "Star has one account, so a request with one of its keys has reached the right owner",
    ".ExpectedSourceBucketOwner": "as for ExpectedBucketOwner",
    ".RequestPayer": "it agrees to a fee, and there is none",
    ".OptionalObjectAttributes": "only archived objects have a RestoreStatus, and Star archives none",
    "CopyObject.AnnotationDirective": "objects have no annotations to copy or to leave out",
    ".TransitionDefaultMinimumObjectSize": "it limits transitions, which are refused",
    ".SkipDestinationValidation": "Star sends no test event to a target anyway",
    ".ConfirmRemoveSelfBucketAccess": "no policy can take the policy away from an admin",
    "PutObjectLockConfiguration.Token": "it permits object lock in an existing bucket, which needs no token",
    ".AccessControlPolicy.Owner.ID": "an ACL cannot change an owner, also at Amazon",
    ".AccessControlPolicy.Owner.DisplayName": "as for Owner.ID",
    ".Grantee.DisplayName": "the ID names the grantee",
    ".Grantee.Type": "the ID or the URI implies it",
}
#: The headers that are harmless in each operation that has them, and why.
HARMLESS_HEADERS = {
    "x-amz-sdk-checksum-algorithm": "it makes the SDK send a checksum, and that is applied or refused",
    "Content-Length": "it frames the body, and the SDK computes it",
}

#: Values that a scene replaces with its own.
BUCKET = "<bucket>"
OLD = "<old>"
CURRENT = "<current>"
UPLOAD = "<upload>"
LOCKED = "<locked>"
PAST, SOON, LATER = from_now(days=-1), from_now(days=1), from_now(days=2)
MIDNIGHT = datetime(2100, 1, 1, tzinfo=timezone.utc)
EVERYBODY = "http://acs.amazonaws.com/groups/global/AllUsers"
ALGORITHMS = ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256", "SHA512"]

#: Arguments by their paths. `None` removes one.
Arguments = dict[str, Any]


class Change(NamedTuple):
    """A value that changes the outcome of a call, and other arguments that the call needs with and without it."""

    value: object
    context: Arguments | None = None
    #: The error that the value causes. Without one, the call must succeed.
    error: str = ""


def under(prefix: str, arguments: Arguments) -> Arguments:
    return {f"{prefix}.{path}": value for path, value in arguments.items()}


def unmet(value: object, context: Arguments | None = None) -> Change:
    return Change(value, context, "PreconditionFailed")


KEY = {"Key": "k"}
OF_UPLOAD = {"Key": "k", "UploadId": UPLOAD}
LOCK = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": SOON}
TAGS = {"Tagging.TagSet.Key": "a", "Tagging.TagSet.Value": "b"}
GRANT = under("AccessControlPolicy.Grants", {"Grantee.Type": "Group", "Grantee.URI": EVERYBODY, "Permission": "READ"})
RULE = "LifecycleConfiguration.Rules"
LIFECYCLE = under(RULE, {"ID": "a", "Status": "Enabled", "Expiration.Days": 5})
CORS = "CORSConfiguration.CORSRules"
DEFAULT = "ObjectLockConfiguration.Rule.DefaultRetention"
#: The test adds these two webhooks.
HOOKS = {name: f"arn:minio:sqs::{name}:webhook" for name in ("first", "second")}
#: The second form is the older one.
QUEUES = "NotificationConfiguration.QueueConfigurations"
QUEUE = "NotificationConfiguration.QueueConfiguration"
KEY_FILTER = under(f"{QUEUES}.Filter.Key.FilterRules", {"Name": "prefix", "Value": "a"})
BLOCKS = ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"]
SETTINGS = ["Cors", "Encryption", "Lifecycle", "OwnershipControls", "Policy", "Tagging"]

#: The reads of configurations that Star lacks, with Amazon's error or response for a bucket that has none.
ABSENT: dict[str, object] = {
    "GetBucketAbac": {"AbacStatus": {"Status": "Disabled"}},
    "GetBucketAccelerateConfiguration": {},
    "GetBucketLogging": {},
    "GetBucketMetadataConfiguration": "MetadataConfigurationNotFound",
    "GetBucketReplication": "ReplicationConfigurationNotFoundError",
    "GetBucketRequestPayment": {"Payer": "BucketOwner"},
    "GetBucketWebsite": "NoSuchWebsiteConfiguration",
    **{
        operation: result
        for kind in ("Analytics", "IntelligentTiering", "Inventory", "Metrics")
        for operation, result in [
            (f"GetBucket{kind}Configuration", "NoSuchConfiguration"),
            (f"ListBucket{kind}Configurations", {"IsTruncated": False}),
        ]
    },
}

#: The supported operations, and valid arguments beside `Bucket`.
CALLS: dict[str, Arguments] = {
    **{f"{verb}Bucket{setting}": {} for verb in ("Get", "Delete") for setting in SETTINGS},
    **{f"GetBucket{name}": {} for name in ("Acl", "LifecycleConfiguration", "Location", "PolicyStatus", "Versioning")},
    **{f"List{name}": {} for name in ("Buckets", "MultipartUploads", "Objects", "ObjectsV2", "ObjectVersions")},
    **{f"GetObject{name}": KEY for name in ("", "Acl", "LegalHold", "Retention", "Tagging")},
    **{name: {} for name in ("DeleteBucket", "HeadBucket", "GetObjectLockConfiguration")},
    **{name: {} for name in ("GetPublicAccessBlock", "DeletePublicAccessBlock")},
    **{name: KEY for name in ("HeadObject", "DeleteObject", "DeleteObjectTagging", "CreateMultipartUpload")},
    "CreateBucket": {"Bucket": f"{BUCKET}-new"},
    "GetObjectAttributes": {**KEY, "ObjectAttributes": "ObjectParts"},
    "PutObject": {**KEY, "Body": b"new"},
    "CopyObject": {**KEY, "CopySource": f"{BUCKET}/a/1", "MetadataDirective": "REPLACE", "TaggingDirective": "REPLACE"},
    "DeleteObjects": {"Delete.Objects.Key": "k"},
    "UploadPart": {**OF_UPLOAD, "PartNumber": 2, "Body": b"new"},
    "UploadPartCopy": {**OF_UPLOAD, "PartNumber": 2, "CopySource": f"{BUCKET}/a/1"},
    "CompleteMultipartUpload": {
        **OF_UPLOAD,
        **under("MultipartUpload.Parts", {"PartNumber": 1, "ETag": etag(b"data")}),
    },
    "AbortMultipartUpload": OF_UPLOAD,
    "ListParts": OF_UPLOAD,
    "PutBucketAcl": GRANT,
    "PutObjectAcl": {**KEY, **GRANT},
    "PutBucketCors": under(CORS, {"AllowedMethods": "GET", "AllowedOrigins": "*"}),
    "PutBucketLifecycle": LIFECYCLE,
    "PutBucketLifecycleConfiguration": LIFECYCLE,
    "GetBucketNotification": {},
    "GetBucketNotificationConfiguration": {},
    "PutBucketNotification": under(QUEUE, {"Queue": HOOKS["first"], "Events": "s3:ObjectCreated:*"}),
    "PutBucketNotificationConfiguration": under(QUEUES, {"QueueArn": HOOKS["first"], "Events": "s3:ObjectCreated:*"}),
    "PutBucketOwnershipControls": {"OwnershipControls.Rules.ObjectOwnership": "ObjectWriter"},
    "PutBucketPolicy": {"Policy": policy(statement("Allow", "GetObject", f"{BUCKET}/a"))},
    "PutBucketTagging": TAGS,
    "PutObjectTagging": {**KEY, **TAGS},
    "PutBucketVersioning": {"VersioningConfiguration.Status": "Enabled"},
    "PutObjectLegalHold": {**KEY, "LegalHold.Status": "ON"},
    "PutObjectLockConfiguration": {
        "ObjectLockConfiguration.ObjectLockEnabled": "Enabled",
        **under(DEFAULT, {"Mode": "GOVERNANCE", "Days": 1}),
    },
    "PutObjectRetention": {**KEY, "Retention.Mode": "GOVERNANCE", "Retention.RetainUntilDate": SOON},
    "PutPublicAccessBlock": {"PublicAccessBlockConfiguration.BlockPublicAcls": False},
}

NO_DAYS = {f"{RULE}.Expiration.Days": None}
OTHER_MD5 = checksum("MD5", b"other")
OF_LOCKED = {"Key": "locked", "VersionId": LOCKED}
OWN_GRANT = under(
    "AccessControlPolicy.Grants", {"Grantee.URI": None, "Grantee.ID": "star", "Permission": "FULL_CONTROL"}
)


def tag_filter(path: str) -> Arguments:
    tag = under(f"{RULE}.{path}", {"Key": "a", "Value": "b"})
    return {f"{path}.Key": Change("c", tag), f"{path}.Value": Change("c", tag)}


#: The inputs that are applied, by the end of "Operation.Path". The longest match counts.
#: A plain value is short for a `Change`.
APPLIED: dict[str, Any] = {
    ".Bucket": Change("absent", error="NoSuchBucket"),
    "CreateBucket.Bucket": Change("?", error="InvalidBucketName"),
    ".Key": Change("k" * 1025, error="KeyTooLongError"),
    ".VersionId": OLD,
    ".UploadId": Change("0" * 36, error="NoSuchUpload"),
    # Objects.
    ".Body": b"other",
    ".ACL": "public-read",
    **{f".{name}": "x" for name in ("CacheControl", "ContentDisposition", "ContentEncoding", "ContentLanguage")},
    ".ContentType": "a/b",
    ".Expires": MIDNIGHT,
    ".Metadata": {"a": "b"},
    ".Tagging": "c=d",
    ".ObjectLockMode": Change("COMPLIANCE", LOCK),
    ".ObjectLockRetainUntilDate": Change(LATER, LOCK),
    ".ObjectLockLegalHoldStatus": "ON",
    ".ContentMD5": Change(OTHER_MD5, error="BadDigest"),
    **{f".Checksum{name}": Change(checksum(name, b"other"), error="BadDigest") for name in ALGORITHMS},
    ".ChecksumAlgorithm": "SHA1",
    ".ChecksumType": Change("FULL_OBJECT", {"ChecksumAlgorithm": "CRC32"}),
    ".ChecksumMode": "ENABLED",
    ".IfMatch": unmet(etag(b"other")),
    ".IfNoneMatch": unmet("*"),
    **{f"{name}.IfNoneMatch": Change("*", error="304") for name in ("GetObject", "HeadObject")},
    ".IfModifiedSince": Change(LATER, error="304"),
    ".IfUnmodifiedSince": unmet(PAST),
    ".IfMatchSize": unmet(99),
    ".IfMatchLastModifiedTime": unmet(PAST),
    ".Range": "bytes=1-2",
    ".PartNumber": 1,
    **{f".Response{name}": "x" for name in ("CacheControl", "ContentDisposition", "ContentEncoding")},
    **{f".Response{name}": "x" for name in ("ContentLanguage", "ContentType")},
    ".ResponseExpires": MIDNIGHT,
    ".ObjectAttributes": "ETag",
    ".MaxParts": 0,
    ".PartNumberMarker": 1,
    ".CopySource": f"{BUCKET}/k",
    ".CopySourceIfMatch": unmet(etag(b"other")),
    ".CopySourceIfNoneMatch": unmet("*"),
    ".CopySourceIfModifiedSince": unmet(LATER),
    ".CopySourceIfUnmodifiedSince": unmet(PAST),
    ".CopySourceRange": "bytes=1-2",
    ".MetadataDirective": Change("COPY", {"Metadata": {"a": "b"}}),
    ".TaggingDirective": Change("COPY", {"Tagging": "c=d"}),
    "DeleteObject.BypassGovernanceRetention": Change(True, OF_LOCKED),
    "DeleteObjects.BypassGovernanceRetention": Change(True, under("Delete.Objects", OF_LOCKED)),
    "PutObjectRetention.BypassGovernanceRetention": Change(True, OF_LOCKED),
    **under(".Delete", {"Quiet": True, "Objects.Key": "b", "Objects.ETag": "0", "Objects.Size": 99}),
    ".Delete.Objects.LastModifiedTime": PAST,
    ".Parts.PartNumber": Change(9, error="InvalidPart"),
    ".Parts.ETag": Change("0", error="InvalidPart"),
    **{f".Parts.Checksum{name}": Change(checksum(name, b"other"), error="InvalidPart") for name in ALGORITHMS},
    # `test_checksums.py` has the uploads that were created with a checksum.
    **{f"CompleteMultipartUpload.Checksum{name}": Change("AAAA", error="InvalidRequest") for name in ALGORITHMS},
    "CompleteMultipartUpload.ChecksumType": Change("FULL_OBJECT", error="BadDigest"),
    ".MpuObjectSize": Change(99, error="InvalidRequest"),
    ".LegalHold.Status": "OFF",
    ".Retention.Mode": "COMPLIANCE",
    ".Retention.RetainUntilDate": LATER,
    **under(".Tagging.TagSet", {"Key": "c", "Value": "d"}),
    # Listings.
    **{f".{name}": "b" for name in ("Prefix", "Marker", "StartAfter", "KeyMarker")},
    **{f".{name}": 1 for name in ("MaxKeys", "MaxUploads", "MaxBuckets")},
    ".Delimiter": "/",
    ".EncodingType": "url",
    ".FetchOwner": True,
    ".ContinuationToken": "Yg",
    "ListBuckets.ContinuationToken": "z",
    ".BucketRegion": "elsewhere",
    ".VersionIdMarker": Change(CURRENT, {"KeyMarker": "k"}),
    ".UploadIdMarker": Change("0", {"KeyMarker": "k"}),
    # Buckets.
    "CreateBucket.ACL": Change("public-read", {"ObjectOwnership": "ObjectWriter"}),
    ".CreateBucketConfiguration.LocationConstraint": "eu-west-1",
    **{
        f".CreateBucketConfiguration.Tags.{name}": Change(
            "c", under("CreateBucketConfiguration.Tags", {"Key": "a", "Value": "b"})
        )
        for name in ("Key", "Value")
    },
    ".ObjectLockEnabledForBucket": True,
    ".ObjectOwnership": "BucketOwnerEnforced",
    **{
        f"Put{kind}Acl.ACL": Change("public-read", {"AccessControlPolicy": None, "ACL": "private"})
        for kind in ("Bucket", "Object")
    },
    ".Grantee.URI": "http://acs.amazonaws.com/groups/global/AuthenticatedUsers",
    ".Grantee.ID": Change("other", OWN_GRANT, "NotImplemented"),
    ".Grants.Permission": Change("WRITE_ACP", error="NotImplemented"),
    **under(f".{CORS}", {"ID": "a", "AllowedMethods": "PUT", "MaxAgeSeconds": 5}),
    **under(f".{CORS}", {"AllowedHeaders": "a", "AllowedOrigins": "a", "ExposeHeaders": "a"}),
    # `test_lifecycle.py` and `test_cors.py` show what stored rules do.
    **under(
        f".{RULE}",
        {
            "ID": "b",
            "Status": "Disabled",
            "Expiration.Days": 6,
            "Expiration.Date": Change(MIDNIGHT, {**NO_DAYS, f"{RULE}.Expiration.ExpiredObjectDeleteMarker": False}),
            "Expiration.ExpiredObjectDeleteMarker": True,
            "NoncurrentVersionExpiration.NoncurrentDays": 5,
            "NoncurrentVersionExpiration.NewerNoncurrentVersions": 5,
            "AbortIncompleteMultipartUpload.DaysAfterInitiation": 5,
            **tag_filter("Filter.Tag"),
            **tag_filter("Filter.And.Tags"),
        },
    ),
    **under(f".{QUEUE}", {"Id": "a", "Queue": HOOKS["second"], "Event": "s3:*", "Events": "s3:*"}),
    **under(f".{QUEUES}", {"Id": "a", "QueueArn": HOOKS["second"], "Events": "s3:*"}),
    f".{QUEUES}.Filter.Key.FilterRules.Name": Change("suffix", KEY_FILTER),
    f".{QUEUES}.Filter.Key.FilterRules.Value": Change("b", KEY_FILTER),
    ".ObjectSizeGreaterThan": 5,
    ".ObjectSizeLessThan": 5,
    ".Policy": policy(statement("Allow", "GetObject", f"{BUCKET}/b")),
    ".VersioningConfiguration.Status": Change("Suspended", error="InvalidBucketState"),
    ".ObjectLockEnabled": Change("Disabled", error="MalformedXML"),
    **under(f".{DEFAULT}", {"Mode": "COMPLIANCE", "Days": 2}),
    f".{DEFAULT}.Years": Change(2, {f"{DEFAULT}.Days": None, f"{DEFAULT}.Years": 1}),
    **{f".{name}": True for name in BLOCKS},
}

#: The values with which inputs are refused, where the first value of the model would be accepted as Star's only one.
REFUSED_VALUES = {"StorageClass": "GLACIER"}
