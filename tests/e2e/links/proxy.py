"""A proxy for CONNECT requests, like those in the networks of offices and shops."""

import socket
import threading
from contextlib import suppress

PORT = 3128


def background(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def copy(source, target):
    with suppress(OSError):
        for chunk in iter(lambda: source.recv(65536), b""):
            target.sendall(chunk)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def connect(client):
    with client, client.makefile("rb", 0) as request, suppress(OSError):
        address, port = request.readline().decode().split()[1].split(":")
        while request.readline().strip():
            pass
        with socket.create_connection((address, port)) as server:
            client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            background(copy, server, client)
            copy(client, server)


def accept(listener):
    while True:
        background(connect, listener.accept()[0])


def start_proxy(host):
    """Returns the value for HTTPS_PROXY."""
    with host.entered():
        listener = socket.socket()
        listener.bind((host.address, PORT))
        listener.listen()
        background(accept, listener)
    return f"http://{host.address}:{PORT}"
