"""Alerts for refused clients, an expiring certificate, and writes that fail."""

from __future__ import annotations

import contextlib
import itertools
import subprocess
from typing import Callable

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from deployment import Deployment, program
from prometheus import Prometheus

ONE_SERVER = "[control]\nbootstrap_wait_ms = 0\n"
SERVER_NAME = "star.test"


def create_certificate(star: Deployment, name: str, *flags: str) -> None:
    files = ("-keyout", f"{name}.key", "-out", f"{name}.crt")
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
    command = [program("openssl"), "req", "-x509", "-subj", f"/CN={name}", *files, *key, *flags]
    subprocess.run(command, cwd=star.directory, check=True)


def install_certificate(star: Deployment, days: int) -> None:
    extensions = (f"subjectAltName=DNS:{SERVER_NAME}", "basicConstraints=CA:FALSE")
    flags = [flag for extension in extensions for flag in ("-addext", extension)]
    create_certificate(star, "server", "-CA", "ca.crt", "-CAkey", "ca.key", "-days", str(days), *flags)
    for file in ("server.key", "server.crt"):
        (star.directory / file).replace(star.directory / "keys" / file)


def test_a_revoked_key_and_an_expiring_certificate(star: Deployment) -> None:
    star.configure("a", ONE_SERVER)
    prometheus = Prometheus(star)
    create_certificate(star, "ca", "-days", "365")
    star.run("keys", "init", "--ca", "ca.crt", "--server-name", SERVER_NAME)
    install_certificate(star, days=90)
    star.start("a")
    star.await_ready("a")
    star.run("keys", "add", "shop", "--read", "shop/")
    star.run("keys", "revoke", "shop")
    prometheus.await_healthy()

    prometheus.await_silent("StarKeysRefused wrong_key", "StarCertificateExpires a")
    install_certificate(star, days=13)

    def connect() -> None:
        for _ in range(10):
            star.attempt("get", "shop/order", "--key-file", "shop.key", "--transport", "tcp")

    prometheus.await_firing("StarKeysRefused wrong_key", repeat=connect)
    prometheus.await_firing("StarCertificateExpires a")
    install_certificate(star, days=90)
    prometheus.await_silent("StarCertificateExpires a")


def start_gateway(star: Deployment) -> Callable[[], None]:
    """Returns a function that tries to write a new object of 1 MiB through the gateway."""
    ready = star.launch("s3", "--bucket=star", "--listen=127.0.0.1:0", f"--set=admin.listen={star.admin['gateway']}")
    session = boto3.Session(ready["access_key"], ready["secret_key"])
    s3 = session.client("s3", endpoint_url=ready["endpoint"], config=Config(retries={"total_max_attempts": 1}))
    numbers = itertools.count()

    def put() -> None:
        with contextlib.suppress(ClientError):
            s3.put_object(Bucket="star", Key=f"key-{next(numbers)}", Body=bytes(2**20))

    return put


def test_a_store_without_a_journal_fills_up_and_its_server_is_killed(star: Deployment) -> None:
    small_store = '[store]\ncapacity_bytes = "8 MiB"\n[limits]\nvalue_bytes_max = "5 MiB"\n[journal]\nsync = "off"'
    star.configure("a", ONE_SERVER + small_store)
    star.admin["gateway"] = star.reserve()
    prometheus = Prometheus(star)
    star.start("a")
    star.await_ready("a")
    put = start_gateway(star)
    prometheus.await_healthy()

    prometheus.await_silent("StarS3Errors gateway", "StarStoreNearlyFull a", "StarStoreFull a")
    prometheus.await_firing("StarS3Errors gateway", repeat=put)
    prometheus.await_firing("StarStoreNearlyFull a", "StarStoreFull a", repeat=put)

    prometheus.await_silent("StarClusterDown")
    star.kill("a")
    prometheus.await_firing("StarClusterDown")


@pytest.mark.soak
def test_a_gateway_has_no_server(star: Deployment) -> None:
    star.configure("a", ONE_SERVER)
    star.admin["gateway"] = star.reserve()
    prometheus = Prometheus(star)
    star.start("a")
    star.await_ready("a")
    put = start_gateway(star)
    prometheus.await_healthy()
    prometheus.await_silent("StarS3Errors gateway")
    star.kill("a")
    prometheus.await_firing("StarS3Errors gateway", repeat=put)
