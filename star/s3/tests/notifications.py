"""Webhooks with real receivers, and the configurations that name them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from buckets import Bucket
from gateway import unique_name
from times import wait_until
from webhook_receiver import Receiver

ALL = ("s3:ObjectCreated:*", "s3:ObjectRemoved:*")


class Event(NamedTuple):
    #: The last part of its name.
    name: str
    key: str
    version_id: str | None
    size: int | None
    etag: str | None
    sequencer: str


def rule(target: str, events: tuple[str, ...] = ALL, **filters: str) -> dict[str, Any]:
    rules = [{"Name": name, "Value": value} for name, value in filters.items()]
    optional = {"Filter": {"Key": {"FilterRules": rules}}} if rules else {}
    return {"QueueArn": f"arn:minio:sqs::{target}:webhook", "Events": list(events), **optional}


def configure(bucket: Bucket, *rules: dict[str, Any]) -> None:
    bucket.put_bucket_notification_configuration(NotificationConfiguration={"QueueConfigurations": rules})


class Hook:
    """A new target. `star` runs a command on its cluster."""

    def __init__(self, star: Callable[..., str], receiver: Receiver, *flags: str, path: str = "/") -> None:
        self.name = unique_name()
        self.receiver = receiver
        star("webhook", "add", self.name, receiver.url + path, *flags)

    def events(self, key: str | None = None) -> list[Event]:
        """Returns the accepted events in the order of their first arrival. A lost lease repeats some."""
        events = []
        for post in list(self.receiver.posts):
            message = post.json
            found = message["Records"][0]["s3"]["object"]
            details = (found.get("versionId"), found.get("size"), found.get("eTag"), found["sequencer"])
            events.append(Event(message["EventName"].rpartition(":")[2], message["Key"].partition("/")[2], *details))
        return [event for event in dict.fromkeys(events) if key in (None, event.key)]

    def events_so_far(self, bucket: Bucket, key: str) -> list[Event]:
        """Returns all events of a key's changes. It knows their end by the event of one more write."""
        etag = bucket.put(key, unique_name().encode())["ETag"].strip('"')
        wait_until(lambda: any(event.etag == etag for event in self.events(key)))
        *earlier, last = self.events(key)
        assert last.etag == etag
        return earlier
