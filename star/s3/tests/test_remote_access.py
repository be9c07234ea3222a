"""Tests of how a repository and an import reach their S3 server: proxies, virtual hosts, profiles and roles.

Every service is a mock on loopback. Only a test that names its own metadata service turns that lookup on.
"""

from __future__ import annotations

import json
import os
import select
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

import pytest
from buckets import Bucket
from faulty_proxy import Exchange, Proxy, proxy_to
from gateway import ADMIN, STAR, Gateway, Key, run, single
from policies import temporary_key
from ports import free_ports
from times import TIMEOUT

pytestmark = pytest.mark.extended

#: The error after two successful listings of an empty bucket.
REACHED = "has no backup repository"
KEY = {"AWS_ACCESS_KEY_ID": ADMIN.id, "AWS_SECRET_ACCESS_KEY": ADMIN.secret}
LOGIN = "Basic dXNlcjpodW50ZXIy"


def list_runs(place: str, **variables: str) -> str:
    """Returns the error of `star repo list`."""
    environment = {**os.environ, "STAR_REPO_PASSPHRASE": "x", "no_proxy": "127.0.0.1", **variables}
    command = [STAR, "repo", "list", "--repo", place]
    errors = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT).stderr
    assert "hunter2" not in errors and ADMIN.secret not in errors
    return errors


