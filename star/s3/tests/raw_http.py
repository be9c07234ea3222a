"""An HTTP/1.1 client that sends exactly what a test gives it, and only to the test's gateway."""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from dataclasses import dataclass, field
from http.client import parse_headers

from gateway import Gateway
from times import TIMEOUT


@dataclass
class Request:
    method: str
    target: str
    headers: dict[str, str]
    body: bytes = b""

    def head(self) -> bytes:
        """Returns all before the body. It adds the body's length unless the headers state the framing."""
        length = {} if "transfer-encoding" in self.headers else {"content-length": str(len(self.body))}
        lines = [f"{name}: {value}\r\n" for name, value in {**length, **self.headers}.items()]
        return f"{self.method} {self.target} HTTP/1.1\r\n{''.join(lines)}\r\n".encode()


@dataclass
class Response:
    status: int
    headers: dict[str, str] = field(repr=False)
    body: bytes

    @property
    def error(self) -> tuple[int, str]:
        """The status and the S3 error code."""
        code = re.search(rb"<Code>(\w+)</Code>", self.body)
        return self.status, code[1].decode() if code else ""


class Connection:
    def __init__(self, gateway: Gateway) -> None:
        self.socket = socket.create_connection(("127.0.0.1", gateway.port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.reader.close()
        self.socket.close()

    def write(self, data: bytes) -> None:
        """Sends bytes. The gateway may answer and close before it has read them all."""
        with suppress(ConnectionError):
            self.socket.sendall(data)

    def response(self, method: str = "GET") -> Response:
        """Reads one response, which may be `100 Continue`."""
        line = self.reader.readline()
        assert line, "the gateway closed the connection without an answer"
        status, body = int(line.split()[1]), b""
        headers = {name.lower(): value for name, value in parse_headers(self.reader).items()}
        if method == "HEAD" or status in (100, 204, 304):
            return Response(status, headers, body)
        if "transfer-encoding" not in headers:
            return Response(status, headers, self.reader.read(int(headers.get("content-length", -1))))
        while chunk := self.reader.read(int(self.reader.readline(), 16) + 2)[:-2]:
            body += chunk
        return Response(status, headers, body)

    def send(self, request: Request) -> Response:
        self.write(request.head() + request.body)
        return self.response(request.method)

    def read_to_end(self) -> bytes:
        """Waits until the gateway closes the connection, and returns what it sent."""
        with suppress(ConnectionError):
            return self.reader.read()
        return b""


def send(gateway: Gateway, request: Request) -> Response:
    """Sends a request on a new connection."""
    with Connection(gateway) as connection:
        return connection.send(request)


def fetch(
    gateway: Gateway, url: str, method: str = "GET", body: bytes = b"", headers: dict[str, str] | None = None
) -> Response:
    """Requests a path or URL of the gateway, and adds no signature."""
    target = url.removeprefix(gateway.endpoint)
    return send(gateway, Request(method, target, {"host": gateway.host, **(headers or {})}, body))


def cut_off(gateway: Gateway, request: Request, length: int) -> None:
    """Sends only `body[:length]`, and waits until the gateway has given the request up."""
    with Connection(gateway) as connection:
        connection.write(request.head() + request.body[:length])
        with suppress(OSError):
            connection.socket.shutdown(socket.SHUT_WR)
        assert not connection.read_to_end().startswith(b"HTTP/1.1 2")
