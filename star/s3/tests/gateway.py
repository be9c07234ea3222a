"""Starts real gateways with `star s3`, and makes their clients."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import boto3
import starstore
from botocore.config import Config
from crashes import CRASH_CODES
from times import TIMEOUT

#: The program `star`.
STAR = os.environ.get("STAR_PROGRAM", "star")
#: A client of boto3, which has no type annotations.
S3 = Any

#: Buckets whose names begin with this accept native writes in spite of their rules, as before 0.4.0.
UNGUARDED = "bare-"

# No program may read the configuration of this user or machine, or look for a cloud.
for variable in [name for name in os.environ if name.startswith(("AWS_", "STAR_S3_", "STAR_KEY_FILE"))]:
    del os.environ[variable]
os.environ.update(
    STAR_CONFIG="",
    TEST_STAR_SYSTEM_CONFIG="",
    AWS_EC2_METADATA_DISABLED="true",
    AWS_CONFIG_FILE=os.devnull,
    AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    AWS_DEFAULT_REGION="us-east-1",
    no_proxy="127.0.0.1",
    STAR_S3_UNGUARDED=UNGUARDED,
)


class Key(NamedTuple):
    """An access key. A temporary one has a token."""

    id: str
    secret: str
    token: str | None = None

    def environment(self) -> dict[str, str]:
        """Returns this process's environment with the key added."""
        return {**os.environ, "AWS_ACCESS_KEY_ID": self.id, "AWS_SECRET_ACCESS_KEY": self.secret}


ADMIN = Key("TESTADMIN", "secret/of+the-tests")
#: The flags of every gateway: a free port, a line of JSON when it is ready, and no process left behind.
FLAGS = ("--listen", "127.0.0.1:0", "--json", "--until-stdin-closes")


def unique_name() -> str:
    """Returns a new name for a bucket or a key."""
    return f"{'test-' if os.environ['STAR_S3_UNGUARDED'] else UNGUARDED}{uuid.uuid4().hex[:12]}"


class Gateway:
    """A running gateway. `ready` is the line that it printed."""

    def __init__(self, pid: int, directory: Path, ready: dict[str, Any]) -> None:
        self.pid, self.directory, self.ready = pid, directory, ready
        self.endpoint: str = ready["endpoint"]
        url = urlsplit(self.endpoint)
        assert url.hostname == "127.0.0.1" and url.port
        self.host, self.port = url.netloc, url.port

    def client(self, key: Key = ADMIN, verify: str | None = None, **options: object) -> S3:
        """Returns a client that does not retry, because a retry would hide a fault."""
        config = Config(retries={"total_max_attempts": 1}, read_timeout=TIMEOUT, **options)
        keys = {"aws_access_key_id": key.id, "aws_secret_access_key": key.secret, "aws_session_token": key.token}
        return boto3.client("s3", endpoint_url=self.endpoint, config=config, verify=verify, **keys)

    def native(self) -> starstore.Client:
        """Connects Star's own client to the store."""
        return starstore.connect(key_file=self.directory / self.ready["key_file"], timeout=TIMEOUT)

    def star_command(self, *words: str) -> list[str]:
        """Returns a command line of `star` for the store."""
        return [STAR, "--config", str(self.directory / self.ready["config"]), *words]

    def star(self, *words: str) -> str:
        """Runs `star` on the store, and returns its output."""
        return run(self.star_command(*words), self.directory, dict(os.environ))

    def aws(self, *words: str | Path) -> str:
        """Runs the AWS CLI, and returns its output."""
        command = [sys.executable, "-m", "awscli", "--endpoint-url", self.endpoint, *map(str, words)]
        return run(command, self.directory, {**ADMIN.environment(), "AWS_MAX_ATTEMPTS": "1"})

    def add_key(self, *rights: str, name: str = "") -> Key:
        """Adds a key with rights such as `--read PREFIX`."""
        name = name or unique_name()
        self.star("keys", "add", name, *rights)
        fields = json.loads((self.directory / f"{name}.key").read_text())
        return Key(fields["id"], fields["secret"])

    def another(self, *flags: str) -> AbstractContextManager[Gateway]:
        """Runs another gateway to the same store for the duration of a `with` block."""
        environment = {**os.environ, "STAR_S3_ACCESS_KEY": ADMIN.id, "STAR_S3_SECRET_KEY": ADMIN.secret}
        return running(self.star_command("s3", *FLAGS, *flags), self.directory, environment)

    def with_key_file(self, directory: Path) -> AbstractContextManager[Gateway]:
        """Like `another`, in an empty directory: that gateway has an admin's key file instead of the key folder."""
        key_file = str(self.directory / self.ready["key_file"])
        return running([STAR, "--key-file", key_file, "s3", *FLAGS], directory, ADMIN.environment())


def run(command: list[str], directory: Path, environment: dict[str, str]) -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextmanager
def running(command: list[str], directory: Path, environment: dict[str, str]) -> Iterator[Gateway]:
    """Runs a gateway's command for the duration of a `with` block."""
    log, pipe = directory / f"{unique_name()}.log", subprocess.PIPE
    with log.open("w") as errors:
        process = subprocess.Popen(command, cwd=directory, env=environment, stdin=pipe, stdout=pipe, stderr=errors)
    try:
        assert process.stdout is not None
        line = process.stdout.readline() if select.select([process.stdout], [], [], TIMEOUT)[0] else b""
        assert b'"endpoint"' in line, f"the gateway did not start: {line!r} {log.read_text()}"
        yield Gateway(process.pid, directory, json.loads(line))
    finally:
        try:
            # This reports a gateway that has failed meanwhile.
            process.poll()
            process.communicate(timeout=TIMEOUT)
        finally:
            process.kill()
    assert "panicked" not in log.read_text(), log.read_text()
    has_crash_point = process.returncode == -signal.SIGABRT and "STAR_S3_CRASH_FILE" in environment
    assert process.returncode not in CRASH_CODES or has_crash_point, f"the gateway crashed: {log.read_text()}"


def single(directory: Path, *flags: str, **variables: str) -> AbstractContextManager[Gateway]:
    """Runs a gateway with a store of its own for the duration of a `with` block."""
    flags = flags if "--data" in flags else (*flags, "--temporary")
    return running([STAR, "s3", "--single", *FLAGS, *flags], directory, {**ADMIN.environment(), **variables})
