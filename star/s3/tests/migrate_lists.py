"""Rewrites the version records of a store as lists (format 1), as release 0.1.2 would have written them."""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Any

import starstore

RECORDS = "\U0010ffffs7Jd2QpWx9UeA4nVk5ChTw"


def read(store: starstore.Client, key: str) -> dict[str, Any]:
    return dict(json.loads(store.read(key)))


def histories(store: starstore.Client) -> dict[str, dict[str, Any]]:
    """Returns the history record of each key."""
    return {info.key: read(store, info.key) for info in store.scan(RECORDS) if "/#history/" in info.key}


def rewrite_as_lists(store: starstore.Client) -> None:
    """Rewrites the keys of all buckets. No client may change them meanwhile."""
    records = defaultdict(list)
    for key in [info.key for info in store.scan(RECORDS)]:
        for kind in ("/#index/", "/#alias/"):
            if kind in key:
                records[key.rpartition("\0")[0].replace(kind, "/#history/", 1)].append(key)
    for key, head in histories(store).items():
        if "format" in head and head["count"] and not head["intent"] and "inline" not in head:
            entries = [read(store, record)["entry"] for record in records[key] if "/#index/" in record]
            entries.sort(key=lambda entry: str(entry["position"]))
            versions = [{name: value for name, value in entry.items() if name != "position"} for entry in entries]
            store.set(key, json.dumps({"versions": versions, "intent": None}, separators=(",", ":")).encode())
            for record in records[key]:
                store.delete(record)
