"""Who may read and change what through the console's API."""

from __future__ import annotations

import base64
import json
import os
import shutil
import socket
import subprocess
import sys

import pytest
from deployment import Deployment, eventually, metric, request

NEW_KEY = b'{"name": "new", "rights": {"admin": true}}'
OBJECT_CALLS = ("GET objects", "GET object", "PUT object", "DELETE object", "POST downloads")
KEY_CALLS = ("GET keys", "POST keys", "PUT keys", "DELETE keys", "POST secrets", "DELETE secrets")
S3_CALLS = ("GET s3", "PUT s3", "POST s3", "DELETE s3", "GET s3/head", "POST links", "POST downloads")
LIST_CALLS = ("GET buckets", "GET folders", "GET links")
BUCKET_RECORD = "\U0010ffffs7Jd2QpWx9UeA4nVk5ChTwweb/#bucket"


def call(addr: str, what: str, key: str = "") -> tuple[int, str]:
    method, path = what.split()
    headers = {"X-Star-Console": "1", "X-Star-Key": base64.b64encode(key.encode()).decode()}
    return request(addr, f"/api/{path}", method, NEW_KEY, headers)


def key_of(star: Deployment, name: str) -> str:
    return "{id}:{secret}".format(**json.loads((star.directory / f"{name}.key").read_text()))


def test_every_call_needs_a_key_with_the_right(star: Deployment, closed_server: str) -> None:
    root, shop = key_of(star, "root"), key_of(star, "shop")
    query = f"?key=payroll&prefix=payroll&version=1&id={root.split(':')[0]}"
    for mode in ("required", "optional"):
        for key, status in (("", 401), (root + "x", 401), (shop, 403)):
            for what in OBJECT_CALLS + KEY_CALLS:
                response = call(closed_server, what + query, key)
                assert response[0] == status, (mode, what, response)
            for what in S3_CALLS:
                query_s3 = "?bucket=payroll&key=k&seconds=1" + "&query=uploads" * (what == "POST s3")
                assert call(closed_server, what + query_s3, key)[0] == status, (mode, what)
            assert {call(closed_server, what, key)[0] for what in LIST_CALLS} == {200 if key == shop else 401}
        star.run("keys", "require", "--undo")
    assert star.run("get", "payroll").strip() == b"value"
    assert call(closed_server, "DELETE folders?prefix=img/", shop)[0] == 403
    assert call(closed_server, "PUT object?key=img/new&version=0", shop)[0] == 403
    assert call(closed_server, "PUT object?key=shop/new&version=0", shop)[0] == 200
    assert metric(closed_server, "star_refusals_total", reason="wrong_key") > 0
    assert metric(closed_server, "star_request_errors_total", op="delete", code="FORBIDDEN") == 3
    status, keys = call(closed_server, "GET keys", root)
    assert status == 200 and root.split(":")[1] not in keys


def test_a_download_link_works_once_and_not_after_a_revocation(star: Deployment, closed_server: str) -> None:
    issue = (closed_server, "POST downloads?key=img/logo", key_of(star, "shop"))
    first, second = ("/" + json.loads(call(*issue)[1])["url"] for _ in range(2))
    assert request(closed_server, first) == (200, "value")
    assert request(closed_server, first)[0] == 403
    star.run("keys", "revoke", "shop")
    assert request(closed_server, second)[0] == 401


def test_a_stale_or_cut_off_change_keeps_the_object(star: Deployment, open_server: str) -> None:
    for value in ("old", "new"):
        star.run("set", "k", value)
    for what in ("PUT object?key=k&version=0", "PUT object?key=k&version=1", "DELETE object?key=k&version=1"):
        assert call(open_server, what)[0] == 409
    with socket.create_connection(("127.0.0.1", int(open_server.split(":")[1]))) as connection:
        head = "PUT /api/object?key=k&version=2 HTTP/1.1\r\nHost: localhost\r\nX-Star-Console: 1\r\n"
        connection.sendall(f"{head}Content-Length: 30000000\r\n\r\n".encode() + bytes(20_000_000))
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(100).startswith(b"HTTP/1.1 400")
    assert star.run("get", "k").strip() == b"new"


def test_the_list_of_folders_reports_buckets_that_it_cannot_read(star: Deployment, open_server: str) -> None:
    star.run("set", BUCKET_RECORD, "no record")
    status, message = call(open_server, "GET folders")
    assert status == 503, message
    star.run("delete", BUCKET_RECORD)
    status, folders = call(open_server, "GET folders")
    assert (status, json.loads(folders)["buckets"]) == (200, [])


