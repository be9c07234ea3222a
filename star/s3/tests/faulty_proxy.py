"""A loopback proxy before a gateway, which records requests, and changes or drops responses."""

from __future__ import annotations

import http.client
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from gateway import Gateway
from times import TIMEOUT


@dataclass
class Exchange:
    """A request, and the response that the proxy is about to send. A shorter body cuts the connection."""

    method: str
    target: str
    request: dict[str, str]
    status: int
    headers: dict[str, str]
    body: bytes
    #: Whether the proxy closes the connection instead.
    is_dropped: bool = False

    def downloads(self, key: str) -> bool:
        path, _, query = self.target.partition("?")
        is_plain = all(pair.startswith("versionId=") for pair in query.split("&") if pair)
        return self.method == "GET" and path.endswith(f"/{key}") and is_plain

    def replace(self, status: int, body: bytes) -> None:
        self.status, self.body = status, body
        self.headers = {"content-length": str(len(body))}


class Proxy(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, gateway: Gateway, address: tuple[str, int] = ("127.0.0.1", 0)) -> None:
        super().__init__(address, Handler)
        self.gateway = gateway
        self.endpoint = f"http://{address[0]}:{self.server_port}"
        self.exchanges: list[Exchange] = []
        self.change: Callable[[Exchange], None] = lambda _: None

    def downloads(self, key: str) -> list[Exchange]:
        return [exchange for exchange in self.exchanges if exchange.downloads(key)]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def handle_one_request(self) -> None:
        """Forwards a request of any method."""
        self.close_connection = True
        with suppress(ConnectionError):
            self.raw_requestline = self.rfile.readline()
            if self.raw_requestline and self.parse_request():
                self.forward()

    def forward(self) -> None:
        request = {name.lower(): value for name, value in self.headers.items()}
        upstream = http.client.HTTPConnection("127.0.0.1", self.server.gateway.port, timeout=TIMEOUT)
        body = self.rfile.read(int(request.get("content-length", 0)))
        upstream.request(self.command, self.path, body or None, request)
        response = upstream.getresponse()
        headers = {name.lower(): value for name, value in response.getheaders()}
        exchange = Exchange(self.command, self.path, request, response.status, headers, response.read())
        upstream.close()
        self.server.exchanges.append(exchange)
        self.server.change(exchange)
        if exchange.is_dropped:
            self.close_connection = True
            return
        self.send_response_only(exchange.status)
        for name, value in exchange.headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(exchange.body)
        is_cut = len(exchange.body) < int(exchange.headers.get("content-length", 0))
        self.close_connection = is_cut and self.command != "HEAD"


@contextmanager
def proxy_to(
    gateway: Gateway, methods: tuple[str, ...] = ("GET", "HEAD"), address: tuple[str, int] = ("127.0.0.1", 0)
) -> Iterator[Proxy]:
    """Runs a proxy for the duration of a `with` block, and then checks that only `methods` went through it."""
    with Proxy(gateway, address) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
    assert {exchange.method for exchange in proxy.exchanges} <= set(methods)
