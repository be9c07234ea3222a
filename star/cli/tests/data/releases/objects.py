"""Writes objects with the JSON protocol, and records what the servers have acknowledged."""

from __future__ import annotations

import base64
import json
import uuid

from servers import Json, Site

CENTURY_MS = 100 * 365 * 86_400_000
CHUNK_BYTES = 64 << 10
ODD_KEYS = [" ", "a b\n", "../up", "/", "ключ/鍵", "\x01", "k" * 1024]


def repeated(pattern: bytes, size: int) -> tuple[bytes, Json]:
    """Returns a value that compresses well, and its description for the tests."""
    return (pattern * (size // len(pattern) + 1))[:size], {"pattern": list(pattern), "size": size}


def encode(value: bytes) -> str:
    return base64.b64encode(value).decode()


class Objects:
    """The last acknowledged write of each key."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.has_attributes = site.release >= (0, 1, 2)
        self.present: dict[str, Json] = {}
        # The version of each delete.
        self.deleted: dict[str, int] = {}
        self.expired: list[str] = []
        self.writes = 0

    def next_value(self, size: int) -> tuple[bytes, Json]:
        """Returns a value that no other write has. It is not UTF-8, and the length of its pattern divides no chunk."""
        self.writes += 1
        return repeated(b"\xff%05d\0" % self.writes, size)

    def write(self, kind: str, key: str, **fields: object) -> int:
        return int(self.site.ask(type=kind, key=key, request_id=f"write-{self.writes}-{kind}", **fields)["version"])

    def record(self, key: str, version: int, value: Json, **attributes: object) -> None:
        self.deleted.pop(key, None)
        self.present[key] = {"version": version, "value": value, **attributes}
        if self.has_attributes:
            # The server chooses the times.
            stat = self.site.ask(type="STAT", key=key)
            assert stat["version"] == version
            self.present[key].update({name: stat[name] for name in ["modified_ms", "expires_ms"] if stat.get(name)})

    def set(self, key: str, size: int) -> None:
        value, description = self.next_value(size)
        self.record(key, self.write("SET", key, value_b64=encode(value)), description)

    def set_json(self, key: str, value: object) -> None:
        self.writes += 1
        text = json.dumps(value).encode()
        self.record(key, self.write("SET", key, value=value), repeated(text, len(text))[1], is_json=True)

    def put(self, key: str, size: int, ttl_ms: int | None = None, **attributes: object) -> None:
        value, description = self.next_value(size)
        version = self.write("PUT", key, value_b64=encode(value), ttl_ms=ttl_ms, **attributes)
        self.record(key, version, description, **attributes)

    def upload(self, key: str, size: int, is_finished: bool = True, **attributes: object) -> None:
        value, description = self.next_value(size)
        upload = str(uuid.uuid4())
        self.site.ask(type="HOLD", key=key, upload=upload)
        for index, start in enumerate(range(0, size, CHUNK_BYTES)):
            chunk = encode(value[start : start + CHUNK_BYTES])
            self.site.ask(type="PUT_CHUNK", key=key, upload=upload, index=index, value_b64=chunk)
        if is_finished:
            version = self.write("PUT", key, upload=upload, size=size, chunk_size=CHUNK_BYTES, **attributes)
            self.record(key, version, description, **attributes)
            self.site.ask(type="HOLD", key=key, upload=upload, release=True)

    def delete(self, key: str) -> None:
        self.writes += 1
        self.deleted[key] = self.write("DELETE", key)
        del self.present[key]

    def fill(self, count: int) -> None:
        """Writes objects of every kind. The small ones come last, so that they push the others into a key index."""
        self.set("empty", 0)
        for size in [1, 112, 113, 1023, 1024, 4097, 65_536, 200_000]:
            self.set(f"size/{size}", size)
        for key in ODD_KEYS:
            self.set(key, 10)
        self.set_json("json", {"b": 1, "a": [None, 1.5]})
        if self.has_attributes:
            metadata = {"by": "кто-то", "empty": ""}
            for size in [0, 5, 70_000]:
                self.put(f"described/{size}", size, content_type="text/plain", metadata=metadata)
            self.put("only a time", 5)
            self.put("expiring", 5, ttl_ms=CENTURY_MS)
            self.put("no longer expiring", 5, ttl_ms=1000 * 60)
            self.put("no longer expiring", 6)
            self.upload("chunked", 2 * CHUNK_BYTES + 7, content_type="a/b", metadata=metadata)
            self.upload("replaced chunks", CHUNK_BYTES + 1)
        for number in range(count):
            self.set(f"small/{number}", 20 + number % 7)
        for number in range(2, 6):
            self.set(f"small/{number}", 30)
            self.delete(f"small/{number + 4}")

    def change(self, name: str) -> None:
        """Overwrites, deletes and adds objects, so that the end of the log differs from the snapshots."""
        small = [key for key in self.present if key.startswith("small/")]
        for key in small[-8:-4]:
            self.set(key, 40)
        self.set(min(self.deleted), 8)
        self.set(f"{name}/referenced", 150_000)
        self.set_json(f"{name}/json", [name])
        if self.has_attributes:
            self.upload("replaced chunks", CHUNK_BYTES + 2)
            self.upload(f"{name}/abandoned", 10, is_finished=False)
            self.put(f"{name}/described", 2000, ttl_ms=CENTURY_MS, content_type="a/b", metadata={"state": name})
        # The last write is a delete, so that no object has the highest version of its star.
        self.delete(small[-1])

    def leave_expiring(self, key: str) -> None:
        """Writes an object whose deadline passes while no server runs."""
        if self.has_attributes:
            self.writes += 1
            self.write("PUT", key, value="x", ttl_ms=5000)
            self.expired.append(key)

    def expected(self) -> Json:
        return {"objects": self.present, "deleted": self.deleted, "expired": self.expired}
