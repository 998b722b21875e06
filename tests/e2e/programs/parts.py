"""Uses one part of the Python client for test_clients.py."""

import asyncio
import json
import signal
import sys
import threading
import time
from contextlib import suppress

import kvs_client


def print_keys(mirror):
    print(*sorted(mirror.all()), flush=True)
    if "app/bad" in mirror.all():
        raise ValueError if "app/good" in mirror.all() else SystemExit


# A stall of the machine must not look like the failure of a node.
db = kvs_client.Client(timeout=60, retry_for=60)
action, key = sys.argv[1:]
try:
    if action == "values":
        values = ["grün\n\u2028", "", b"hi", b"\xff", {"n": [1]}, "x" * 100_000]
        for number, value in enumerate(values):
            db.put(f"{key}/{number}", value, ttl=600)
            assert db.get(f"{key}/{number}") == value
        assert list(db.mirror(key).all().values()) == values
        deepest = json.loads("[" * 128 + "]" * 128)
        assert db.put("deep", deepest) and db.get("deep") == deepest
        for bad in [[{1: "JSON has no such key"}], ["\ud800"], [deepest]]:
            with suppress(TypeError, ValueError):
                db.put(key, bad)
        assert db.get(key) is None
        db.delete(f"{key}/0")
        db.delete(f"{key}/0")
        assert list(db.list(key).values()) == values[1:]
    elif action == "txn":
        print(str(db.txn(**json.loads(key))["succeeded"]).lower())
    elif action == "count":
        print(len(db.list(key)), len(db.list(key, limit=1001)), sep="\n")
    elif action == "arguments":
        db = kvs_client.Client(key)
        db.put("k", {"n": 1})
        for call in [
            lambda: db.update("k", lambda old: old.update(n=2)),
            lambda: db.update("k", lambda old: db.update("k", lambda same: same)),
            lambda: db.increment("k", ttl=-1),
            lambda: db.patch("k", '{"n": 2}'),
            lambda: db.cas("k", db.read("k"), 2),
            lambda: db.list("k", limit=0),
            lambda: db.mirror("k", asyncio.sleep),
            lambda: kvs_client.Client(f"{key}?timeout=1"),
            lambda: kvs_client.Client(key, "token", token_file=__file__),
        ]:
            with suppress(TypeError, ValueError, RuntimeError):
                sys.exit(f"line {call.__code__.co_firstlineno} returns {call()}")
        entry = db.read("k")
        assert entry.value == {"n": 1}
        for expected in [entry.version, *entry.version, None, {"exists": True}]:
            outcome = db.txn([{"key": "k", "expected": expected}])
            assert outcome["succeeded"] == (expected is not None)
    elif action == "append":
        db.update(key, lambda text: text + "x", "")
    elif action == "add":
        try:
            db.update(key, lambda old: {**old, "n": old["n"] + 1})
        except ValueError:
            print("refused")
    elif action == "hold":
        stop = threading.Event()
        signal.signal(signal.SIGTERM, lambda *_: stop.set())
        with db.lock(key, cancel=stop) as lock:
            print(lock.token, flush=True)
            while lock.held:
                time.sleep(0.05)
    elif action == "follow":
        mirror = db.mirror(key, print_keys)
        while True:
            mirror.all()
            time.sleep(0.05)
    print("ok")
except kvs_client.Error as error:
    print(error.code)
