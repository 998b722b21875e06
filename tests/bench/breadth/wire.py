"""An HTTP client that costs next to nothing. Python's own takes several times as long for a get as
the node does, which would pull every ratio towards 1."""

import re
import selectors
import socket
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from common import encode
from rig.nodes import PATIENCE, expect

LENGTH = re.compile(rb"content-length: (\d+)", re.I)


class Request(NamedTuple):
    method: str
    path: str
    body: object = b""  # bytes are sent as text, and anything else as JSON
    accept: str = "*/*"

    def content(self) -> tuple[str, bytes]:
        if isinstance(self.body, bytes):
            return "text/plain", self.body
        kind = "merge-patch+json" if self.method == "PATCH" else "json"
        return f"application/{kind}", encode(self.body)


def get(path: str) -> Request:
    return Request("GET", path)


class Connection:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), PATIENCE)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb", 1 << 16)

    def send(self, request: Request) -> None:
        kind, body = request.content()
        head = f"{request.method} {request.path} HTTP/1.1\r\nhost: 127.0.0.1\r\n"
        head += f"accept: {request.accept}\r\ncontent-type: {kind}\r\n"
        self.socket.sendall(f"{head}content-length: {len(body)}\r\n\r\n".encode() + body)

    def head(self) -> bytes:
        return b"".join(iter(lambda: self.input.readline().rstrip(b"\r\n"), b""))

    def chunks(self) -> Iterator[bytes]:
        while size := int(self.input.readline(), 16):
            yield self.input.read(size)
            self.input.readline()
        self.input.readline()

    def receive(self) -> bytes:
        """Returns the body of a response, which must be a success."""
        head = self.head()
        expect(head, "the server has closed the connection")
        length = LENGTH.search(head)
        body = self.input.read(int(length[1])) if length else b"".join(self.chunks())
        if not head.startswith(b"HTTP/1.1 2"):
            raise ConnectionError(f"{head[:12]!r}: {body[:300]!r}")
        return body

    def __call__(self, request: Request) -> bytes:
        self.send(request)
        return self.receive()

    def close(self) -> None:
        self.input.close()
        self.socket.close()


def readable(connections: Iterable[Connection], done: set[Connection]) -> Iterator[Connection]:
    """Yields a connection whenever it has input, until the caller has added them all to `done`."""
    with selectors.DefaultSelector() as selector:
        for connection in connections:
            selector.register(connection.socket, selectors.EVENT_READ, connection)
        while selector.get_map():
            events = selector.select(PATIENCE)
            expect(events, "the server is silent")
            for key, _ in events:
                yield key.data
                if key.data in done:
                    selector.unregister(key.fileobj)
