"""Runs real MinIO, Garage and SeaweedFS on loopback, without telemetry or checks for updates."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from botocore.exceptions import BotoCoreError, ClientError
from gateway import Gateway, Key, run
from ports import free_ports
from times import TIMEOUT, wait_until

#: The root key of each server. Garage accepts only this form.
OLD_KEY = Key("GK" + "0" * 24, "1" * 64)


def succeeds(attempt: Callable[[], object]) -> bool:
    try:
        attempt()
    except (BotoCoreError, ClientError):
        return False
    return True


@contextmanager
def started(command: list[str], directory: Path, port: int, **variables: str) -> Iterator[Gateway]:
    """Runs a server in a directory, and removes that afterwards. The log stays beside it."""
    directory.mkdir(exist_ok=True)
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), **variables}
    with directory.with_suffix(".log").open("w") as log:
        process = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)
    try:
        yield Gateway(process.pid, directory, {"endpoint": f"http://127.0.0.1:{port}"})
    finally:
        process.kill()
        process.wait(TIMEOUT)
        shutil.rmtree(directory, ignore_errors=True)


def wait_until_writable(server: Gateway) -> Gateway:
    client = server.client(OLD_KEY)
    wait_until(lambda: succeeds(lambda: client.create_bucket(Bucket="ready")))
    wait_until(lambda: succeeds(lambda: client.put_object(Bucket="ready", Key="k", Body=b"data")))
    client.delete_object(Bucket="ready", Key="k")
    client.delete_bucket(Bucket="ready")
    return server


@contextmanager
def minio(parent: Path) -> Iterator[Gateway]:
    """Its objects are in `data`, in the server's directory."""
    port = free_ports(1)
    command = ["minio", "server", "--quiet", "--address", f"127.0.0.1:{port}", "data"]
    variables = {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off"}
    variables.update(MINIO_ROOT_USER=OLD_KEY.id, MINIO_ROOT_PASSWORD=OLD_KEY.secret)
    with started(command, parent / "minio", port, **variables) as server:
        yield wait_until_writable(server)


@contextmanager
def garage(parent: Path) -> Iterator[Gateway]:
    port, configuration = free_ports(2), parent / "garage.toml"
    configuration.write_text(
        'metadata_dir = "meta"\ndata_dir = "data"\ndb_engine = "sqlite"\nreplication_factor = 1\n'
        f'rpc_bind_addr = "127.0.0.1:{port + 1}"\nrpc_public_addr = "127.0.0.1:{port + 1}"\n'
        f'rpc_secret = "{OLD_KEY.secret}"\n[s3_api]\ns3_region = "us-east-1"\napi_bind_addr = "127.0.0.1:{port}"\n'
    )
    program = ["garage", "-c", str(configuration)]
    with started([*program, "server"], parent / "garage", port, RUST_LOG="warn") as server:

        def command(*words: str) -> str:
            return run([*program, *words], server.directory, dict(os.environ))

        status = [*program, "status"]
        wait_until(lambda: subprocess.run(status, cwd=server.directory, capture_output=True).returncode == 0)
        command("layout", "assign", "-z", "one", "-c", "100G", command("node", "id", "-q")[:16])
        command("layout", "apply", "--version", "1")
        command("key", "import", "--yes", OLD_KEY.id, OLD_KEY.secret)
        command("key", "allow", "--create-bucket", OLD_KEY.id)
        yield wait_until_writable(server)


@contextmanager
def seaweedfs(parent: Path) -> Iterator[Gateway]:
    names = [f"{part}.{name}" for part in ("s3", "master", "volume", "filer") for name in ("port", "port.grpc")]
    port = free_ports(len(names))
    flags = [f"-{name}={number}" for number, name in enumerate(names, port)]
    flags += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-dir=.", "-s3", "-s3.port.iceberg=0", "-master.telemetry=false"]
    flags += ["-volume.max=200", "-master.volumeSizeLimitMB=64"]
    variables = {"AWS_ACCESS_KEY_ID": OLD_KEY.id, "AWS_SECRET_ACCESS_KEY": OLD_KEY.secret}
    with started(["weed", "-logdir=.", "server", *flags], parent / "seaweedfs", port, **variables) as server:
        yield wait_until_writable(server)
