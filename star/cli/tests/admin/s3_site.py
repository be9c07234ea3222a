"""A gateway with its console, for the tests of buckets."""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import urlsplit

import boto3
from browsing import click
from deployment import Deployment, request
from playwright.sync_api import Page


class Site:
    """`star s3 --single`, with an S3 client that has its admin key."""

    def __init__(self, star: Deployment) -> None:
        self.star = star
        self.ready = star.launch("s3", "--single", "--listen=127.0.0.1:0", "--set=admin.listen=127.0.0.1:0")
        self.console, self.endpoint = self.ready["console"], self.ready["endpoint"]
        self.s3 = self.client_of(self.ready["access_key"], self.ready["secret_key"])

    def client_of(self, key_id: str, secret: str) -> Any:  # noqa: ANN401
        return boto3.Session(key_id, secret).client("s3", endpoint_url=self.endpoint)

    def run(self, *arguments: str, stdin: bytes = b"") -> str:
        return self.star.run(*arguments, "--config", self.ready["config"], stdin=stdin).decode()

    def sign_in(self, page: Page, where: str, console: str = "") -> None:
        page.goto(f"{console or self.console}/#{where}")
        page.get_by_label("Access key ID").fill(self.ready["access_key"])
        page.get_by_label("Secret").fill(self.ready["secret_key"])
        click(page, "Sign in")

    def fetch(self, url: str) -> tuple[int, str]:
        """Reads a path or a URL at the gateway, without a key."""
        return request(urlsplit(self.endpoint).netloc, url.removeprefix(self.endpoint))

    def read(self, bucket: str, key: str) -> bytes:
        return bytes(self.s3.get_object(Bucket=bucket, Key=key)["Body"].read())

    def open_to_all(self, bucket: str, pattern: str) -> None:
        resource = f"arn:aws:s3:::{bucket}/{pattern}"
        statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource}
        self.s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": statement}))
