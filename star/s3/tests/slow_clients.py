"""Many S3 transfers that one thread advances at a low rate."""

from __future__ import annotations

import socket
from contextlib import suppress
from urllib.parse import urlsplit

from times import TIMEOUT


class SlowTransfer:
    """One request to a presigned URL. `body` is what it sends, or what it must receive."""

    def __init__(self, method: str, url: str, body: bytes) -> None:
        parts = urlsplit(url)
        self.body, self.offset = memoryview(body), 0
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 << 10)
        self.socket.settimeout(TIMEOUT)
        self.socket.connect((parts.hostname, parts.port))
        length = f"Content-Length: {len(body)}\r\n" if method == "PUT" else ""
        head = f"{method} {parts.path}?{parts.query} HTTP/1.1\r\nHost: {parts.netloc}\r\n{length}\r\n"
        self.socket.sendall(head.encode())
        self.socket.setblocking(False)
        self.response_head = b""

    def receive_head(self) -> bytes:
        """Receives the response's head, and checks its status. Returns the bytes after it."""
        while b"\r\n\r\n" not in self.response_head:
            received = self.socket.recv(4096)
            assert received, "the gateway closed the connection"
            self.response_head += received
        assert self.response_head.startswith(b"HTTP/1.1 200"), self.response_head
        head, separator, rest = self.response_head.partition(b"\r\n\r\n")
        self.response_head = head + separator
        return rest

    def transfer(self, count: int) -> None:
        raise NotImplementedError

    def advance(self, count: int) -> None:
        """Transfers at most `count` bytes, without waiting."""
        with suppress(BlockingIOError):
            if self.offset < len(self.body):
                self.transfer(count)

    def finish(self) -> None:
        """Transfers the rest at full speed."""
        self.socket.settimeout(TIMEOUT)
        while self.offset < len(self.body):
            self.transfer(1 << 20)
        self.receive_head()


class SlowDownload(SlowTransfer):
    def transfer(self, count: int) -> None:
        received = self.receive_head() or self.socket.recv(count)
        assert received, "the download was cut off"
        assert received == self.body[self.offset : self.offset + len(received)].tobytes()
        self.offset += len(received)


class SlowUpload(SlowTransfer):
    def transfer(self, count: int) -> None:
        self.offset += self.socket.send(self.body[self.offset : self.offset + count])