class Services(ThreadingHTTPServer):
    """STS, a container's endpoint, the instance metadata, and a proxy whose tunnels all lead to `tunnel_port`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        #: The keys that it hands out, each with its lifetime in seconds. After the last one, it fails.
        self.keys: list[tuple[Key, int]] = []
        self.tunnel_port = 0
        self.requests: list[str] = []


class Handler(BaseHTTPRequestHandler):
    server: Services

    def log_request(self, *_: object) -> None:
        self.server.requests.append(f"{self.command} {self.path}")

    def respond(self, status: int, body: str = "") -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body.encode())

    def send_key(self, is_allowed: bool) -> None:
        if not is_allowed or not self.server.keys:
            return self.respond(503 if is_allowed else 403)
        key, seconds = self.server.keys.pop(0)
        expiration = (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat()
        fields = {"AccessKeyId": key.id, "SecretAccessKey": key.secret, "Expiration": expiration}
        if self.command == "GET":
            return self.respond(200, json.dumps({**fields, "Token": key.token}))
        text = "".join(f"<{name}>{value}</{name}>" for name, value in {**fields, "SessionToken": key.token}.items())
        for name in ("Credentials", "AssumeRoleWithWebIdentityResult", "AssumeRoleWithWebIdentityResponse"):
            text = f"<{name}>{text}</{name}>"
        return self.respond(200, text)

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["content-length"])).decode()))
        expected = {"Action": "AssumeRoleWithWebIdentity", "RoleArn": "arn:role/a", "WebIdentityToken": "a+token"}
        self.send_key(expected.items() <= form.items() and "RoleSessionName" in form)

    def do_PUT(self) -> None:
        is_valid = self.path == "/latest/api/token" and "x-aws-ec2-metadata-token-ttl-seconds" in self.headers
        self.respond(200 if is_valid else 400, "session")

    def do_GET(self) -> None:
        roles = "/latest/meta-data/iam/security-credentials/"
        has_session = self.headers["x-aws-ec2-metadata-token"] == "session"
        if self.path == roles and has_session:
            self.respond(200, "role")
        elif self.path == "/container":
            self.send_key(self.headers["authorization"] == "a+token")
        else:
            self.send_key(self.path == f"{roles}role" and has_session)

    def do_CONNECT(self) -> None:
        if self.headers["proxy-authorization"] != LOGIN:
            return self.respond(407)
        with socket.create_connection(("127.0.0.1", self.server.tunnel_port)) as server:
            self.respond(200)
            peers = {server: self.connection, self.connection: server}
            while (ready := select.select(list(peers), [], [], TIMEOUT)[0]) and (piece := ready[0].recv(1 << 16)):
                peers[ready[0]].sendall(piece)
        return None


@pytest.fixture
def services() -> Iterator[Services]:
    with Services() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def proxy(gateway: Gateway) -> Iterator[Proxy]:
    with proxy_to(gateway, ("GET", "HEAD", "PUT", "DELETE")) as started:
        yield started


def test_a_proxy_and_virtual_hosts(proxy: Proxy, bucket: Bucket) -> None:
    host = f"localhost:{free_ports(1)}"
    place = f"http://{host}/{bucket.name}/a b"
    variables = {**KEY, "http_proxy": proxy.endpoint.replace("//", "//user:hunter2@")}

    def hosts() -> list[str]:
        assert {exchange.request["proxy-authorization"] for exchange in proxy.exchanges} == {LOGIN}
        found = [exchange.target.split("/")[2] for exchange in proxy.exchanges]
        proxy.exchanges.clear()
        return found

    assert REACHED in list_runs(place, **variables) and hosts() == [host] * 2
    assert "cannot connect" in list_runs(place, **variables, no_proxy="a.test,localhost") and not proxy.exchanges
    assert "through the proxy" in list_runs(place, **KEY, http_proxy=f"user:hunter2@127.0.0.1:{free_ports(1)}")
    assert "HTTP_PROXY must be" in list_runs(place, **KEY, http_proxy="socks5://user:hunter2@127.0.0.1:1")
    assert "auto, path or virtual" in list_runs(place, **variables, AWS_S3_ADDRESSING_STYLE="host")
    assert REACHED in list_runs(f"{proxy.gateway.endpoint}/{bucket.name}", **KEY, AWS_S3_ADDRESSING_STYLE="virtual")

    def refuse_path_style(exchange: Exchange) -> None:
        if exchange.request["host"] == host:
            exchange.replace(403, b"<Error><Code>SecondLevelDomainForbidden</Code></Error>")

    proxy.change = refuse_path_style
    assert REACHED in list_runs(place, **variables) and hosts() == [host] + [f"{bucket.name}.{host}"] * 2
    variables |= {"AWS_S3_ADDRESSING_STYLE": "virtual", "STAR_REPO_PASSPHRASE": "x"}
    run([STAR, "repo", "init", "--repo", place], proxy.gateway.directory, {**os.environ, **variables})
    assert set(hosts()) == {f"{bucket.name}.{host}"} and len(bucket.keys(Prefix="a b/keys/")) == 2


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")
def test_https_takes_a_tunnel(gateway: Gateway, bucket: Bucket, services: Services, tmp_path: Path) -> None:
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt"
    run([*command.split(), "-subj", "/CN=test"], tmp_path, dict(os.environ))
    host = f"localhost:{free_ports(1)}"
    place = f"https://{host}/{bucket.name}"
    with gateway.another("--tls-cert", f"{tmp_path}/tls.crt", "--tls-key", f"{tmp_path}/tls.key") as secure:
        services.tunnel_port = secure.port
        assert "proxy authorization required" in list_runs(place, **KEY, https_proxy=services.url)
        variables = {**KEY, "https_proxy": services.url.replace("//", "//user:hunter2@")}
        assert "TLS failed" in list_runs(place, **variables)
        assert REACHED in list_runs(place, **variables, AWS_CA_BUNDLE=f"{tmp_path}/tls.crt")
    assert set(services.requests) == {f"CONNECT {host}"}


def test_profiles(proxy: Proxy, bucket: Bucket, tmp_path: Path) -> None:
    (tmp_path / "key.json").write_text(json.dumps({"AccessKeyId": ADMIN.id, "SecretAccessKey": ADMIN.secret}))
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/credentials").write_text(
        "[default]\naws_access_key_id = WRONG\naws_secret_access_key = hunter2\n"
        f"[site]\naws_access_key_id = {ADMIN.id}\naws_secret_access_key = {ADMIN.secret}\n"
    )
    (tmp_path / ".aws/config").write_text(
        f"[profile site]\nregion = moon\nendpoint_url = {proxy.endpoint}\n"
        f"[profile process]\ncredential_process = cat '{tmp_path}/key.json'\nservices = own\n"
        f"[services own]\ns3 =\n  endpoint_url = {proxy.endpoint}\n"
        "[profile failing]\ncredential_process = exit 3\n"
        "[profile chained]\nrole_arn = arn:role/a\nsource_profile = site\n"
    )
    home = {"HOME": str(tmp_path), "AWS_CONFIG_FILE": "", "AWS_SHARED_CREDENTIALS_FILE": "", "AWS_DEFAULT_REGION": ""}
    # If a profile's endpoint were ignored, the request would end at this closed port.
    home["https_proxy"] = f"http://127.0.0.1:{free_ports(1)}"
    for profile in ("site", "process"):
        assert REACHED in list_runs(f"s3://{bucket.name}", **home, AWS_PROFILE=profile)
    assert "/moon/" in proxy.exchanges[0].request["authorization"]
    place = f"{proxy.endpoint}/{bucket.name}"
    for variables, message in [
        ({}, "InvalidAccessKeyId"),
        (KEY, REACHED),
        ({"AWS_ACCESS_KEY_ID": "id"}, "needs both"),
        ({"AWS_PROFILE": "typo"}, "Check AWS_PROFILE"),
        ({"AWS_PROFILE": "failing"}, "exit status: 3"),
        ({"AWS_PROFILE": "chained"}, "export-credentials"),
        ({"AWS_CONFIG_FILE": str(tmp_path)}, "cannot read"),
    ]:
        assert message in list_runs(place, **{**home, **variables}), variables


def role_variables(source: str, services: Services, token_file: Path) -> dict[str, str]:
    token_file.write_text("a+token\n")
    return {
        "web": {
            "AWS_WEB_IDENTITY_TOKEN_FILE": str(token_file),
            "AWS_ROLE_ARN": "arn:role/a",
            "AWS_ENDPOINT_URL_STS": services.url,
        },
        "container": {
            "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{services.url}/container",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(token_file),
        },
        "instance": {"AWS_EC2_METADATA_SERVICE_ENDPOINT": services.url, "AWS_EC2_METADATA_DISABLED": "false"},
    }[source]


@pytest.mark.parametrize("source", ["web", "container", "instance"])
def test_a_role_is_renewed(proxy: Proxy, bucket: Bucket, services: Services, tmp_path: Path, source: str) -> None:
    variables = role_variables(source, services, tmp_path / "token")
    place = f"{proxy.endpoint}/{bucket.name}"
    first, second = (temporary_key(proxy.gateway, ADMIN) for _ in range(2))

    def tokens(*keys: tuple[Key, int]) -> list[str]:
        proxy.exchanges.clear()
        services.keys = list(keys)
        assert REACHED in list_runs(place, **variables)
        return [exchange.request["x-amz-security-token"] for exchange in proxy.exchanges]

    def expire_first(exchange: Exchange) -> None:
        if exchange.request["x-amz-security-token"] == first.token:
            exchange.replace(400, b"<Error><Code>ExpiredToken</Code></Error>")

    assert tokens((first, 3600), (second, 3600)) == [first.token] * 2
    proxy.change = expire_first
    assert tokens((first, 3600), (second, 3600)) == [first.token, second.token, second.token]
    # A response takes more than half of the first key's life.
    proxy.change = lambda _: time.sleep(0.6)
    assert tokens((first, 1), (second, 3600)) == [first.token, second.token]

    services.requests.clear()
    if source == "instance":
        assert "there is no key" in list_runs(place, **{**variables, "AWS_EC2_METADATA_DISABLED": "true"})
        assert not services.requests and "Attach a role" in list_runs(place, **variables)
    else:
        (tmp_path / "token").write_text("hunter2")
        assert "status 403" in list_runs(place, **variables) and len(services.requests) == 1


def test_an_import_uses_a_role_a_proxy_and_virtual_hosts(
    proxy: Proxy, bucket: Bucket, services: Services, tmp_path: Path
) -> None:
    bucket.put("a/key", b"imported")
    services.keys = [(temporary_key(proxy.gateway, ADMIN), 3600)]
    (tmp_path / "aws").write_text("[default]\ns3 =\n  addressing_style = virtual\n")
    variables = role_variables("web", services, tmp_path / "token")
    variables |= {"http_proxy": proxy.endpoint, "AWS_CONFIG_FILE": str(tmp_path / "aws")}
    host = f"localhost:{free_ports(1)}"
    with single(tmp_path, "--data", "data") as target:
        run(target.star_command("s3", "import", f"http://{host}", bucket.name), tmp_path, {**os.environ, **variables})
        assert Bucket(target.client(), bucket.name).read("a/key") == b"imported"
    assert {exchange.request["host"] for exchange in proxy.downloads("a/key")} == {f"{bucket.name}.{host}"}
