#!/usr/bin/env python3
"""Cuts the power to a loaded node's file system, again and again. Requires root.

    tests/power.py BIN [OPTION FOR `kvs serve` ...]

The node runs on its own loop-mounted ext4, which is shut down without flushing data or journal.
Unlike the simulation in tests/slow/crash, this also loses directory changes and overwritten blocks.
It does not model a drive's write cache. With `--set storage.durability=os`, it must fail.
"""

import ctypes
import fcntl
import http.client
import json
import os
import random
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

ROUNDS = int(os.environ.get("KVS_POWER_ROUNDS", 30))
EXT4_IOC_SHUTDOWN, NOLOGFLUSH, WRITE_AND_WAIT, PAGE = 0x8004587D, 2, 7, 4096
SLOTS = 100  # per client
SIZES = [0, 100, 100, 1000, 3000, 5000, 50_000, 200_000]
KVS, *OPTIONS = sys.argv[1:]


class Line:
    """An HTTP connection that can pipeline requests."""

    def __init__(self, port):
        self.stream = socket.create_connection(("127.0.0.1", port), 60).makefile("rwb", 1 << 16)

    def send(self, method, path, body="", headers=""):
        head = f"{method} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{headers}"
        self.stream.write(f"{head}content-length: {len(body)}\r\n\r\n{body}".encode())

    def receive(self):
        self.stream.flush()
        status = int(self.stream.readline().split()[1])
        headers = http.client.parse_headers(self.stream)
        return status, headers["etag"], json.loads(self.stream.read(int(headers["content-length"])))

    def get(self, path):
        self.send("GET", path)
        return self.receive()


def value(number):
    return [number, "x" * random.Random(number).choice(SIZES)]


class Client:
    """Writes increasing numbers to its own slots. A slot is one key, or three for transactions."""

    def __init__(self, name, kind):
        ends = "abc" if kind == "txn" else "a"
        self.keys = [[f"{kind}/{name}/{slot}/{end}" for end in ends] for slot in range(SLOTS)]
        self.kind, self.sent, self.acks = kind, 0, 0
        self.acked, self.tags, self.unanswered = [None] * SLOTS, [None] * SLOTS, []

    def send(self, line):
        self.sent += 1
        self.unanswered.append(self.sent)
        slot, data = self.sent % SLOTS, value(self.sent)
        if self.kind == "txn":
            puts = [{"put": {"key": key, "data": data}} for key in self.keys[slot]]
            return line.send("POST", "/txn", json.dumps({"success": puts}))
        swaps = self.kind == "swap" and self.tags[slot]
        condition = f"if-match: {self.tags[slot]}\r\n" if swaps else ""
        line.send("PUT", f"/kv/{self.keys[slot][0]}", json.dumps(data), condition)

    def write(self, port, dark):
        try:
            line = Line(port)
            while True:
                for _ in range(16 if self.kind == "pipeline" else 1):
                    self.send(line)
                while self.unanswered:
                    status, tag, body = line.receive()
                    if dark.is_set():  # a machine without power could not have answered
                        return
                    assert status < 300 and (tag or self.kind == "txn"), body
                    number = self.unanswered.pop(0)
                    self.acked[number % SLOTS], self.tags[number % SLOTS] = number, tag
                    self.acks += 1
        except Exception:
            if not dark.is_set():
                raise

    def check(self, line):
        for slot, keys in enumerate(self.keys):
            found = set()
            for key in keys:
                status, self.tags[slot], data = line.get(f"/kv/{key}")
                assert status == 404 or data == value(data[0]), f"{key} is corrupt"
                found.add(None if status == 404 else data[0])
            assert len(found) == 1, f"the transaction on {keys} is torn: {found}"
            number, acked = found.pop(), self.acked[slot]
            allowed = [acked] + [n for n in self.unanswered if n % SLOTS == slot]
            assert number in allowed, f"{keys[0]} has write {number}, but {acked} was acknowledged"
            self.acked[slot] = number
        self.unanswered.clear()


@contextmanager
def booted(home):
    """Mounts the disk, verifies what the last cut left behind and starts a node on it."""
    subprocess.run(["mount", "-o", "loop", home / "image", home / "disk"], check=True)
    node = verified = None
    try:
        if (home / "disk/data").exists():
            verify = [KVS, "verify", "-o", "json", "--data-dir", home / "disk/data"]
            verified = subprocess.run(verify, stdout=subprocess.PIPE, text=True)
            assert verified.returncode == 0, f"kvs verify failed: {verified.stdout}"
        serve = [KVS, "serve", "--config", home / "kvs.toml", *OPTIONS]
        node = subprocess.Popen(serve, stdout=subprocess.PIPE, stderr=open(home / "log", "w"))
        ready = node.stdout.readline().decode()
        assert ready, f"the node did not start: {(home / 'log').read_text()}"
        port = int(ready.split("http=127.0.0.1:")[1].split()[0])
        if verified:
            served = Line(port).get("/cluster")[2]["fingerprint"]
            assert served == json.loads(verified.stdout)["fingerprint"], "the fingerprints differ"
        yield node, port
    finally:
        if node:
            node.kill()
            node.wait()
        subprocess.run(["umount", home / "disk"], check=True)


def cut(disk, node, tear):
    """With `tear`, a random half of the logs' unsynced pages reach the disk first."""
    if tear:
        node.kill()
        node.wait()
        write_back = ctypes.CDLL(None).sync_file_range
        write_back.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]
        for path in disk.glob("data/*/*.log"):
            with open(path) as log:
                for at in range(0, path.stat().st_size, PAGE):
                    if random.getrandbits(1):
                        write_back(log.fileno(), at, PAGE, WRITE_AND_WAIT)
    root = os.open(disk, os.O_RDONLY)
    assert os.fstat(root).st_dev != disk.parent.stat().st_dev, "refusing to cut another file system"
    fcntl.ioctl(root, EXT4_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
    os.close(root)


def run(home):
    disk = home / "disk"
    disk.mkdir()
    subprocess.run(["mkfs.ext4", "-q", home / "image", "8G"], check=True, stdout=subprocess.DEVNULL)
    (home / "kvs.toml").write_text(
        f'clustering_enabled = false\nnode.data_dir = "{disk}/data"\nhttp.listen = "127.0.0.1:0"\n'
    )
    clients = [Client(*each) for each in enumerate(["put", "pipeline", "swap", "txn"] * 2)]
    for cuts in range(ROUNDS + 1):
        with ThreadPoolExecutor(len(clients)) as pool, booted(home) as (node, port):
            for client in clients:
                client.check(Line(port))
            if cuts == ROUNDS:
                return print(f"no acknowledged write was lost in {cuts} power cuts")
            dark, logs, deadline = threading.Event(), set(), time.monotonic() + 300
            writers = [pool.submit(client.write, port, dark) for client in clients]
            # Cut in the first log, in the second, or once old logs have been retired.
            while len(logs) < (6, 1, 2)[cuts % 3] and not wait(writers, 0.02, FIRST_COMPLETED).done:
                assert time.monotonic() < deadline, "the log does not roll over"
                logs.add(max(disk.glob("data/*/*.log")))
            time.sleep(random.random() ** 2 / 2)
            dark.set()
            cut(disk, node, tear=cuts % 2)
        for writer in writers:
            writer.result()
        acks = sum(client.acks for client in clients)
        print(f"cut {cuts + 1} in log {len(logs)}, {acks} writes acknowledged so far", flush=True)


with tempfile.TemporaryDirectory() as directory:
    run(Path(directory))
