"""Readers of a watch and a feed, and comparisons of their events and a webhook's with the recorded changes."""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import pairwise

import starstore
from notifications import Event
from recorded_clients import SMALL_PREFIX, Operation
from recorded_versions import Change

FEED = "audit"


class RecordedEvents:
    """Reads the changes of the small keys from now on. One thread calls `step`."""

    def __init__(self, store: starstore.Client, is_feed: bool) -> None:
        self.store = store
        self.name = "feed" if is_feed else "watch"
        if is_feed:
            store.create_feed(FEED, SMALL_PREFIX)
        self.reader = store.feed(FEED) if is_feed else store.watch(SMALL_PREFIX)
        #: The versions of each key's events in the order of their arrival, and whether each is a delete.
        self.events: dict[str, list[tuple[int, bool]]] = defaultdict(list)

    def read(self) -> bool:
        """Takes the events that have arrived, and returns whether there were any."""
        has_read = False
        with suppress(starstore.UnavailableError):
            while event := self.reader.next(0.02):
                assert not event.missed and event.key, f"the {self.name} reports a gap"
                self.events[event.key].append((event.version, event.deleted))
                has_read = True
        return has_read

    def step(self, draw: random.Random) -> bool:
        """Sometimes a new reader continues: at the watch's cursor, or at the feed's acknowledged position."""
        has_read = self.read()
        with suppress(starstore.UnavailableError):
            if isinstance(self.reader, starstore.Feed) and draw.random() < 0.2:
                self.reader.acknowledge()
            if draw.random() < 0.05:
                earlier = self.reader
                is_feed = isinstance(earlier, starstore.Feed)
                self.reader = self.store.feed(FEED) if is_feed else self.store.watch(SMALL_PREFIX, after=earlier.cursor)
                earlier.close()
        return has_read

    def faults(self, history: list[Operation]) -> list[str]:
        """Returns each difference from the history. Only a feed may repeat events."""
        writes = [one for one in history if one["op"] != "r" and one["key"].startswith(SMALL_PREFIX)]
        # A delete has the version of the object that it has removed, and its event is the next after that one's.
        answered = {
            (one["key"], one["version"], one["op"] == "del") for one in writes if one.get("ok") and "version" in one
        }
        unanswered = Counter((one["key"], one["op"] == "del") for one in writes if "ret" not in one)
        seen = set()
        faults = []
        for key, arrived in self.events.items():
            events = list(dict.fromkeys(arrived)) if self.name == "feed" else arrived
            for (before, _), (version, is_delete) in pairwise([(0, False), *events]):
                seen.add((key, before if is_delete else version, is_delete))
                if version <= before:
                    faults.append(f"the {self.name} has version {version} of {key} after version {before}")
        surplus = Counter((key, is_delete) for key, _, is_delete in seen - answered) - unanswered
        faults += [f"the {self.name} has an event without a change: {event}" for event in surplus]
        return faults + [f"the {self.name} lacks {change}" for change in answered - seen]


def webhook_faults(events: list[Event], changes: list[Change]) -> list[str]:
    """Returns each difference between the first arrivals of a bucket's events and its changes."""
    created = {(event.key, event.version_id): event.name for event in events if event.name != "Delete"}
    removed = {(event.key, event.version_id) for event in events if event.name == "Delete"}
    faults = []
    for change in changes:
        names = ["Put", "CompleteMultipartUpload"] if change.value else ["DeleteMarkerCreated"]
        if change.id and created.get((change.key, change.id)) not in names:
            faults.append(f"the webhook lacks {change}")
        if change.removal_ret < math.inf and (change.key, change.id) not in removed:
            faults.append(f"the webhook lacks the removal of {change}")
    for key in {change.key for change in changes} | {event.key for event in events}:
        own = [change for change in changes if change.key == key]
        answered = [change.id for change in own if change.id]
        arrived = [id for its_key, id in created if its_key == key]
        if [id for id in arrived if id in answered] != [id for id in answered if id in arrived]:
            faults.append(f"the webhook has the events of {key} in another order")
        if len(set(arrived) - set(answered)) > len(own) - len(answered):
            faults.append(f"the webhook has an event of {key} without a change")
    removals = {(change.key, change.id) for change in changes if change.removal_call < math.inf}
    return faults + [f"the webhook has a removal without a request: {event}" for event in removed - removals]
