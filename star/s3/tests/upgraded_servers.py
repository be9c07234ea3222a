"""A closed cluster that begins with the files of release 0.3.0, and checks of what that release has stored.

star/cli/tests/data/releases/README.md describes the archives.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from datetime import datetime
from pathlib import Path
from typing import Any

import starstore
from gateway import Gateway, Key, run
from raw_http import fetch
from separate_servers import SeparateServers
from signer import Signer

ARCHIVES = Path(__file__).resolve().parents[2] / "cli/tests/data/releases/0.3.0"
#: The settings of the archives that no upgrade can change.
KEPT_SETTINGS = ['cluster.name = "test"', "cluster.stars = 4"]
#: A part of `expected.json`.
Json = dict[str, Any]


def key_in(file: Path) -> Key:
    fields = json.loads(file.read_text())
    return Key(fields["id"], fields["secret"])


def bytes_of(value: Json) -> bytes:
    pattern = bytes(value["pattern"])
    size = int(value["size"])
    return (pattern * (size // len(pattern) + 1))[:size]


def unix_ms(time: datetime | None) -> int | None:
    return round(time.timestamp() * 1000) if time else None


def includes(found: object, wanted: object) -> bool:
    """Returns whether `found` has all fields and items of `wanted`, at every depth."""
    if isinstance(found, dict) and isinstance(wanted, dict):
        return all(includes(found.get(name), field) for name, field in wanted.items())
    if isinstance(found, list) and isinstance(wanted, list):
        return all(any(includes(one, item) for one in found) for item in wanted)
    return found == wanted


class OldData:
    """The files that the release's servers left at an orderly stop, and what those servers had acknowledged."""

    def __init__(self, name: str, directory: Path) -> None:
        self.directory = directory
        directory.mkdir()
        flags = ["--extract", "--no-same-owner", "--strip-components=1", f"--file={ARCHIVES / name}.tar.xz"]
        run(["tar", *flags, "stopped"], directory, dict(os.environ))
        self.expected: Json = json.loads((directory / "expected.json").read_text())

    def check_objects(self, store: starstore.Client, is_restored: bool = False) -> None:
        """A restore changes only the versions."""
        for key, wanted in self.expected["objects"].items():
            found = store.get(key)
            info = store.stat(key)
            assert found is not None and info is not None, f"the old object {key!r} is lost"
            assert bytes(found) == bytes_of(wanted["value"]), f"the old object {key!r} has another value"
            assert is_restored or info.version == wanted["version"], f"the old object {key!r} has another version"
            described = [unix_ms(info.modified), unix_ms(info.expires), info.content_type, info.metadata or None]
            names = ["modified_ms", "expires_ms", "content_type", "metadata"]
            assert described == [wanted.get(name) for name in names], f"the old object {key!r} has {described}"
        for key in [*self.expected["deleted"], *self.expected["expired"]]:
            assert store.stat(key) is None, f"the old object {key!r} has returned"

    def run_steps(self, name: str, cluster: SeparateServers, gateway: Gateway) -> None:
        """Runs a list of commands and S3 requests. They check the old client keys, settings and buckets."""
        for step in self.expected[name]:
            if "command" in step:
                self.run_command(step, cluster)
            else:
                self.send_request(step, gateway)

    def run_command(self, step: Json, cluster: SeparateServers) -> None:
        if "until_ms" in step and step["until_ms"] < datetime.now().timestamp() * 1000 + 3_600_000:
            return
        words = [str(self.directory / word) if word.endswith(".key") else word for word in step["command"]]
        done = cluster.attempt(*(word.format(address=cluster.addrs[cluster.founders[0]]) for word in words), "--json")
        assert done.returncode == step["code"], done
        assert includes(list(map(json.loads, done.stdout.splitlines())), step["output"]), done

    def send_request(self, step: Json, gateway: Gateway) -> None:
        method = step["method"]
        target = step["target"]
        if step["key"]:
            target = Signer(gateway, key_in(self.directory / f"{step['key']}.key")).url(method, target)
        response = fetch(gateway, target, method, step.get("send", "").encode())
        text = response.body.decode(errors="replace")
        what = f"the old bucket responds to {method} {step['target']} with {response.headers} {text[:2000]}"
        assert response.status == step["status"], what
        assert "body" not in step or response.body == bytes_of(step["body"]), what
        assert step.get("contains", "") in text, what
        assert includes(response.headers, step.get("headers", {})), what
        for name, wanted in step.get("elements", {}).items():
            assert re.findall(f"<{name}>([^<]*)", text) == wanted, what


class UpgradedServers(SeparateServers):
    """Its settings must include `KEPT_SETTINGS`."""

    def journal(self, name: str) -> Path:
        return self.directory / name / ".star/journal/test" / name

    def upgrade(self, old: OldData) -> None:
        """Starts today's program on the old files, as after a full stop. It adds the founders that they lack."""
        was_closed = (old.directory / "keys").exists()
        if was_closed:
            shutil.copytree(old.directory / "keys", self.directory / "keys")
        else:
            self.star("keys", "init")
        for name in self.founders:
            self.install(name)
        for name in old.expected["servers"]:
            for part in ("journal", "control"):
                services = old.directory / "services" / part / "test"
                target = self.directory / name / ".star" / part / "test"
                target.mkdir(mode=0o700, parents=True)
                for path in services.glob(f"{name}*"):
                    path.rename(target / path.name)
            self.start(name)
        self.wait_until_well()
        for name in sorted(set(self.founders) - set(self.servers)):
            command = self.command("server", "add", name, self.addrs[name], "--connect", self.addrs[self.founders[0]])
            self.servers[name] = self.spawn(name, command, self.directory / name)
        self.wait_until_well()
        if not was_closed:
            self.star("keys", "require")