def test_the_default_port_is_local_and_an_open_cluster_hides_its_objects_from_others(star: Deployment) -> None:
    unshare = ("unshare", "--map-root-user", "--net", "sh", "-ec")
    setup = "ip link set lo up; ip address add 10.9.0.1/32 dev lo"
    if subprocess.run([*unshare, setup]).returncode:
        pytest.skip("needs user namespaces with iproute2")
    holder = star.spawn(*unshare, f"{setup}; echo ready; exec sleep 3600")
    assert holder.stdout and holder.stdout.readline() == b"ready\n"
    enter = ("nsenter", f"--target={holder.pid}", "--user", "--net", "--preserve-credentials")

    def status(addr: str, path: str) -> str:
        script = f"""import http.client
connection = http.client.HTTPConnection({addr!r})
connection.request("GET", {path!r}, headers={{"X-Star-Console": "1", "Host": "localhost"}})
print(connection.getresponse().status, end="")"""
        return subprocess.run([*enter, sys.executable, "-c", script], capture_output=True, text=True).stdout

    star.configure("ab")
    star.admin = {"a": "", "b": "0.0.0.0"}
    star.start("ab", wrapper=enter)
    eventually(lambda: [status(addr, "/readyz") for addr in ("127.0.0.1:9700", "10.9.0.1:9701")], ["200", "200"])
    addrs = ("127.0.0.1:9701", "10.9.0.1:9701", "10.9.0.1:9700")
    assert [status(addr, "/api/objects") for addr in addrs] == ["200", "403", ""]
    assert [status(addr, "/api/overview") for addr in addrs] == ["200", "403", ""]
    assert [status(addr, "/metrics") for addr in addrs] == ["200", "200", ""]


def as_stranger(addr: str, path: str, **headers: str) -> tuple[int, str]:
    """Sends a request as another Unix user."""
    if os.geteuid():
        pytest.skip("needs root")
    script = f"""import http.client, encodings.idna, os
os.setuid(1001)
connection = http.client.HTTPConnection({addr!r})
connection.request("GET", {path!r}, headers={headers | {"X-Star-Console": "1"}!r})
response = connection.getresponse()
print(response.status, response.read().decode())"""
    status, text = subprocess.check_output([sys.executable, "-c", script], text=True).split(" ", 1)
    return int(status), text


def test_without_keys_another_user_gets_only_the_health_checks(open_server: str) -> None:
    for path in ("/api/objects", "/api/buckets", "/api/overview", "/metrics"):
        status, text = as_stranger(open_server, path)
        assert status == 403 and "Unix user 1001" in text, (path, text)
        assert request(open_server, path, headers={"X-Star-Console": "1"})[0] == 200
        assert request(open_server, path, headers={"X-Star-Console": "1", "X-Forwarded-For": "192.0.2.1"})[0] == 403
    assert [as_stranger(open_server, path)[0] for path in ("/livez", "/readyz")] == [200, 200]


def test_another_user_needs_a_key_for_the_status_and_the_metrics(star: Deployment, closed_server: str) -> None:
    (star.directory / "site.toml").write_text("[buckets.payroll]\n")
    star.run("apply", "site.toml")
    star.run("s3", "quota", "payroll", "--objects=10")
    root, shop = (base64.b64encode(key_of(star, name).encode()).decode() for name in ("root", "shop"))
    wrong = base64.b64encode(f"{key_of(star, 'root')}x".encode()).decode()
    statuses = [as_stranger(closed_server, "/api/overview", **{"X-Star-Key": key})[0] for key in ("", wrong, shop)]
    assert statuses == [401, 401, 200]
    assert as_stranger(closed_server, "/metrics", Authorization=f"Basic {wrong}")[0] == 403
    eventually(lambda: 'bucket="payroll"' in as_stranger(closed_server, "/metrics", Authorization=f"Basic {root}")[1])
    status, metrics = as_stranger(closed_server, "/metrics", Authorization=f"Basic {shop}")
    assert status == 200 and "star_buckets" in metrics and "payroll" not in metrics


def test_a_server_that_lost_its_control_directory_stays_closed(star: Deployment, closed_server: str) -> None:
    star.kill("a")
    shutil.rmtree(star.directory / ".star/control")
    star.start("a", "--lose-objects")
    eventually(lambda: star.attempt("set", "k", "v").returncode, 0)
    assert metric(closed_server, "star_keys_required") == 1
    star.run("get", "k", "--set=cluster.keys_directory=/dev/null", code=1)
