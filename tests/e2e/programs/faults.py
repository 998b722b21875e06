"""A proxy in front of a node that can lose or delay requests and answers."""

import re
import select
import socket
import threading
import time
from contextlib import suppress
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler
from itertools import takewhile

from rig.nodes import Response

RESERVED = []
READY = re.compile(rb"event: ready\n.*\n.*\n\n")


class Exchange(BaseHTTPRequestHandler):
    """One connection, and its current request."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def serve(self):
        proxy = self.server
        length, body = int(self.headers.get("content-length", 0)), b""
        while piece := self.rfile.read(min(length - len(body), 16384)):
            body += piece
            time.sleep(len(piece) / proxy.upload_bytes_per_second)
        if len(body) < length:
            raise ConnectionResetError
        headers = {name.lower(): value for name, value in self.headers.items()}
        request = Request(proxy, self.command, self.path, body, headers, self.connection)
        with proxy.gate:
            proxy.requests.append(request)
            fault = proxy.fault if proxy.fault and proxy.is_target(request) else None
            if fault:
                proxy.fault = None
        fault = fault or proxy.lasting_fault
        response = fault(request) if fault else request.forward()
        self.close_connection = not (response and proxy.keeps_connections)
        if response:
            self.send_response_only(response.status)
            for name, value in response.headers.items():
                if name.lower() not in ("connection", "content-length", "transfer-encoding"):
                    self.send_header(name, value)
            self.send_header("Content-Length", len(response.body))
            self.send_header("Connection", "close" if self.close_connection else "keep-alive")
            self.end_headers()
            self.wfile.write(response.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_PATCH = do_DELETE = serve


class Request:
    def __init__(self, proxy, method, path, body, headers, connection):
        self.proxy, self.connection = proxy, connection
        self.method, self.path, self.body, self.headers = method, path, body, headers
        self.is_write = method not in ("GET", "HEAD")
        self.response = None
        self.has_sent_ready = False  # for a watch

    def forward(self):
        node, token = self.proxy.node, self.proxy.token
        if self.path.startswith("/watch/"):
            return self.stream()
        response = node.request(self.method, self.path, self.body, self.headers, token)
        self.response = response if response.status else Response(502, b"", {})
        return self.response

    def stream(self, first_events=b""):
        """Passes a response on as it arrives, until either side hangs up. The client gets
        `first_events` before the node's own."""
        # Like a node, the proxy keeps little unsent data in the kernel.
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
        token = self.proxy.token or self.proxy.node.cluster.admin
        credentials = {"authorization": f"Bearer {token}"} if token else {}
        headers = {**credentials, **self.headers, "connection": "close"}.items()
        lines = [f"GET {self.path} HTTP/1.1", *(f"{name}: {it}" for name, it in headers), "\r\n"]
        with socket.create_connection(("127.0.0.1", self.proxy.node.port)) as node:
            node.sendall("\r\n".join(lines).encode())
            with node.makefile("rb") as response:
                self.connection.sendall(b"".join(takewhile(bytes.strip, response)) + b"\r\n")
                if first_events:
                    self.connection.sendall(b"%x\r\n%s\r\n" % (len(first_events), first_events))
                tail = b""
                while piece := response.read1(65536):
                    self.connection.sendall(piece)
                    tail = tail[-100:] + piece
                    self.has_sent_ready |= bool(READY.search(tail))

    def wait_for_hangup(self, seconds):
        poll = select.poll()
        poll.register(self.connection, select.POLLIN)
        poll.poll(seconds * 1000)


class Proxy:
    """Serves plain HTTP, and adds a token to requests that have none."""

    def __init__(self, node, gate=None, keeps_connections=True):
        self.node = node
        self.gate = gate or threading.Lock()  # requests wait while it is held
        self.keeps_connections = keeps_connections
        self.token = None  # the admin's
        self.fault = None
        self.lasting_fault = None  # for every request
        self.upload_bytes_per_second = float("inf")
        self.requests = []
        self.connections = []
        self.is_stopped = False
        # The first socket keeps the port, so that no other test gets it after `stop`.
        self.sockets = socket.socket(), socket.socket()
        port = 0
        for one in self.sockets:
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            one.bind(("127.0.0.1", port))
            port = one.getsockname()[1]
        self.url = f"http://127.0.0.1:{port}"
        self.sockets[1].listen()
        threading.Thread(target=self.accept, daemon=True).start()

    def inject(self, fault, is_target=lambda request: request.is_write):
        """Hands the next such request to `fault`, which returns a response, or None to hang up."""
        self.is_target, self.fault = is_target, fault

    def accept(self):
        with suppress(OSError):
            while True:
                connection, _ = self.sockets[1].accept()
                self.connections.append(connection)
                threading.Thread(target=self.serve, args=[connection], daemon=True).start()

    def serve(self, connection):
        with connection, suppress(ConnectionError, HTTPException):
            # `stop` misses a connection that has been accepted, but is not in the list yet.
            if not self.is_stopped:
                Exchange(connection, None, self)

    def stop(self, but=None):
        """Refuses new connections, and closes the others."""
        self.is_stopped = True
        with suppress(OSError):
            self.sockets[1].shutdown(socket.SHUT_RDWR)
        self.hang_up(but)

    def hang_up(self, but=None):
        for one in [*self.connections]:
            if one is not but:
                with suppress(OSError):
                    one.shutdown(socket.SHUT_RDWR)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()
        self.sockets[1].close()
        # A client goes on probing this port, which must not disturb another test.
        RESERVED.append(self.sockets[0])
