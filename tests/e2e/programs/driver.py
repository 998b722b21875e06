"""Makes the calls of the tests with the Python client. Each language has such a driver.

A driver reads one JSON object per line:

    {"id": 7, "client": "c1", "url": "http://A,http://B", "call": "put", "key": "k", "value": "v"}

It runs the calls concurrently. Calls with the same `client` share a client, which the first of them
creates from `url`, KVS_TOKEN and the optional `timeout` and `retry_for`. When a call ends, the driver
prints one line, `{"id": 7, "result": RESULT}` or `{"id": 7, "error": CODE}`.

A call with a `deadline` is cancelled after that many seconds, which gives the code `cancelled`.
Python can only cancel `lock`.

If SLOW_CLOCK is set, the client gets the clock that `SlowClock` in callers.py describes.

    call       fields                result
    read       key                   {"value": TEXT, "version": VERSION}, or null
    expiry     key                   seconds since 1970, or null
    list       key (the prefix)      {KEY: TEXT, ...}
    put        key, value, ttl       VERSION
    delete     key                   null
    cas        key, expected, value  {"swapped": BOOL, "version": VERSION, "value": TEXT}
    delete_if  key, expected         the same
    update     key, value, ttl       the new text: the old one, if any, followed by `value`
               nested                its function first updates this key, once (except in Rust)
    increment  key, by, ttl          the sum
    patch      key, patch, ttl       the new JSON value
    entries    key, limit, quorum    [[KEY, TEXT, VERSION], ...]
    touch      key, ttl              whether the key exists
    history    key                   [[TEXT, VERSION, is it a delete?], ...]
    txn        txn (a /txn body)     whether it succeeded
    lock       key, ttl, wait, hold  [began, ended, token], after `hold` seconds or the lock's loss
    watch      key                   null at first, then [type, KEY] or ["put", KEY, TEXT, VERSION]
               changes_only          for the first call
    mirror     key                   {KEY: TEXT, ...}, from the mirror that the first call has made
    connected, mirror_connected      BOOL

Values are text. A VERSION is {"uuid": U, "timestamp": T}. `expected` has one or both of those
fields, or is null for absence. In the result of `cas`, `value` is null unless the swap lost, and
whatever else the client does not return is null too.
"""

import json
import os
import sys
import threading
import time

from kvs_client import Client, Error, Version


def plain(version):
    return version and version._asdict()


def hold_lock(db, key, ttl, wait=None, hold=0, deadline=None, **_):
    cancel, held = threading.Event(), None
    if deadline:
        threading.Timer(deadline, cancel.set).start()
    try:
        with db.lock(key, ttl, timeout=wait, cancel=cancel) as lock:
            began = time.time()
            while lock.held and time.time() < began + hold:
                time.sleep(0.02)
            held = [began, time.time(), lock.token]
    except Error:
        if not held:
            raise
    return held


def run(db, call, key=None, value=None, expected=None, ttl=None, txn=None, **more):
    if expected:
        expected = Version(**expected) if len(expected) == 2 else [*expected.values()][0]
    if call == "read":
        entry = db.read(key)
        return entry and {"value": entry.value, "version": plain(entry.version)}
    if call == "expiry":
        end = db.read(key).expires_at
        return end and end.timestamp()
    if call in ("cas", "delete_if"):
        swap = db.cas(key, expected, value) if call == "cas" else db.delete_if(key, expected)
        return {**vars(swap), "version": plain(swap.version)}
    if call == "watch" and db not in watches:
        watches[db] = (
            db.watch(key, changes_only=True) if more.get("changes_only") else db.watch(key)
        )
        return None
    if call == "watch":
        change = next(watches[db])
        put = [change.value, plain(change.version)] if change.version else []
        return [change.type, change.key, *put]
    if call == "mirror" and db not in mirrors:
        mirrors[db] = db.mirror(key)
    if call == "entries":
        found = db.list(key, versions=True, limit=more.get("limit"), quorum=more.get("quorum"))
        return [[key, it.value, plain(it.version)] for key, it in found.items()]

    def append(old):
        if nested := more.pop("nested", None):
            db.update(nested, lambda old: old + "nested", "")
        return old + value

    return {
        "list": lambda: db.list(key),
        "put": lambda: plain(db.put(key, value, ttl)),
        "delete": lambda: db.delete(key),
        "update": lambda: db.update(key, append, "", ttl),
        "increment": lambda: db.increment(key, more["by"], ttl),
        "patch": lambda: db.patch(key, more["patch"], ttl),
        "touch": lambda: db.touch(key, ttl),
        "history": lambda: [[it.value, plain(it.version), it.deleted] for it in db.history(key)],
        "txn": lambda: db.txn(**txn)["succeeded"],
        "lock": lambda: hold_lock(db, key, ttl, **more),
        "mirror": lambda: mirrors[db].all(),
        "connected": lambda: db.is_connected(),
        "mirror_connected": lambda: mirrors[db].is_connected(),
    }[call]()


def answer(db, request):
    try:
        outcome = {"result": run(db, **request)}
    except Error as error:
        outcome = {"error": error.code}
    with printing:
        print(json.dumps({"id": request["id"], **outcome}), flush=True)


if clock := os.environ.get("SLOW_CLOCK"):
    real = time.monotonic
    time.monotonic = lambda: real() / 20 + os.path.getsize(clock)
printing = threading.Lock()
clients, mirrors, watches = {}, {}, {}
for request in map(json.loads, sys.stdin):
    if request["client"] not in clients:
        limits = {name: request[name] for name in ["timeout", "retry_for"] if name in request}
        clients[request["client"]] = Client(request["url"], **limits)
    threading.Thread(target=answer, args=(clients[request["client"]], request)).start()
