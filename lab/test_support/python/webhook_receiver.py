"""A receiver of webhooks on loopback. As a program, `webhook_receiver.py PORT FILE` appends the messages to FILE."""

from __future__ import annotations

import json
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple


class Post(NamedTuple):
    """One request."""

    path: str
    headers: Message
    body: bytes
    #: The sender's port, which identifies the connection.
    port: int
    arrived: float

    @property
    def json(self) -> Any:  # noqa: ANN401
        return json.loads(self.body)


class Receiver(ThreadingHTTPServer):
    """Keeps the requests that it has accepted in `posts`. `respond` returns each one's status, and may block."""

    request_queue_size = 1024

    def __init__(self, port: int = 0, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.posts: list[Post] = []
        self.refused: list[Post] = []
        self.respond: Callable[[Post], int] = lambda _: 200

    def handle_error(self, *_: object) -> None:
        """Ignores senders that were killed."""
        if not isinstance(sys.exception(), OSError):
            raise

    @contextmanager
    def running(self) -> Iterator[Receiver]:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield self
        finally:
            self.shutdown()
            self.server_close()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def do_POST(self) -> None:
        length = int(self.headers["content-length"])
        post = Post(self.path, self.headers, self.rfile.read(length), self.client_address[1], time.monotonic())
        if len(post.body) < length:
            return
        status = self.server.respond(post)
        (self.server.posts if status < 300 else self.server.refused).append(post)
        self.send_response(status)
        self.send_header("location", "/elsewhere")
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def main() -> None:
    with open(sys.argv[2], "ab", buffering=0) as file:  # noqa: PTH123

        def record(post: Post) -> int:
            # The first line break ends a line that a kill has cut off.
            file.write(b"\n" + post.body.strip() + b"\n")
            return 200

        receiver = Receiver(int(sys.argv[1]))
        receiver.respond = record
        receiver.serve_forever()


if __name__ == "__main__":
    main()
